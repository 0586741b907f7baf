"""The alarms for faults of the network, as opposed to those of the processes that it connects."""

from collections.abc import Collection, Iterator
from dataclasses import replace
from itertools import combinations
from typing import Final

from deploy.clusters.cluster_status import ClusterStatus
from deploy.operations.alarms.network_faults import (
    NetworkFault,
    has_failed,
    is_lossy,
    locate_faults,
    measure_pairs,
)
from deploy.operations.alarms.types import Alarm
from deploy.operations.outlook.situation import nodes_without_etcd

SLOW_LINK_MS: Final = 50
"""How much longer than twice the topology's `rtt_ms` a round trip between the sites may take."""

RELAYED_ALARM: Final = 0.9
"""The fraction of the leader's payments that other nodes relay."""

LATE_ALARM: Final = 0.1
"""The fraction of an acquirer's payments whose responses are late, lost or undecided."""

_MIN_PAYMENTS: Final = 5
"""Fewer payments are no evidence."""


def network_alarms(cluster: ClusterStatus) -> Iterator[Alarm]:
    """Yield alarms for links that are down, one-way, lossy or slow, and for their effects."""
    for fault in locate_faults(cluster):
        yield replace(_link_alarm(fault), affects=_nodes_behind(cluster, fault))
    yield from _slow_link_alarms(cluster)
    yield from _relayed_leader_alarms(cluster)
    yield from _nodes_without_etcd_alarms(cluster)


def late_acquirer_alarms(cluster: ClusterStatus) -> Iterator[Alarm]:
    """Yield an alarm for each acquirer whose link is up, but whose responses are often late."""
    if not cluster.leader:
        return
    for link in cluster.leader.acquirers:
        is_late = link.recent_late >= max(_MIN_PAYMENTS, LATE_ALARM * link.recent_payments)
        if is_late and not link.failed:
            yield Alarm(
                "acquirer-late",
                f"acquirer {link.name} has answered {link.recent_late} of the last "
                f"{link.recent_payments} payments late, with a code for 'try later', or not at "
                "all; Kessai cannot tell a slow acquirer from a line that loses messages",
                link.name,
            )


def is_stopped(cluster: ClusterStatus, names: Collection[str]) -> bool:
    """Whether the other nodes find the ports of these unresponsive nodes closed."""
    return _link_states(cluster, names) & {"up", "silent", "refused", "rejected"} == {"refused"}


def is_hung(cluster: ClusterStatus, names: Collection[str]) -> bool:
    """Whether the other nodes have open connections to these unresponsive nodes, but no reply."""
    return _link_states(cluster, names) & {"up", "silent"} == {"silent"}


def _link_states(cluster: ClusterStatus, names: Collection[str]) -> set[str]:
    """Return the states of the responding nodes' links to the named ones."""
    return {
        link.state
        for node in cluster.statuses.values()
        for link in (node.links if node else ())
        if link.peer in names
    }


def explain_silence(cluster: ClusterStatus, names: Collection[str]) -> str:
    """Return what the other nodes know about nodes that do not respond, to append to an alarm."""
    states = _link_states(cluster, names)
    if "up" in states:
        return "; other nodes reached it within 5 s: it may only be busy, or cut off from this host"
    if is_hung(cluster, names):
        return "; it is hung: its connections are open, but it does not reply"
    if is_stopped(cluster, names):
        return "; it is not running: connections are refused"
    if states == {"unreachable"}:
        return "; Kessai cannot tell whether it is powered off or cut off from the network"
    return ""


