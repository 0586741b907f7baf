"""What the witness is told of each step, with the disks as they are at that moment."""

from __future__ import annotations

from coordinator.configuration import ReplicaId
from coordinator.election_messages import ChangeConfiguration, ConfigurationSeen, GuardPassed
from loadtest.client.history import ResultRecord
from loadtest.simulator.context import SimContext
from loadtest.simulator.disk import SimDisk
from loadtest.simulator.invariants import Violation, check
from node.replication import Replica
from node.replication.interface import Input, Inquired, Install, Output
from node.replication.leader import Leader
from node.replication.log import Entry


def see(
    ground: SimContext, me: ReplicaId, life: int, replica: Replica, input: Input, output: Output
) -> None:
    """Check the invariants after a step of replica `me` in its incarnation number `life`."""
    witness, node, disk = ground.witness, me.node, ground.disks[me.node][-1]
    try:
        check(replica, chain=bool(output.persist))
        if isinstance(input, Inquired):
            witness.asked(node, life, input.read)
        for write in output.persist:
            if isinstance(write, Install):
                witness.installing(me, write.promised, write.offer, disk)
        for send in output.send:
            witness.sent(me, send.message, disk.promised, disk.entries)
        if output.prune:
            _pruning(ground, me, output.prune)
        if isinstance(replica.role, Leader):
            _leading(ground, node, replica, replica.role, output)
        witness.stepped(node, life, replica, disk.entries, output, disk.promised)
        if isinstance(replica.role, Leader) and output.apply:
            _committed(ground, node, replica.role, output.apply[-1].index)
        if isinstance(input, GuardPassed | ConfigurationSeen):
            _configured(ground)
    except Violation as violation:
        ground.broken(violation.invariant, violation.words)


def hear(ground: SimContext, terminal: str, heard: ResultRecord) -> None:
    """A terminal has heard something."""
    if heard.reply is not None:
        try:
            ground.witness.told(terminal, heard.reply.index)
        except Violation as violation:
            ground.broken(violation.invariant, violation.words)


def _pruning(ground: SimContext, me: ReplicaId, index: int) -> None:
    configuration = ground.etcd.configuration
    if configuration is None or me in configuration.given_up:
        return  # whatever it does, nobody asks for it any more
    logs = _logs(ground)
    there = {member: logs[member] for member in configuration.members if member in logs}
    ground.witness.pruned(me, index, there)


def _leading(
    ground: SimContext, node: str, replica: Replica, leader: Leader, output: Output
) -> None:
    """It has begun to lead, or asks for a change of the sets."""
    witness = ground.witness
    if leader.epoch not in witness.leaders and not _has_lied(ground):
        promised = {replica: disk.promised for replica, disk in _disks(ground).items()}
        witness.won(node, leader.epoch, leader.configuration, promised)
    for ask in output.ask_registry:
        if (
            isinstance(ask, ChangeConfiguration)
            and not ask.switches
            and _holds_the_key(ground, leader)
        ):
            cover = max(replica.state.commit, leader.start_index)
            chain = replica.state.log.at(cover).hash
            witness.changing(node, cover, chain, ask, _all_logs(ground))


def _committed(ground: SimContext, node: str, leader: Leader, index: int) -> None:
    configuration = ground.etcd.configuration
    if configuration is not None and _holds_the_key(ground, leader):
        ground.witness.counted(node, index, configuration, _all_logs(ground))


def _configured(ground: SimContext) -> None:
    """Somebody is the first to hear of another configuration: etcd has held it for a moment."""
    witness = ground.witness
    configuration, revision = ground.etcd.configuration, ground.etcd.revision
    if configuration is None or revision <= witness.configured_at:
        return
    witness.configured_at = revision
    held = ground.etcd.epoch
    if 0 < held < revision:
        witness.changed(held, revision, configuration)
    if not _has_lied(ground):
        witness.configured(configuration, _all_logs(ground))


def _holds_the_key(ground: SimContext, leader: Leader) -> bool:
    """While it does nobody else can have changed the sets, or promised more than it asked for; but
    a disk that lied no longer holds what it rightly vouched for."""
    held = ground.etcd.epoch
    return held == leader.epoch and not _has_lied(ground)


def _has_lied(ground: SimContext) -> bool:
    return any(disk.lied for used in ground.disks.values() for disk in used)


def _disks(ground: SimContext) -> dict[ReplicaId, SimDisk]:
    """Every disk there ever was."""
    disks = [disk for used in ground.disks.values() for disk in used]
    return {ReplicaId(disk.name, disk.disk_id): disk for disk in disks}


def _all_logs(ground: SimContext) -> dict[ReplicaId, list[Entry]]:
    """What is on every disk there ever was."""
    return {replica: disk.entries for replica, disk in _disks(ground).items()}


def _logs(ground: SimContext) -> dict[ReplicaId, list[Entry]]:
    """What is on the disks that the nodes have now."""
    return {
        ReplicaId(node, disks[-1].disk_id): disks[-1].entries
        for node, disks in ground.disks.items()
    }
