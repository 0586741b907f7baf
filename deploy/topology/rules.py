"""Validation rules that span several fields of a topology."""

import ipaddress
import re
from collections import Counter
from collections.abc import Iterator
from typing import Final

from coordinator.configuration import majority
from coordinator.runtime.addresses import is_loopback, split_address
from coordinator.runtime.settings import WILDCARDS, bind_addresses, path_addresses
from deploy.topology import acquirers
from deploy.topology.model import Coordinator, EtcdMember, Node, Topology, listen_host
from deploy.topology.values import is_host_name
from node.ledger.commands import Service
from node.ledger.horizon import DAYS_MIN

NAMESPACES: Final = ipaddress.ip_network("198.18.0.0/15")
"""The benchmarking range (RFC 2544), used for hosts in network namespaces."""

WITNESS: Final = "witness"
"""The third failure domain, which has no nodes and breaks ties between the two sites."""

_RESERVED_NAMES: Final = (
    "node",
    "coordinator",
    "etcd",
    "operator",
    "watcher",
    "gateway",
    "terminal",
)
"""Certificate roles, which share a directory with the programs. A newer role is not reserved:
existing topologies may use its name, so its default client moves to `ROLE/all` instead."""


def broken(topology: Topology) -> Iterator[str]:
    """Yield an error message for each validation rule that the topology violates.

    A rule is left out if one that it depends on is violated.
    """
    yield from _name_and_count_errors(topology)
    if len(topology.sites) not in (1, 2) or not all(site.nodes for site in topology.sites):
        return
    yield from _placement_errors(topology)
    yield from _acquirer_errors(topology)
    yield from _host_errors(topology)
    address_errors = list(_address_errors(topology))
    yield from address_errors
    if not address_errors:
        yield from _bound_ports(topology)
        yield from _firewall_errors(topology)
    yield from _standby_site_errors(topology)
    yield from postgres(topology) if topology.postgres else _copies_min_errors(topology)
    if not address_errors:
        yield from _acquirer_port_errors(topology)
    yield from _timing_errors(topology)
    yield from _retention_errors(topology)
    if topology.postgres and topology.rebuild.automatic:
        yield "rebuild.automatic: expected false with [postgres], whose nodes store no ledger"


def _name_and_count_errors(topology: Topology) -> Iterator[str]:
    """Yield a message per invalid name or invalid count of sites or processes in the topology."""
    sites = [site.name for site in topology.sites]
    if len(sites) > 2 or not sites:
        yield f"expected one or two sites, not {len(sites)}"
    if topology.external_etcd and topology.etcd:
        yield "expected either [[etcd]] members or [external_etcd], not both"
    if not topology.external_etcd and len(topology.etcd) not in (1, 3, 5):
        yield (
            f"expected 1, 3 or 5 etcd members, so that one side of a split is a majority, "
            f"not {len(topology.etcd)}"
        )
    programs = topology.programs
    services = [each.name for host in topology.hosts for each in host.services]
    real_acquirers = [each.name for each in topology.acquirers if not each.simulated]
    for what, names in (
        ("a site", [*sites, WITNESS]),
        ("an acquirer", [each.name for each in topology.acquirers]),
        ("a program", [*_RESERVED_NAMES, *programs]),
        ("an acquirer", [*programs, *real_acquirers]),  # drills run them as programs
        ("a service", [*programs, *services]),
        ("a host", [each.name for each in topology.hosts]),
        ("a gateway", [each.name for each in topology.gateways]),
    ):
        name, count = max(Counter(names).items(), key=lambda each: each[1], default=("", 0))
        if count > 1:
            yield f"the name {name!r} is taken: expected another one for {what}"
    for site in topology.sites:
        if not site.nodes:
            yield f"expected at least one node in site {site.name!r}"
    if topology.active_site not in sites:
        yield (
            f"active_site: expected one of the sites ({', '.join(sites)}), "
            f"not {topology.active_site!r}"
        )
    for terminal in (each for gateway in topology.gateways for each in gateway.terminals):
        if not re.fullmatch(r"[A-Za-z0-9*-]+/[A-Za-z0-9*-]+", terminal):
            yield f"gateways: expected SHOP/TERMINAL, not {terminal!r}"


