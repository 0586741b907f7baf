"""Mutants that break changes to the in-sync sets, the active site and the leader key.

`standby-back-too-early` also breaks S2 for the standby. Breaking S6 alone only adds delay, because
the leader still waits for the new set to catch up.
"""

from collections.abc import Mapping
from typing import Final

from coordinator import site_switch
from coordinator.configuration import Configuration, ReplicaId
from coordinator.election import transactions
from coordinator.election.messages import (
    ChangeConfiguration,
    ConfigurationSeen,
    GuardUnknown,
    LeaderSeen,
)
from coordinator.election.transactions import Request, Transaction
from coordinator.keyvalue import KeyValueStore, Unchanged
from coordinator.records import EventRecord, Keys
from coordinator.runtime.clocks import EventStamp
from coordinator.site_switch import Switched
from loadtest.verification.mutants.mutant import mutant
from node.replication import membership
from node.replication.follower import Follower
from node.replication.interface import Input
from node.replication.leader import Leader
from node.replication.progress import Progress
from node.replication.replica import Replica
from node.replication.state import State

_transaction: Final = transactions.build_transaction
_hear: Final = Replica._on_etcd
_send: Final = site_switch._send


@mutant("S2", "advance", membership.Change)
def change_not_covered(
    change: membership.Change, durable: Mapping[ReplicaId, int], cover: int, now: float
) -> None:
    """Mutant: an eviction or admission is sent before the new set stores all committed entries."""
    if change.sent_at is None:
        change._send(now)


# An old leader's request must reach etcd after it has lost the key, but before the next set change.
@mutant("E4", "build_transaction", transactions, profiles=("churn",))
def change_not_guarded(keys: Keys, request: Request) -> Transaction:
    """Mutant: an eviction or admission compares only the revision, not the leader's epoch."""
    guards, then, otherwise = _transaction(keys, request)
    if isinstance(request, ChangeConfiguration):
        guards = tuple(guard for guard in guards if guard.key != keys.leader)
    return guards, then, otherwise


@mutant("S6", "_plan_admission", membership)
def standby_back_too_early(
    state: State, seen: membership.MembershipView, peer: Progress, now: float
) -> Configuration | None:
    """Mutant: a standby is readmitted as soon as it responds, before it has caught up."""
    if peer.replica is None or peer.is_unresponsive(peer.replica, now):
        return None
    former = [m for m in seen.configuration.members if m.node == peer.node]
    if not all(peer.is_unresponsive(disk, now) for disk in former):
        return None
    site = state.identity.peers[peer.node]
    return membership.with_replica(seen.configuration, site, peer.replica)


@standby_back_too_early.also("advance", membership.Change)
def _cover_the_active_site(
    change: membership.Change, durable: Mapping[ReplicaId, int], cover: int, now: float
) -> None:
    """Mutant: send a set change once only the active site's majority has caught up."""
    active = change.target.active_set
    covered = sum(durable.get(member, 0) >= cover for member in active) * 2 > len(active)
    if change.sent_at is None and covered:
        change._send(now)


@mutant("S4", "_on_etcd", Replica)
def unknown_taken_for_failure(replica: Replica, input: Input, now: float) -> None:
    """Mutant: a set change with an unknown outcome is treated as failed."""
    role = replica.role
    if isinstance(input, GuardUnknown) and isinstance(role, Leader) and role.change is not None:
        role.change = None
    else:
        _hear(replica, input, now)


@mutant("T8", "_on_etcd", Replica)
def epoch_resumed(replica: Replica, input: Input, now: float) -> None:
    """Mutant: a restarted node that finds its name in the leader key resumes that epoch."""
    _hear(replica, input, now)
    state, role = replica.state, replica.role
    if (
        isinstance(role, Follower)
        and isinstance(input, LeaderSeen | ConfigurationSeen)
        and (role.leader, role.leader_epoch) == (state.me.node, state.promised)
        and state.configuration is not None
        and state.is_member()
    ):
        leader = Leader(state, state.promised, state.configuration, state.revision)
        replica.role = leader
        leader.begin(now)


@mutant("X4", "_send", site_switch, profiles=("promotion",))
async def promotion_not_guarded(
    etcd: KeyValueStore,
    keys: Keys,
    revision: int,
    planned: Configuration,
    event: EventRecord,
    stamp: EventStamp,
    *more: Unchanged,
) -> Switched:
    """A promotion with loss does not check that the leader key is unchanged since the fence."""
    return await _send(etcd, keys, revision, planned, event, stamp)