def _link_alarm(fault: NetworkFault) -> Alarm:
    """Describe a faulty part of the network as lossy, one-way or down."""
    name, where = fault.parts[0].name, " or ".join(part.description for part in fault.parts)
    doubt = "; Kessai cannot tell which of these it is" if len(fault.parts) > 1 else ""
    pairs = fault.measurements.values()
    links = [(node, link) for pair in pairs for node, link in pair.items()]
    if lossy := [link for _, link in links if is_lossy(link)]:
        share = sum(link.lost_segments for link in lossy) / sum(
            link.sent_segments for link in lossy
        )
        return Alarm("link-lossy", f"{where} loses about {share:.0%} of its packets{doubt}", name)
    if all(any(link.state == "up" for link in pair.values()) for pair in pairs):
        sources = ", ".join(sorted({node for node, link in links if has_failed(link)}))
        targets = ", ".join(sorted({link.peer for _, link in links if has_failed(link)}))
        text = f"{sources} cannot connect to {targets}, but the reverse works"
        return Alarm("link-one-way", f"{where} is open one way only: {text}{doubt}", name)
    text = "is down in one direction or both, which TCP cannot tell apart"
    return Alarm("link-down", f"{where} {text}; the nodes at both ends are running{doubt}", name)


def _nodes_behind(cluster: ClusterStatus, fault: NetworkFault) -> frozenset[str]:
    """Return the nodes that the leader reaches with losses, or over no path, because of `fault`."""
    leader = cluster.leader.node if cluster.leader else ""
    faulty = fault.measurements
    with_other_path = {pair[:2] for pair in measure_pairs(cluster) if pair not in faulty}
    found: set[str] = set()
    for (first, second, _), links in faulty.items():
        is_masked = (first, second) in with_other_path and not any(map(is_lossy, links.values()))
        if leader in (first, second) and not is_masked:
            found.add(second if first == leader else first)
    return frozenset(found)


def _slow_link_alarms(cluster: ClusterStatus) -> Iterator[Alarm]:
    """Yield an alarm if even the fastest round trip between two synchronous sites is slow."""
    topology = cluster.topology
    limit_ms = 2 * topology.rtt_ms + SLOW_LINK_MS
    for one, other in combinations((site.name for site in topology.sites), 2):
        if cluster.batch_every_ms(one) or cluster.batch_every_ms(other):
            continue  # no payment waits for this link
        round_trips = [
            link.round_trip_ms
            for pair, links in measure_pairs(cluster).items()
            if {topology.site_of(pair.first), topology.site_of(pair.second)} == {one, other}
            for link in links.values()
            if link.state == "up" and link.round_trip_ms
        ]
        if (fastest_ms := min(round_trips, default=0)) > limit_ms:
            yield Alarm(
                "link-slow",
                f"the link between sites {one} and {other} is slow: the fastest round trip takes "
                f"{fastest_ms} ms, and the topology's rtt_ms is {topology.rtt_ms:g}",
                f"{one}-{other}",
                affects=frozenset({one, other} - {cluster.active_site}),
            )


def _relayed_leader_alarms(cluster: ClusterStatus) -> Iterator[Alarm]:
    """Yield an alarm if nearly all payments reach the leader through other nodes."""
    if (leader := cluster.leader) is None or not leader.recent_replies:
        return
    relays = {
        name: each.recent_relayed
        for name, each in cluster.statuses.items()
        if each and each.recent_relayed and each.leader == leader.node
    }
    if sum(relays.values()) >= max(_MIN_PAYMENTS, RELAYED_ALARM * leader.recent_replies):
        yield Alarm(
            "leader-relayed",
            f"terminals do not reach the leader {leader.node}: its payments are relayed by "
            f"{', '.join(relays)}; Kessai cannot tell a network fault from a proxy that leads "
            "only to those nodes",
            leader.node,
        )


def _nodes_without_etcd_alarms(cluster: ClusterStatus) -> Iterator[Alarm]:
    """Yield an alarm for each node, or whole site, that runs but has lost its lease in etcd."""
    without_etcd = nodes_without_etcd(cluster)
    for site in cluster.sites():
        cut_off = [name for name in site.nodes if name in without_etcd]
        if len(cut_off) == len(site.nodes) > 1:
            text = f"the nodes of site {site.name} are running, but cannot reach etcd"
            yield Alarm("cut-off-from-etcd", f"{text}, so none can be elected", site.name)
            continue
        for name in cut_off:
            text = f"{name} is running, but cannot reach etcd, so it cannot be elected"
            yield Alarm("cut-off-from-etcd", text, name)
