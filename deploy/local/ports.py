"""Checks that listen addresses are free, and identifies the process that holds a port."""

import errno
import itertools
import re
import socket
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Final

import msgspec
import psutil

from coordinator.runtime.addresses import split_address
from deploy.clusters import ClusterError
from deploy.topology import EtcdMember, Node, Topology, listen_host

_SHOWN: Final = 3
_PORT_SHIFTS: Final = (0, 10_000, 15_000, 20_000)
_HIGHEST_PORT: Final = 65_535


class PortBusy(ClusterError):
    """A listen address is already in use. The message names the process, if known."""


def check_free(addresses: Iterable[tuple[str, str]]) -> None:
    """Raises `PortBusy` if any of these (description, `host:port`) pairs is in use.

    A port in TIME_WAIT is free, because the servers also set SO_REUSEADDR.
    """
    busy = []
    for whose, address in addresses:
        host, port = split_address(address)
        problem = _bind_error(host, port)
        if problem and problem.errno != errno.EADDRNOTAVAIL:  # that is in another network namespace
            busy.append(f"{address} ({whose}): {_holder(host, port) or problem.strerror}")
    if busy:
        more = f"; and {len(busy) - _SHOWN} more" if len(busy) > _SHOWN else ""
        raise PortBusy(
            f"in use: {'; '.join(busy[:_SHOWN])}{more}. Stop that process, or choose other ports "
            "in a copy of the topology file"
        )


def check_local(topology: Topology) -> None:
    """Raises `ClusterError` if a server would bind an IP address that this machine lacks."""
    servers: list[Node | EtcdMember] = [*topology.nodes, *topology.etcd]
    for server in servers:
        for _, address in server.addresses():
            host = listen_host(server) or split_address(address)[0]
            if problem := _bind_error(host, 0):
                raise ClusterError(f"{server.name} cannot listen on {host}: {problem.strerror}")


def _bind_error(host: str, port: int) -> OSError | None:
    """The error from binding this address; None if it can be bound."""
    with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((host, port))
        except OSError as problem:
            return problem
    return None


def without_hosts(topology: Topology) -> Topology:
    """Converts a topology of remote hosts into one that runs on this machine's loopback."""
    if not topology.hosts:
        return topology
    replace, numbers = msgspec.structs.replace, itertools.count(1)

    def moved[Server: (Node, EtcdMember)](server: Server, **first_ports: int) -> Server:
        """A copy of `server` with unique loopback addresses."""
        number = next(numbers)
        addresses = {key: f"127.0.0.1:{port + number}" for key, port in first_ports.items()}
        return replace(server, paths=(), listen="", **addresses)

    ports = {"terminals": 7100, "peers": 7200, "metrics": 7300, "replication": 7600}
    sites = tuple(
        replace(site, nodes=tuple(moved(node, **ports) for node in site.nodes))
        for site in topology.sites
    )
    members = tuple(moved(member, client=7400, peers=7500) for member in topology.etcd)
    return replace(topology, sites=sites, etcd=members, hosts=(), ssh_config="")


@contextmanager
def on_free_loopback(topology: Topology) -> Iterator[Topology]:
    """Move the topology to a loopback address that no other run uses until the block ends.

    If a program holds one of its ports on every address, the ports move too. Raises `PortBusy`.
    """
    highest = max(split_address(address)[1] for _, address in _listen_addresses(topology))
    shifts = [shift for shift in _PORT_SHIFTS if highest + shift <= _HIGHEST_PORT]
    for shift, last in itertools.product(shifts, range(2, 255)):
        host = f"127.0.0.{last}"
        with socket.socket(socket.AF_UNIX) as reservation:
            try:
                # Like a port, an abstract name belongs to the network and ends with its process.
                reservation.bind(f"\0kessai-{host}")
            except OSError:
                continue
            moved = _moved(topology, host, shift)
            if all(_is_free(address) for _, address in _listen_addresses(moved)):
                yield moved
                return
    check_free(_listen_addresses(topology))
    raise PortBusy("other runs or programs use every loopback address")


def _moved(topology: Topology, host: str, shift: int) -> Topology:
    """Return the topology with `host` in place of 127.0.0.1, and those ports `shift` higher."""
    text = re.sub(
        r'"127\.0\.0\.1:(\d+)',
        lambda address: f'"{host}:{int(address[1]) + shift}',
        msgspec.json.encode(topology).decode(),
    )
    return msgspec.json.decode(text, type=Topology)


def _listen_addresses(topology: Topology) -> Iterator[tuple[str, str]]:
    """Yield the description and address of everything that listens in a local cluster."""
    groups = topology.nodes, topology.etcd, topology.database_servers, topology.simulated_acquirers
    for servers in groups:
        for server in servers:
            yield from server.addresses()


def _is_free(address: str) -> bool:
    """Whether no program holds the address. One that this machine lacks is for `check_local`."""
    problem = _bind_error(*split_address(address))
    return problem is None or problem.errno == errno.EADDRNOTAVAIL


def _holder(host: str, port: int) -> str:
    """Describes the process that listens on a port; empty if this user cannot see it."""
    try:
        sockets = psutil.net_connections(kind="tcp")
    except psutil.AccessDenied:
        return ""
    for each in sockets:
        there = each.laddr in ((host, port), ("0.0.0.0", port), ("::", port))
        if there and each.status == psutil.CONN_LISTEN and each.pid:
            try:
                command = " ".join(psutil.Process(each.pid).cmdline())
            except psutil.Error:
                command = ""
            return f"held by process {each.pid} {command[:60]}".rstrip()
    return ""
