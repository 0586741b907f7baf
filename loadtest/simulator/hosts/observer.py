"""Feeds each replica step and the current disk contents to the invariant checker."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from coordinator.configuration import ReplicaId
from coordinator.election.messages import ChangeConfiguration, ConfigurationSeen, GuardPassed
from loadtest.client.history import ResultRecord
from loadtest.simulator.events import ReplicaSummary, summarise
from loadtest.simulator.hosts.context import SimContext
from loadtest.simulator.hosts.disk import SimDisk
from loadtest.simulator.invariants import Violation, check, check_integrity
from node.replication import Replica
from node.replication.interface import Input, Inquired, Install, Output
from node.replication.leader import Leader
from node.replication.log import Entry

OnStep = Callable[["ObservedReplica", Input, ReplicaSummary, ReplicaSummary, Output], None]

_CONFIGURATION_INPUTS = (GuardPassed, ConfigurationSeen)


class ObservedReplica(Replica):
    """The real replica state machine, with an `on_step` callback after every step."""

    def __init__(self, *parts: Any, on_step: OnStep, **more: Any) -> None:
        super().__init__(*parts, **more)
        self._on_step = on_step
        self._seen = summarise(self)  # nothing changes between steps

    def step(self, input: Input, now: float) -> Output:
        """Step the replica, and report its input, output and state change to the observer."""
        before = self._seen
        output = super().step(input, now)
        after = self._seen = summarise(self)
        self._on_step(self, input, before, after, output)
        return output


def check_step(
    sim: SimContext, me: ReplicaId, incarnation: int, replica: Replica, input: Input, output: Output
) -> None:
    """Check the safety invariants after replica `me` has processed one input."""
    invariants, node, disk = sim.invariants, me.node, sim.disks[me.node][-1]
    try:
        check(replica, chain=bool(output.persist))
        if disk.was_corrupted:
            check_integrity(me, output, disk.flipped.values())
        if isinstance(input, Inquired):
            invariants.record_read(node, incarnation, input.read)
        for write in output.persist:
            if isinstance(write, Install):
                invariants.check_snapshot_install(me, write.promised, write.offer, disk)
        for send in output.send:
            invariants.check_message(me, send.message, disk.promised, disk.entries)
        if output.prune:
            _check_pruning(sim, me, output.prune)
        if isinstance(replica.role, Leader):
            _check_leader(sim, node, replica, replica.role, output)
        invariants.check_step(node, incarnation, replica, disk.entries, output, disk.promised)
        if output.apply and isinstance(replica.role, Leader):
            _check_commit(sim, node, replica.role, output.apply[-1].index)
        if isinstance(input, _CONFIGURATION_INPUTS):
            _check_configuration(sim)
    except Violation as violation:
        sim.report_violation(violation.invariant, violation.words)


def check_response(sim: SimContext, terminal: str, result: ResultRecord) -> None:
    """Check the invariants after a terminal receives a response."""
    if result.reply is not None:
        try:
            sim.invariants.check_response(terminal, result.reply.index)
        except Violation as violation:
            sim.report_violation(violation.invariant, violation.words)


def _check_pruning(sim: SimContext, me: ReplicaId, index: int) -> None:
    """Check that every in-sync disk has the entries that a replica is about to prune."""
    configuration = sim.etcd.configuration
    if configuration is None or me in configuration.given_up:
        return  # an abandoned replica's log is no longer needed
    logs = _logs(sim)
    member_logs = {member: logs[member] for member in configuration.members if member in logs}
    sim.invariants.check_prune(me, index, member_logs)


def _check_leader(
    sim: SimContext, node: str, replica: Replica, leader: Leader, output: Output
) -> None:
    """Check that a new leader, or a membership change it requests, has the required quorum."""
    invariants = sim.invariants
    if leader.epoch not in invariants.leaders and not _any_disk_ignored_fsync(sim):
        promised = {replica: disk.promised for replica, disk in _disks(sim).items()}
        invariants.check_takeover_quorum(node, leader.epoch, leader.configuration, promised)
    for request in output.etcd_requests:
        if (
            isinstance(request, ChangeConfiguration)
            and not request.switches
            and _quorum_checks_apply(sim, leader)
        ):
            cover = max(replica.state.commit, leader.start_index)
            chain = replica.state.log.at(cover).hash
            invariants.check_change_request(node, cover, chain, request, _all_logs(sim))
            if (wanted := request.configuration.copies_min) != leader.configuration.copies_min:
                invariants.check_copies_min(wanted, cover, chain, _all_logs(sim))


def _check_commit(sim: SimContext, node: str, leader: Leader, index: int) -> None:
    """Check that the entry that a leader just committed is on a write quorum."""
    configuration = sim.etcd.configuration
    if configuration is not None and _quorum_checks_apply(sim, leader):
        sim.invariants.check_commit_quorum(node, index, configuration, _all_logs(sim))


def _check_configuration(sim: SimContext) -> None:
    """Check that a new cluster membership in etcd is authorised and loses no committed entry."""
    invariants = sim.invariants
    configuration, revision = sim.etcd.configuration, sim.etcd.revision
    if configuration is None or revision <= invariants.configured_at:
        return
    invariants.configured_at = revision
    held = sim.etcd.epoch
    if 0 < held < revision:
        invariants.check_change_author(held, revision, configuration)
    if not _any_disk_ignored_fsync(sim):
        invariants.check_configuration(configuration, _all_logs(sim))


def _quorum_checks_apply(sim: SimContext, leader: Leader) -> bool:
    """Whether `leader` is the current leader in etcd and no disk has ever faked an fsync.

    The quorum checks apply only then.
    """
    held = sim.etcd.epoch
    return held == leader.epoch and not _any_disk_ignored_fsync(sim)


def _any_disk_ignored_fsync(sim: SimContext) -> bool:
    """Whether any simulated disk had the fault that acknowledges fsync without writing."""
    return any(disk.ignored_fsync for used in sim.disks.values() for disk in used)


def _disks(sim: SimContext) -> dict[ReplicaId, SimDisk]:
    """Return every simulated disk by replica ID, including disks that were replaced."""
    disks = [disk for used in sim.disks.values() for disk in used]
    return {ReplicaId(disk.name, disk.disk_id): disk for disk in disks}


def _all_logs(sim: SimContext) -> dict[ReplicaId, list[Entry]]:
    """Return the logs on all disks, including replaced ones."""
    return {replica: disk.entries for replica, disk in _disks(sim).items()}


def _logs(sim: SimContext) -> dict[ReplicaId, list[Entry]]:
    """Return the replicated log on each node's current disk, by replica ID."""
    return {
        ReplicaId(node, disks[-1].disk_id): disks[-1].entries for node, disks in sim.disks.items()
    }