def _placement_errors(topology: Topology) -> Iterator[str]:
    """Yield a message per error in how the topology places processes in sites and the witness."""
    sites = [site.name for site in topology.sites]
    known = (*sites, WITNESS)
    placed: tuple[EtcdMember | Coordinator, ...] = (*topology.etcd, *topology.coordinators)
    for each in placed:
        if each.place not in known:
            yield (
                f"place of {each.name}: expected a site or the witness ({', '.join(known)}), "
                f"not {each.place!r}"
            )
    watched = sorted(each.place for each in topology.coordinators)
    if len(sites) == 1:
        if topology.rtt_ms:
            yield "rtt_ms: expected none with one site; it is the round trip between two sites"
        if watched:
            yield "expected no coordinators: with one site there is nothing to switch to"
        return
    if watched and watched != sorted(known):
        yield f"expected one coordinator in each of {', '.join(known)}: two of three must agree"
    if topology.external_etcd:
        return
    for site in sites:
        here = [each.name for each in topology.etcd if each.place == site]
        if not here:
            yield f"expected an etcd member in site {site!r}, so that it can form a quorum"
        if len(here) > len(topology.etcd) // 2:
            yield (
                f"expected no majority of etcd in site {site!r} ({', '.join(here)}): "
                f"no leader could be elected after losing that site"
            )


def _acquirer_errors(topology: Topology) -> Iterator[str]:
    """Yield a message per error in the topology's `[[acquirers]]` tables."""
    yield from acquirers.route_errors(topology.acquirers)
    for each in topology.acquirers:
        yield from acquirers.link_errors(each)
        yield from acquirers.address_order_errors(each, [site.name for site in topology.sites])
    for each in topology.simulated_acquirers:
        if topology.hosts:
            yield (
                f"simulated of {each.name}: expected false with [[hosts]]: Kessai runs test "
                "acquirers only in a local cluster"
            )
        if not each.address:
            continue  # `_address_errors` names it
        host, port = split_address(each.address)
        is_local = not is_host_name(host) and (
            is_loopback(host) or ipaddress.ip_address(host) in NAMESPACES
        )
        if not is_local or port < 1024:
            yield (
                f"address of {each.name}: a simulated acquirer needs a loopback IP address and a "
                f"port from 1024, such as 127.0.0.1:7901, not {each.address!r}"
            )


def _acquirer_port_errors(topology: Topology) -> Iterator[str]:
    """Yield a message per acquirer at the address of one of the cluster's own servers.

    Real acquirers may share an address with each other.
    """
    servers: tuple[Node | EtcdMember, ...] = (*topology.nodes, *topology.etcd)
    taken = {address: label for s in topology.database_servers for label, address in s.addresses()}
    for server in servers:
        for label, address in server.addresses():
            taken |= dict.fromkeys(path_addresses(address, server.paths), label)
    for each in sorted(topology.acquirers, key=lambda each: not each.simulated):
        for address in each.addresses_of_all_sites:
            if user := taken.get(address):
                yield f"address of {each.name}: {address} is already used for {user}"
        if each.simulated:
            taken[each.address] = f"the test acquirer {each.name}"


def _host_errors(topology: Topology) -> Iterator[str]:
    """Yield a message per error in the topology's `[[hosts]]` tables."""
    if not topology.hosts:
        return
    if not topology.secured:
        yield 'hosts: expected a certificate folder as well, such as tls = "./certificates"'
    destinations: dict[str, str] = {}
    for host in topology.hosts:
        if (other := destinations.setdefault(host.ssh, host.name)) != host.name:
            yield f"ssh of {host.name}: {host.ssh} is already used for {other}"
        for name in host.programs:
            if name not in topology.programs:
                known = ", ".join(topology.programs)
                yield f"programs of {host.name}: expected some of {known}, not {name!r}"
    for name in topology.programs:
        found = [host.name for host in topology.hosts for each in host.programs if each == name]
        if len(found) != 1:
            yield f"hosts: expected {name} on exactly one host, not on {', '.join(found) or 'none'}"


