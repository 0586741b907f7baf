"""Translates network faults into packet filter rules for each host.

Rules match a host's addresses and a server's ports. They cannot tell two clients on one host apart,
so cutting a node off from etcd also cuts off a coordinator beside it.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import partial

from coordinator.runtime.addresses import LOOPBACK_NETWORKS, split_address
from deploy.clusters.interface import TERMINALS, Cut, Delay, Loss
from deploy.clusters.live import resolve_names
from deploy.hosts.agent.delay import DelayRule
from deploy.hosts.agent.firewall import DropRule
from deploy.hosts.archive import ports_of
from deploy.topology import Host, Topology


def drop_rules(
    topology: Topology, addresses: Mapping[Host, Sequence[str]], fault: Cut | Loss, counter: int
) -> Iterator[tuple[Host, DropRule]]:
    """Yields each host's packet drop rules for one network fault. Raises `ClusterError`."""
    rule = partial(DropRule, counter, share=fault.share if isinstance(fault, Loss) else 1.0)
    if TERMINALS in (fault.src, fault.dst):
        # A terminal is any client of the payment port outside the cluster.
        inside = [
            *LOOPBACK_NETWORKS,
            *(ip for host in addresses if host.programs for ip in addresses[host]),
        ]
        inbound = fault.src == TERMINALS
        names = resolve_names(topology, [fault.dst if inbound else fault.src])
        directed = partial(rule, "input", "dport") if inbound else partial(rule, "output", "sport")
        for node in (each for each in topology.nodes if each.name in names):
            port = split_address(node.terminals)[1]
            yield topology.host_of(node.name), directed([port], inside, invert=True)
        return
    for source, senders in by_host(topology, [fault.src]).items():
        for target, receivers in by_host(topology, [fault.dst]).items():
            peers = [*addresses[source], *(LOOPBACK_NETWORKS if source == target else ())]
            if requests := _ports_used(topology, senders, receivers):
                yield target, rule("input", "dport", requests, peers)
            if responses := _ports_used(topology, receivers, senders):
                yield target, rule("input", "sport", responses, peers)


def delayed_link(fault: Delay) -> Cut:
    """Returns the sender and receiver whose packets to delay for a simulated latency fault.

    A host can delay only what it sends, so the terminals' delay is added to the responses.
    """
    return Cut(fault.dst, fault.src) if fault.src == TERMINALS else Cut(fault.src, fault.dst)


def delay_rules(
    topology: Topology,
    addresses: Mapping[Host, Sequence[str]],
    link: Cut,
    delay_ms: float,
    counter: int,
) -> Iterator[tuple[Host, DelayRule]]:
    """Yields each sending host's rules that delay the packets that cutting `link` would drop."""
    if link.dst == TERMINALS:
        for host, drop in drop_rules(topology, addresses, link, counter):
            yield (
                host,
                DelayRule(counter, drop.field, drop.ports, drop.peers, delay_ms, invert=True),
            )
        return
    for source, senders in by_host(topology, [link.src]).items():
        for target, receivers in by_host(topology, [link.dst]).items():
            if requests := _ports_used(topology, senders, receivers):
                yield source, DelayRule(counter, "dport", requests, addresses[target], delay_ms)
            if responses := _ports_used(topology, receivers, senders):
                yield source, DelayRule(counter, "sport", responses, addresses[target], delay_ms)


def by_host(topology: Topology, names: Collection[str]) -> dict[Host, list[str]]:
    """Groups processes, or selectors such as "site:a", by host. Raises `ClusterError`."""
    grouped: dict[Host, list[str]] = {}
    for name in resolve_names(topology, names):
        grouped.setdefault(topology.host_of(name), []).append(name)
    return grouped


def _ports_used(topology: Topology, clients: Sequence[str], servers: Sequence[str]) -> list[int]:
    """Returns the TCP ports of the `servers` processes that the `clients` connect to."""
    members, ports = {member.name for member in topology.etcd}, []
    etcd_servers = [each for each in topology.etcd if each.name in servers]
    if members.intersection(clients):
        ports += [split_address(each.peers)[1] for each in etcd_servers]
    if not members.issuperset(clients):
        ports += [split_address(each.client)[1] for each in etcd_servers]
        ports += [
            port for each in topology.nodes if each.name in servers for port in ports_of(each)
        ]
    return ports
