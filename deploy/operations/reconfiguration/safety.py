"""The reasons for refusing a membership change. No I/O."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from typing import Final

from msgspec.structs import fields, replace

from coordinator.configuration import majority
from deploy.clusters.cluster_status import ClusterStatus
from deploy.operations.alarms import fresh
from deploy.operations.reconfiguration.plan import Action, Difference, Step
from deploy.topology import Topology, rules

_CHANGEABLE: Final = ("sites", "etcd", "coordinators", "hosts")


def ready(status: ClusterStatus) -> set[str]:
    """Return the names of the processes that are healthy and, for nodes, replicating."""
    found = {name for name, ok in status.etcd.items() if ok} | {r.source for r in fresh(status)}
    leader = status.leader
    for name, node in status.statuses.items():
        if node is None:
            continue
        follows = (
            leader is not None
            and node.leader == leader.node
            and bool(node.replica in leader.counted or status.batch_every_ms(node.site))
        )
        if node.serving if status.topology.postgres else follows:
            found.add(name)
    return found


def unsupported(change: Difference) -> Iterator[str]:
    """Yield the reasons why a topology change is impossible, whatever the cluster's state.

    Take only the first: later ones assume it.
    """
    old, new = change.old, change.new
    if old.patroni:
        yield "the servers of a local Patroni cluster are fixed"
    for key in (each.name for each in fields(Topology) if each.name not in _CHANGEABLE):
        if getattr(old, key) != getattr(new, key):
            yield f"`{key}` differs: only nodes, etcd members, coordinators and hosts can change"
    if {replace(s, nodes=()) for s in old.sites} != {replace(s, nodes=()) for s in new.sites}:
        yield "the sites or their settings differ: only their nodes can change"
    if bool(old.hosts) != bool(new.hosts):
        yield "a cluster cannot move between this machine and [[hosts]]"
    destinations = {host.name: host.ssh for host in old.hosts}
    for host in new.hosts:
        # If both led to one machine, retiring the old host would delete the new one's settings.
        if destinations.get(host.name, host.ssh) != host.ssh:
            yield (
                f"`ssh` of {host.name} differs: give a new machine a new host name, or for the "
                "same machine, correct both files"
            )
    for name in (*change.kept, *change.moved):
        if _position(old, name) != _position(new, name):
            yield f"{name} would change its kind or site: give its successor a new name"
    for site in new.sites:
        if len(moved := [node.name for node in site.nodes if node.name in change.moved]) > 1:
            yield f"{', '.join(moved)} would be down together: move one node per site at a time"
    staying = sum(member.name in change.kept for member in old.etcd)
    needed = max(2, majority(len(old.etcd)))
    if staying < needed and not staying == len(old.etcd) == len(new.etcd):
        yield f"etcd would lose its quorum: at least {needed} members must stay, not {staying}"


def mismatches(status: ClusterStatus) -> Iterator[str]:
    """Yield each difference between the given topology and the nodes that are running."""
    addresses = status.topology.terminal_endpoints
    for record in status.records.nodes if status.records else ():
        if addresses.get(record.node) != record.terminals:
            yield f"{record.node} runs at {record.terminals}"
    if (leader := status.leader) and not status.topology.postgres:
        for name in sorted(addresses.keys() ^ {leader.node, *(p.node for p in leader.peers)}):
            yield f"the leader {'does not know' if name in addresses else 'also knows'} {name}"


def hazards(steps: Iterable[Step], status: ClusterStatus, *, allow_downtime: bool) -> Iterator[str]:
    """Simulates reconfiguration steps, and yields each way in which they would stop payments."""
    topology, up = status.topology, ready(status)
    for step in steps:
        if step.topology:
            topology = step.topology
            if topology.etcd == status.topology.etcd:  # an even number of members is transient
                yield from (f"while old and new run together: {x}" for x in rules.broken(topology))
        elif step.action in (Action.START, Action.JOIN):
            up.add(step.name)
        else:
            restart = step.action is Action.RESTART
            why = _shortage(step, topology, status.active_site, up) if step.name in up else ""
            if why and not restart:
                yield f"stopping {step.name} would leave {why}"
            elif why and not allow_downtime:
                yield (
                    f"restarting {step.name} would leave {why}. A replacement that keeps its "
                    "node's name needs no restart; or pass --allow-downtime"
                )
            up = up | {step.name} if restart else up - {step.name}


def _shortage(step: Step, topology: Topology, active: str, up: Collection[str]) -> str:
    """Return what stopping one process would break, such as "etcd without a quorum".

    Returns an empty string if the process can be spared.
    """
    left = set(up) - {step.name}
    if step.action is Action.LEAVE:
        members = sum(member.name in left for member in topology.etcd)
        return "etcd without a quorum" if members < majority(len(topology.etcd)) else ""
    if step.name not in topology.terminal_endpoints:
        return ""
    counts = {site.name: sum(n.name in left for n in site.nodes) for site in topology.sites}
    if topology.postgres:
        return "" if any(counts.values()) else "no serving node"
    own = topology.site_of(step.name)
    synchronous = [s.name for s in topology.sites if s.name == active or not s.batch_every_ms]
    if own in synchronous and not counts[own]:
        return f"no in-sync node in site {own}"
    copies = sum(majority(counts[name]) for name in synchronous)
    return f"fewer copies than copies_min ({topology.copies_min})" * (copies < topology.copies_min)


def _position(topology: Topology, name: str) -> tuple[str, bool, bool]:
    """Return (site if a node, is an etcd member, exists) for a process name in a topology."""
    site = topology.site_of(name) if name in topology.terminal_endpoints else ""
    return site, any(member.name == name for member in topology.etcd), name in topology.programs
