"""Feeds each replica step and the current disk contents to the invariant checker."""

from typing import Any

from coordinator.configuration import ReplicaId
from coordinator.election.messages import ChangeConfiguration, ConfigurationSeen, GuardPassed
from loadtest.client.history import ResultRecord
from loadtest.verification.simulator.events import ReplicaSummary, Step, summarise
from loadtest.verification.simulator.hosts.context import SimContext
from loadtest.verification.simulator.hosts.host import RestartableHost
from loadtest.verification.simulator.invariants import Violation, check, check_integrity
from node.replication import Replica
from node.replication.interface import Input, Inquired, Install, Output
from node.replication.leader import Leader
from node.replication.log import Entry


class ObservedReplica(Replica):
    """The real replica state machine of `host`'s current process, checked after every step."""

    def __init__(self, *parts: Any, sim: SimContext, host: RestartableHost, **more: Any) -> None:
        super().__init__(*parts, **more)
        self._sim = sim
        self._host = host
        self._loop = host.loop
        self._me = self.state.me
        self._seen: ReplicaSummary | None = None  # after the last step, if that had listeners

    def step(self, input: Input, now: float) -> Output:
        """Step the replica, check the invariants, and pass the step to the listeners."""
        sim, host, state = self._sim, self._host, self.state
        before = (self._seen or summarise(self)) if sim.listeners else None
        output = Replica.step(self, input, now)
        if host.loop is not self._loop:
            sim.report_violation(
                "fault in the simulator", f"{self._me} took a step after it exited"
            )
        try:
            self._check_step(input, output)
        except Violation as violation:
            sim.report_violation(violation.invariant, violation.words)
        sim.timeline.note(
            self.role.role,
            state.promised,
            state.commit,
            state.applied,
            state.log.last_index,
            state.log.last.hash,
            len(output.send),
            len(output.persist),
        )
        self._seen = None
        if before is not None:
            after = self._seen = summarise(self)
            step = Step(sim.timeline.now, host.name, host.incarnation, input, before, after, output)
            for listener in sim.listeners:
                listener(step)
        return output

    def _check_step(self, input: Input, output: Output) -> None:
        """Raise `Violation` if the step that processed `input` broke a safety invariant."""
        sim, me, incarnation = self._sim, self._me, self._host.incarnation
        invariants, node, disk = sim.invariants, me.node, sim.disks[me.node][-1]
        promised = disk.meta.promised
        leader = self.role if isinstance(self.role, Leader) else None
        check(self, chain=bool(output.persist))
        if disk.was_corrupted:
            check_integrity(me, output, disk.flipped.values())
        if type(input) is Inquired:
            invariants.record_read(node, incarnation, input.read)
        for write in output.persist:
            if isinstance(write, Install):
                invariants.check_snapshot_install(me, write.promised, write.offer, disk)
        for send in output.send:
            invariants.check_message(me, send.message, promised, disk.entries)
        if output.prune:
            _check_pruning(sim, me, output.prune)
        if leader is not None:
            _check_leader(sim, node, self, leader, output)
        invariants.check_step(node, incarnation, self, disk.entries, output, promised)
        if leader is not None and output.apply:
            _check_commit(sim, node, leader, output.apply[-1].index)
        if type(input) is GuardPassed or type(input) is ConfigurationSeen:
            _check_configuration(sim)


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
    for *_, disk in sim.disks.values():
        # Nobody can know yet that a disk has dropped entries which it had reported as synced (D5).
        if len(disk.entries) < index <= len(disk.log_before_rollback):
            logs[disk.replica] = disk.log_before_rollback
    member_logs = {member: logs[member] for member in configuration.members if member in logs}
    sim.invariants.check_prune(me, index, member_logs)


def _check_leader(
    sim: SimContext, node: str, replica: Replica, leader: Leader, output: Output
) -> None:
    """Check that a new leader, or a membership change it requests, has the required quorum."""
    invariants = sim.invariants
    if leader.epoch not in invariants.leaders and not _any_disk_ignored_fsync(sim):
        promised = {disk.replica: disk.promised for used in sim.disks.values() for disk in used}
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
    if sim.etcd.configured_by in sim.disks and not sim.etcd.configured_in_epoch:
        raise Violation("E4", f"a node changed the sets at {revision}, while nobody held the key")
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


def _all_logs(sim: SimContext) -> dict[ReplicaId, list[Entry]]:
    """Return the logs on all disks, including replaced ones."""
    return {disk.replica: disk.entries for used in sim.disks.values() for disk in used}


def _logs(sim: SimContext) -> dict[ReplicaId, list[Entry]]:
    """Return the replicated log on each node's current disk, by replica ID."""
    return {used[-1].replica: used[-1].entries for used in sim.disks.values()}
