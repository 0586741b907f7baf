"""Mutants that break the commit and takeover quorums."""

from collections.abc import Collection, Iterable, Mapping
from typing import Final

from coordinator.configuration import (
    Configuration,
    ReplicaId,
    is_takeover_quorum,
    majority,
    quorum_index,
    takeover_size,
)
from coordinator.election.messages import ConfigurationSeen, GuardFailed, LeaderSeen
from loadtest.verification.mutants.mutant import mutant
from node.replication import leader, takeover
from node.replication.interface import Input
from node.replication.leader import Leader
from node.replication.messages import Ack, Append, Fence, Message, Refuse
from node.replication.progress import Progress
from node.replication.replica import Replica
from node.replication.takeover import Takeover

_durable: Final = Leader.durable_indexes
_receive: Final = Replica._on_message
_hear: Final = Replica._on_etcd


@mutant("T7", "advance_commit", Leader)
def older_epoch_counts(role: Leader, now: float) -> None:
    """Mutant: an entry of an older epoch is committed by counting its copies."""
    durable = role.durable_indexes()
    role.state.advance_commit(min(quorum_index(c, durable) for c in role._configurations()))
    if role.change is not None:
        role.change.advance(durable, max(role.state.commit, role.start_index), now)
    if role.move is not None:
        role.move.advance(now)


@mutant("D4", "durable_indexes", Leader)
def own_fsync_not_waited_for(role: Leader) -> dict[ReplicaId, int]:
    """Mutant: the leader counts itself before its own fsync."""
    return _durable(role) | {role.state.me: role.state.log.last_index}


@mutant("X1", "quorum_index", leader, drill="site-lost-unheard", checker="lost_approval")
def standby_not_counted(configuration: Configuration, durable: Mapping[ReplicaId, int]) -> int:
    """Mutant: a commit requires a majority of the active site only."""
    ranked = sorted((durable.get(each, 0) for each in configuration.active_set), reverse=True)
    return ranked[majority(len(ranked)) - 1]


@mutant("T7", "quorum_index", leader, drill="leader-lost-unheard", checker="lost_approval")
def answers_before_quorum(configuration: Configuration, durable: Mapping[ReplicaId, int]) -> int:
    """Mutant: a payment is acknowledged as soon as one disk stores it."""
    return max(durable.values(), default=0)


@mutant("D3", "_on_message", Replica, drill="two-leaders-paused", checker="lost_approval")
def ignores_fences(replica: Replica, sender: ReplicaId, message: Message, now: float) -> None:
    """Mutant: a deposed leader keeps leading, and replicas acknowledge it despite their promise."""
    state = replica.state
    if isinstance(replica.role, Leader) and isinstance(message, Append | Fence | Refuse):
        return  # ignore the new leader
    if isinstance(message, Append) and message.epoch < state.promised:
        index = message.prev_index + len(message.entries)
        state.send(sender.node, Ack(message.epoch, message.round, index))
        return
    _receive(replica, sender, message, now)


@ignores_fences.also("_on_etcd", Replica)
def _ignore_deposition(replica: Replica, input: Input, now: float) -> None:
    """Mutant: a leader ignores the etcd events that should make it step down."""
    ends = isinstance(input, LeaderSeen | ConfigurationSeen | GuardFailed)
    if not (ends and isinstance(replica.role, Leader)):
        _hear(replica, input, now)


@mutant("T4", "is_takeover_quorum", takeover)
def takeover_quorum_too_small(
    configuration: Configuration, site: str, replicas: Collection[ReplicaId]
) -> bool:
    """Mutant: a takeover proceeds with one promise too few."""
    members = configuration.in_sync[site]
    needed = takeover_size(len(members)) or 1
    return len(members & frozenset(replicas)) >= max(1, needed - 1)


@mutant("T5", "_choose_log", Takeover)
def own_log_kept(role: Takeover, now: float) -> None:
    """Mutant: a new leader keeps its own log even if another replica's is newer."""
    site = role.state.identity.site
    if role.state.me in role.promises:
        role.ready = is_takeover_quorum(role.configuration, site, role.promises)


@mutant("S1", "_configurations", Leader)
def new_set_counts_early(role: Leader) -> Iterable[Configuration]:
    """Mutant: a new in-sync set takes effect before etcd has stored it."""
    return (role.configuration if role.change is None else role.change.target,)


@mutant("D6", "_record_contact", Progress)
def lost_disk_counted(peer: Progress, sender: ReplicaId, now: float) -> None:
    """Mutant: a node that returns with a new disk is credited with the old disk's entries."""
    peer.last_contact_at = now
    if peer.replica is None:
        peer.replica, peer.replica_since = sender, now
