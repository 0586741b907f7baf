"""Checks that listen addresses are free, and identifies the process that holds a port."""

from __future__ import annotations

import errno
import itertools
import socket
from collections.abc import Iterable
from typing import Final, TypeVar

import msgspec
import psutil

from coordinator.runtime.addresses import split_address
from deploy.clusters import ClusterError
from deploy.topology import EtcdMember, Node, Topology, listen_host

_SHOWN: Final = 3
_Server = TypeVar("_Server", Node, EtcdMember)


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

    def moved(server: _Server, **first_ports: int) -> _Server:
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


def on_free_loopback(topology: Topology) -> Topology:
    """Moves the topology to a loopback address where its ports are free. Raises `PortBusy`."""
    for last in range(2, 255):
        moved = msgspec.json.encode(topology).replace(b'"127.0.0.1:', f'"127.0.0.{last}:'.encode())
        found = msgspec.json.decode(moved, type=Topology)
        try:
            check_free(address for node in found.nodes for address in node.addresses())
            check_free(address for member in found.etcd for address in member.addresses())
            check_free(address for each in found.database_servers for address in each.addresses())
            check_free(pair for each in found.simulated_acquirers for pair in each.addresses())
        except PortBusy:
            continue
        return found
    raise PortBusy("the ports of this topology are busy on every loopback address")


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
