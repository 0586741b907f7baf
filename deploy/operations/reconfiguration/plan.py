"""Turns the difference between two topologies into ordered steps. No I/O.

The leader alone changes the in-sync sets, by evicting stopped nodes and admitting those that have
caught up. A plan therefore cannot lose a payment; its order is what keeps the cluster available.
"""

from collections.abc import Collection, Iterable, Iterator
from enum import StrEnum
from typing import Final, Literal

import msgspec
from msgspec.structs import replace

from deploy.topology import Topology
from deploy.topology.changes import Applied, find_edits


class Action(StrEnum):
    """What a step does. Each can be repeated, because the command may be killed during it."""

    STOP = "stop"
    LEAVE = "leave"
    CONFIGURE = "configure"
    JOIN = "join"
    START = "start"
    RESTART = "restart"
    SET_COPIES_MIN = "set-copies-min"


_DESCRIPTIONS: Final = {
    Action.STOP: "stop {}, keeping its data",
    Action.LEAVE: "stop {} and remove it from etcd's members",
    Action.CONFIGURE: "distribute settings and certificates",
    Action.JOIN: "add {} to etcd's members and start it",
    Action.START: "start {} and wait until it is ready",
    Action.RESTART: "restart {} with the new settings",
    Action.SET_COPIES_MIN: "set copies_min to {copies_min}",
}


class Step(msgspec.Struct, frozen=True, omit_defaults=True):
    """An action on the process `name`, the `topology` to distribute, or a new `copies_min`."""

    action: Action
    name: str = ""
    topology: Topology | None = None
    copies_min: int = 0

    def __str__(self) -> str:
        return _DESCRIPTIONS[self.action].format(self.name, copies_min=self.copies_min)


class Plan(msgspec.Struct, frozen=True):
    """A change and its progress, as stored in etcd. `done` counts the completed steps."""

    old: Topology
    new: Topology
    steps: tuple[Step, ...]
    by: str
    done: int = 0
    format: Literal[1] = 1

    @property
    def current(self) -> Topology:
        """The topology in effect after the reconfiguration steps that have completed so far."""
        distributed = [step.topology for step in self.steps[: self.done] if step.topology]
        return distributed[-1] if distributed else self.old

    def summary(self) -> list[str]:
        """Describe what the plan changes, one process or setting per line."""
        stored_only = (Applied.AT_ONCE, Applied.BY_BACKUP_SERVICE)
        edits = find_edits(self.old, self.new)
        return [
            *Difference(self.old, self.new).summary(),
            *(str(step) for step in self.steps if step.copies_min),
            *(f"store {edit.path}" for edit in edits if edit.rule.applied in stored_only),
        ]


class Difference:
    """The names of the processes that are `added`, `removed`, `moved` or `kept`.

    Those in `unsettled`, which an abandoned plan left stopped, count as moved.
    """

    def __init__(self, old: Topology, new: Topology, unsettled: Collection[str] = ()) -> None:
        self.old, self.new = old, new
        before, after = _placements(old), _placements(new)
        self.added = [name for name in after if name not in before]
        self.removed = [name for name in before if name not in after]
        both = [name for name in after if name in before]
        self.moved = [name for name in both if before[name] != after[name] or name in unsettled]
        self.kept = [name for name in both if name not in self.moved]

    @property
    def affects_processes(self) -> bool:
        """Whether any process is added, removed or moved."""
        return bool(self.added or self.removed or self.moved)

    def summary(self) -> list[str]:
        """Describe each process that a topology change adds, removes or moves, one per line."""
        return [
            *(f"add {name}{_describe_location(self.new, name, 'at')}" for name in self.added),
            *(f"move {name}{_describe_location(self.new, name, 'to')}" for name in self.moved),
            *(f"remove {name}" for name in self.removed),
        ]