def _firewall_errors(topology: Topology) -> Iterator[str]:
    """Yield a message if the connection limit could refuse the cluster's own probes and relays."""
    if topology.firewall is None or topology.firewall.exempt:
        return
    callers = {each.name for group in (topology.nodes, topology.coordinators) for each in group}
    # A host calls payment ports from its own payment address, whatever other addresses it has.
    named = {node.name for node in topology.nodes if is_host_name(split_address(node.terminals)[0])}
    unknown = [
        host.name
        for host in topology.hosts
        if named.intersection(host.programs)
        or (callers.intersection(host.programs) and not topology.ip_addresses(host.programs))
    ]
    if unknown:
        yield (
            f"firewall.exempt: expected the IP addresses of {', '.join(unknown)}, which the "
            "topology does not give; a refused probe would look like a dead node"
        )


def _address_errors(topology: Topology) -> Iterator[str]:
    """Yield a message per invalid or duplicate address of a node or etcd member."""
    seen: dict[str, str] = {}
    hosts: tuple[Node | EtcdMember, ...] = (*topology.nodes, *topology.etcd)
    for host in hosts:
        for label, address in host.addresses():
            try:
                for each in path_addresses(address, host.paths):
                    _check_address(each, topology)
                    if each in seen:
                        yield f"{label}: {each} is already used for {seen[each]}"
                    seen[each] = label
                if not topology.secured:
                    _check_address(bind_addresses(address, (), host.listen)[0], topology)
            except ValueError as problem:
                yield f"{label}: {problem}"


def _bound_ports(topology: Topology) -> Iterator[str]:
    """Yield a message per port that two servers on one host would both bind.

    Different advertised addresses can still collide on their host.
    """
    servers: tuple[Node | EtcdMember, ...] = (*topology.nodes, *topology.etcd)
    for host in topology.hosts:
        taken: dict[int, dict[str, str]] = {}
        for server in (each for each in servers if each.name in host.programs):
            for label, address in server.addresses():
                ip, port = split_address(bind_addresses(address, (), listen_host(server))[0])
                for other, user in taken.setdefault(port, {}).items():
                    if ip == other or ip in WILDCARDS or other in WILDCARDS:
                        yield f"{label}: port {port} of {host.name} is already used for {user}"
                taken[port][ip] = label


def wildcards(topology: Topology) -> Iterator[str]:
    """Yield a warning for each server that advertises a wildcard address such as 0.0.0.0."""
    servers: tuple[Node | EtcdMember, ...] = (*topology.nodes, *topology.etcd)
    for label, address in (each for server in servers for each in server.addresses()):
        if split_address(address)[0] in WILDCARDS:
            yield f"{label}: {address} is advertised to other machines; put a wildcard in `listen`"


def _check_address(address: str, topology: Topology) -> None:
    """Validate a listen address. Without TLS it must be on loopback or the test network."""
    host, port = split_address(address)
    if not (topology.hosts and port):  # systemd lets an installed server bind a privileged port
        split(address)
    if topology.secured:
        return
    if is_host_name(host):
        raise ValueError(f"expected an IP address, not {address!r}; names need certificates: `tls`")
    found = ipaddress.ip_address(host)
    if not (found.is_loopback or found in NAMESPACES):
        raise ValueError(
            f"expected a loopback address (127.0.0.1:{port}) or, in network namespaces, one of "
            f"{NAMESPACES}, not {address!r}; others need certificates: `tls`"
        )


def split(address: str) -> tuple[str, int]:
    """Split a listening address into host and unprivileged port. Raises `ValueError`."""
    host, port = split_address(address)
    if port < 1024:
        raise ValueError(f"expected a port from 1024 to 65535, not {port}")
    return host, port


