"""Feeds each replica step and the current disk contents to the invariant checker."""

from __future__ import annotations

from coordinator.configuration import ReplicaId
from coordinator.election_messages import ChangeConfiguration, ConfigurationSeen, GuardPassed
from loadtest.client.history import ResultRecord
from loadtest.simulator.context import SimContext
from loadtest.simulator.disk import SimDisk
from loadtest.simulator.invariants import Violation, check, check_integrity
from node.replication import Replica
from node.replication.interface import Input, Inquired, Install, Output
from node.replication.leader import Leader
from node.replication.log import Entry


def check_step(
    sim: SimContext, me: ReplicaId, life: int, replica: Replica, input: Input, output: Output
) -> None:
    """Check the invariants after a step of replica `me` in its incarnation number `life`."""
    witness, node, disk = sim.witness, me.node, sim.disks[me.node][-1]
    try:
        check(replica, chain=bool(output.persist))
        if disk.was_corrupted:
            check_integrity(me, output, disk.flipped.values())
        if isinstance(input, Inquired):
            witness.asked(node, life, input.read)
        for write in output.persist:
            if isinstance(write, Install):
                witness.installing(me, write.promised, write.offer, disk)
        for send in output.send:
            witness.sent(me, send.message, disk.promised, disk.entries)
        if output.prune:
            _pruning(sim, me, output.prune)
        if isinstance(replica.role, Leader):
            _leading(sim, node, replica, replica.role, output)
        witness.stepped(node, life, replica, disk.entries, output, disk.promised)
        if isinstance(replica.role, Leader) and output.apply:
            _committed(sim, node, replica.role, output.apply[-1].index)
        if isinstance(input, GuardPassed | ConfigurationSeen):
            _configured(sim)
    except Violation as violation:
        sim.report_violation(violation.invariant, violation.words)


def check_response(sim: SimContext, terminal: str, heard: ResultRecord) -> None:
    """Check the invariants after a terminal receives a response."""
    if heard.reply is not None:
        try:
            sim.witness.told(terminal, heard.reply.index)
        except Violation as violation:
            sim.report_violation(violation.invariant, violation.words)


def _pruning(sim: SimContext, me: ReplicaId, index: int) -> None:
    configuration = sim.etcd.configuration
    if configuration is None or me in configuration.given_up:
        return  # an abandoned replica's log is no longer needed
    logs = _logs(sim)
    there = {member: logs[member] for member in configuration.members if member in logs}
    sim.witness.pruned(me, index, there)


def _leading(sim: SimContext, node: str, replica: Replica, leader: Leader, output: Output) -> None:
    """Check the quorums behind a new leadership or a requested set change."""
    witness = sim.witness
    if leader.epoch not in witness.leaders and not _has_lied(sim):
        promised = {replica: disk.promised for replica, disk in _disks(sim).items()}
        witness.won(node, leader.epoch, leader.configuration, promised)
    for ask in output.ask_registry:
        if (
            isinstance(ask, ChangeConfiguration)
            and not ask.switches
            and _holds_the_key(sim, leader)
        ):
            cover = max(replica.state.commit, leader.start_index)
            chain = replica.state.log.at(cover).hash
            witness.changing(node, cover, chain, ask, _all_logs(sim))


def _committed(sim: SimContext, node: str, leader: Leader, index: int) -> None:
    configuration = sim.etcd.configuration
    if configuration is not None and _holds_the_key(sim, leader):
        sim.witness.counted(node, index, configuration, _all_logs(sim))


def _configured(sim: SimContext) -> None:
    """Check a new configuration when the first replica learns of it."""
    witness = sim.witness
    configuration, revision = sim.etcd.configuration, sim.etcd.revision
    if configuration is None or revision <= witness.configured_at:
        return
    witness.configured_at = revision
    held = sim.etcd.epoch
    if 0 < held < revision:
        witness.changed(held, revision, configuration)
    if not _has_lied(sim):
        witness.configured(configuration, _all_logs(sim))


def _holds_the_key(sim: SimContext, leader: Leader) -> bool:
    """Whether quorum checks apply: `leader` holds the key and no disk has ignored fsync."""
    held = sim.etcd.epoch
    return held == leader.epoch and not _has_lied(sim)


def _has_lied(sim: SimContext) -> bool:
    return any(disk.lied for used in sim.disks.values() for disk in used)


def _disks(sim: SimContext) -> dict[ReplicaId, SimDisk]:
    """Return all disks, including replaced ones."""
    disks = [disk for used in sim.disks.values() for disk in used]
    return {ReplicaId(disk.name, disk.disk_id): disk for disk in disks}


def _all_logs(sim: SimContext) -> dict[ReplicaId, list[Entry]]:
    """Return the logs on all disks, including replaced ones."""
    return {replica: disk.entries for replica, disk in _disks(sim).items()}


def _logs(sim: SimContext) -> dict[ReplicaId, list[Entry]]:
    """Return the logs on the nodes' current disks."""
    return {
        ReplicaId(node, disks[-1].disk_id): disks[-1].entries for node, disks in sim.disks.items()
    }