def make_steps(
    change: Difference, ready: Collection[str], order: Iterable[str], *, restart_all: bool = False
) -> Iterator[Step]:
    """Plan the reconfiguration steps that turn the old topology into the new one.

    `ready` names the healthy processes, and `order` the old nodes in restart order.
    """
    old, new, order = change.old, change.new, list(order)
    leaving = sorted([*change.removed, *change.moved], key=lambda name: name in ready)
    new_nodes = [name for name in change.added if name in new.terminal_endpoints]
    kept_nodes = [name for name in order if name in change.kept]
    retiring = [name for name in change.removed if name in old.terminal_endpoints]
    # Successors catch up before their predecessors stop. That needs every old host to be reachable.
    if new_nodes and retiring and all(name in ready for name in leaving):
        yield Step(Action.CONFIGURE, topology=_with_nodes(old, new, new_nodes))
        yield from (Step(Action.RESTART, name) for name in order)
        yield from (Step(Action.START, name) for name in new_nodes)
        kept_nodes, new_nodes = [*new_nodes, *kept_nodes], []

    members = {member.name for member in old.etcd}
    yield from (Step(Action.LEAVE if name in members else Action.STOP, name) for name in leaving)
    yield from _configure(change)
    # Running nodes reload a peer's address, but learn of new names only when they restart.
    yield from (Step(Action.START, name) for name in order if name in change.moved)
    if restart_all or new_nodes or retiring or old.etcd != new.etcd or new.postgres:
        yield from (Step(Action.RESTART, name) for name in kept_nodes)
    yield from (Step(Action.START, name) for name in new_nodes)

    servers = {*new.terminal_endpoints, *(member.name for member in new.etcd)}
    clients = [name for name in _placements(new) if name not in servers]
    yield from (Step(Action.START, name) for name in clients if name not in change.kept)
    if restart_all or (old.sites, old.etcd) != (new.sites, new.etcd) or new.hosts:
        yield from (Step(Action.RESTART, name) for name in clients if name in change.kept)


def with_copies_min(steps: Iterable[Step], change: Difference, running: int) -> tuple[Step, ...]:
    """Add the step that changes `copies_min` from its `running` value, if one is needed.

    It comes first, so that a lower value ends an outage at once and lets nodes leave. A higher
    value waits for the changes of processes, because it may need the new nodes.
    """
    wanted = change.new.copies_min
    if wanted == running or change.new.postgres:
        return tuple(steps)
    step = Step(Action.SET_COPIES_MIN, copies_min=wanted)
    return (*steps, step) if wanted > running and change.affects_processes else (step, *steps)


def _configure(change: Difference) -> Iterator[Step]:
    """Yield the steps that push the new config to hosts and add new etcd members one by one.

    A joining etcd member must be given exactly the current members, so they join in turn.
    """
    joining = [member.name for member in change.new.etcd if member.name not in change.kept]
    if not joining:
        yield Step(Action.CONFIGURE, topology=change.new)
    for count, name in enumerate(joining, 1):
        yield Step(Action.CONFIGURE, topology=_without_members(change.new, joining[count:]))
        yield Step(Action.JOIN, name)


def _without_members(topology: Topology, names: Collection[str]) -> Topology:
    """A copy of the topology without the named etcd members."""
    members = tuple(member for member in topology.etcd if member.name not in names)
    hosts = tuple(
        replace(host, programs=tuple(name for name in host.programs if name not in names))
        for host in topology.hosts
    )
    return replace(topology, etcd=members, hosts=hosts)


def _with_nodes(old: Topology, new: Topology, names: Collection[str]) -> Topology:
    """Return a copy of topology `old` plus the named nodes from `new` and their hosts."""
    sites = []
    for site in old.sites:
        added = (node for node in new.site(site.name).nodes if node.name in names)
        sites.append(replace(site, nodes=(*site.nodes, *added)))
    hosts = {host.ssh: host for host in old.hosts}
    if new.hosts:
        for name in names:
            host = new.host_of(name)
            host = hosts.get(host.ssh) or replace(host, programs=(), services=())
            hosts[host.ssh] = replace(host, programs=(*host.programs, name))
    return replace(old, sites=tuple(sites), hosts=tuple(hosts.values()))


def _placements(topology: Topology) -> dict[str, object]:
    """Return {process name: (its settings, its SSH host)} for every process in the topology."""
    hosts = {name: host.ssh for host in topology.hosts for name in host.processes}
    services = tuple(service for host in topology.hosts for service in host.services)
    groups = (topology.etcd, topology.nodes, topology.coordinators, services)
    return {each.name: (each, hosts.get(each.name)) for group in groups for each in group}


def _describe_location(topology: Topology, name: str, preposition: str) -> str:
    """Describe a process's address and host, for the summary of a reconfiguration."""
    addresses = topology.terminal_endpoints | {each.name: each.client for each in topology.etcd}
    address = f" {preposition} {addresses[name]}" if name in addresses else ""
    return address + (f" on {topology.host_of(name).name}" if topology.hosts else "")