def _standby_site_errors(topology: Topology) -> Iterator[str]:
    """Yield a message if the active site has `batch_every_ms`, or a site has unknown services."""
    for site in topology.sites:
        if site.batch_every_ms and site.name == topology.active_site:
            yield f"batch_every_ms: expected none for {site.name!r}, the initial active site"
        if unknown := set(site.services) - Service.__members__.keys():
            yield f"services: expected some of {', '.join(Service.__members__)}, not {unknown}"


def _copies_min_errors(topology: Topology) -> Iterator[str]:
    """Yield a message if `copies_min` is below 1 or more than the synchronous sites guarantee."""
    synchronous = [site for site in topology.sites if not site.batch_every_ms]
    possible = sum(majority(len(site.nodes)) for site in synchronous)
    if not 1 <= topology.copies_min <= possible:
        yield (
            f"copies_min: expected 1 to {possible}, the sum of each site's majority "
            f"(without a site that replicates in batches), not {topology.copies_min}"
        )


def postgres(topology: Topology) -> Iterator[str]:
    """Yield a message per violated rule of the PostgreSQL engine."""
    if topology.coordinators:
        yield "expected no coordinators with [postgres]: the database handles failover"
    if any(site.batch_every_ms or site.services for site in topology.sites):
        yield "expected no batch_every_ms or services with [postgres]: every site is active"
    if topology.copies_min < 1:
        yield f"copies_min: expected at least 1, not {topology.copies_min}"
    if topology.patroni is None:
        return
    if topology.hosts or not topology.etcd:
        yield "postgres: expected a dsn: Kessai runs Patroni only locally, on its own etcd"
    if topology.copies_min > len(topology.nodes):
        yield f"copies_min: expected at most {len(topology.nodes)}, the number of database servers"
    servers: tuple[Node | EtcdMember, ...] = (*topology.nodes, *topology.etcd)
    taken = {address: label for each in servers for label, address in each.addresses()}
    for label, address in (pair for s in topology.database_servers for pair in s.addresses()):
        try:
            split(address)
        except ValueError as problem:
            yield f"{label}: {problem}"
        if taken.setdefault(address, label) != label:
            yield f"{label}: {address} is already used for {taken[address]}"


def _retention_errors(topology: Topology) -> Iterator[str]:
    """Yield a message per setting of `[retention]` that is invalid, or is only for tests."""
    if (retention := topology.retention) is None:
        return
    if not topology.limits.test_retention:
        if retention.days < DAYS_MIN:
            yield f"retention.days: expected at least {DAYS_MIN}, not {retention.days}"
        if retention.test_calendar:
            yield "retention.test_calendar: needs `[limits] test_retention = true`"
    try:
        retention.calendar.date_at(retention.calendar.start_ms)
    except TypeError, ValueError, ArithmeticError:
        yield "retention.test_calendar: expected [YYYYMMDD, its start in Unix ms, ms per date]"


def _timing_errors(topology: Topology) -> Iterator[str]:
    """Yield a message per timeout of the topology that is invalid or conflicts with another."""
    timings, switching = topology.timings, topology.switching
    if timings.suspicion_ms < 3 * timings.heartbeat_ms:
        yield (
            f"suspicion_ms: expected at least three heartbeats ({3 * timings.heartbeat_ms}), "
            "so that one late message does not cause a failover"
        )
    if timings.eviction_ms <= timings.suspicion_ms:
        yield f"eviction_ms: expected more than suspicion_ms ({timings.suspicion_ms})"
    if timings.lease_ms % 1000 or timings.lease_ms < 2000:
        yield "lease_ms: expected whole seconds, 2000 or more, as etcd requires"
    if switching.fresh_ms < switching.probe_ms + switching.probe_deadline_ms:
        yield (
            "fresh_ms: expected at least probe_ms + probe_deadline_ms: a probe report must stay "
            "valid until the next one arrives"
        )
