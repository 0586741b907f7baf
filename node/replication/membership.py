"""Membership changes: how the leader maintains the in-sync sets (S1 to S6, S8, X2, X6).

It evicts unresponsive replicas and admits those that have caught up, one change at a time. During a
change, commits need both write quorums (S1). The change is *covering* until all committed entries
are durable on the new quorum (S2), then *sent* to etcd (S3) until its outcome is certain (S4). An
asynchronous standby is never admitted (X6).

After a takeover (S5):

- To save time, the new leader may count the previous leader's eviction timeout from its own last
  contact with that leader, instead of from the takeover. The timeout then overlaps with failure
  detection.
- After a site failover, the same holds for every replica in the previous leader's site.
- The new leader uses this earlier start only if no write quorum remains without those replicas.
- It never uses the earlier start for a replica that has promised its epoch. Each replica gets at
  least one heartbeat interval to respond to Fence.
"""

from collections.abc import Iterable, Mapping, Set

import msgspec

from coordinator.configuration import Configuration, ReplicaId, is_write_quorum, quorum_index
from coordinator.election.messages import ChangeConfiguration
from node.replication.progress import Progress
from node.replication.state import State


class Change(msgspec.Struct):
    """A membership change in progress, from the configuration at `revision` to `target`."""

    state: State
    number: int
    epoch: int
    revision: int
    target: Configuration
    why: str
    started_at: float
    sent_at: float | None = None

    @property
    def phase(self) -> str:
        """Return the current phase of the membership change, for status output."""
        return "covering" if self.sent_at is None else "sent"

    def advance(self, durable: Mapping[ReplicaId, int], cover: int, now: float) -> None:
        """Send the membership change to etcd once a quorum of the new members has caught up.

        See rules S2 and S3 in docs/protocol.md.

        That is, once index `cover` is durable on `W(target)`.
        """
        if self.sent_at is None and quorum_index(self.target, durable) >= cover:
            self._send(now)

    def resend(self, now: float) -> None:
        """Resend the identical etcd transaction if its outcome is unknown at the deadline (S4)."""
        deadline_ms = self.state.timings.etcd_deadline_ms
        if self.sent_at is not None and now - self.sent_at >= deadline_ms:
            self._send(now)

    def is_expired_unsent(self, now: float) -> bool:
        """Whether the membership change timed out before it was ever sent to etcd (S4)."""
        return self.sent_at is None and now - self.started_at > self.state.timings.eviction_ms

    def _send(self, now: float) -> None:
        """Queue the etcd write of the new configuration, conditional on our epoch and revision."""
        self.sent_at = now
        self.state.out.etcd_requests.append(
            ChangeConfiguration(self.number, self.epoch, self.revision, self.target)
        )


def without_replicas(configuration: Configuration, gone: Set[ReplicaId]) -> Configuration | None:
    """Return the configuration without the replicas in `gone` (S6).

    Return None if it would be unchanged or below `copies_min`.
    """
    target = configuration
    for site, members in configuration.in_sync.items():
        if members & gone:
            target = target.with_set(site, members - gone)
    enough = target.copies() >= target.copies_min
    return target if enough and target is not configuration else None


def with_replica(
    configuration: Configuration, site: str, replica: ReplicaId
) -> Configuration | None:
    """Return the configuration with `replica` added; None if it is a member or discarded (X4).

    It replaces any other replica of the same node.
    """
    members = configuration.in_sync.get(site, frozenset())
    if replica in members or replica in configuration.given_up:
        return None
    others = {member for member in members if member.node != replica.node}
    return configuration.with_set(site, others | {replica})


class MembershipView(msgspec.Struct, frozen=True):
    """The leader's view of its peers, from which it decides evictions and admissions.

    `responsive` replied within the suspicion timeout, and `live` within the eviction timeout.
    `deferred` names the nodes that are admitted only if commits need them (S7, S8, H4).
    Admission requires at least index `caught_up_at`.
    """

    configuration: Configuration
    peers: Mapping[str, Progress]
    responsive: Set[ReplicaId]
    live: Set[ReplicaId]
    deferred: Set[str]
    caught_up_at: int


def can_commit(configuration: Configuration, replicas: Set[ReplicaId]) -> bool:
    """Whether `replicas` form a write quorum that makes at least `copies_min` copies."""
    has_copies = configuration.copies() >= configuration.copies_min
    return has_copies and is_write_quorum(configuration, replicas)


def next_change(state: State, seen: MembershipView, now: float) -> tuple[Configuration, str] | None:
    """Return the next change that is due, with its reason.

    An eviction comes first, then an admission, and only then a change that makes both.
    """
    configuration = seen.configuration
    silent = {
        member
        for member in configuration.members - {state.me}
        if (peer := seen.peers.get(member.node)) is None or peer.is_unresponsive(member, now)
    }
    target = _plan_eviction(state, seen, silent)
    if target is not None:
        return target, _describe_change(configuration, target)
    preferred = [peer for peer in seen.peers.values() if peer.node not in seen.deferred]
    is_blocked = not can_commit(configuration, seen.live)
    for peers in (preferred, seen.peers.values()) if is_blocked else (preferred,):
        for peer in peers:
            target = _plan_admission(state, seen, peer, now)
            # One whose new quorum does not answer is never covered (S2): perhaps another's is.
            if target is not None and is_write_quorum(target, seen.live):
                return target, f"admit {peer.replica}"
        if is_blocked and (target := _plan_exchange(state, seen, peers, silent, now)):
            return target, _describe_change(configuration, target)
    return None


def plan_copies_min(
    state: State, seen: MembershipView, copies_min: int, now: float
) -> tuple[Configuration, str] | str:
    """Return the change that sets `copies_min`, with its description, or else a refusal (E7).

    If commits are blocked, the change includes the eviction that the new value allows. Without it,
    the change itself would wait for the unresponsive members (S2).
    """
    if copies_min < 1:
        return f"copies_min must be at least 1, not {copies_min}"
    target = msgspec.structs.replace(seen.configuration, copies_min=copies_min)
    description = f"copies_min {copies_min}"
    if not can_commit(target, seen.live):
        unblocking = next_change(state, msgspec.structs.replace(seen, configuration=target), now)
        if unblocking is not None:
            target, replicas = unblocking
            description += f", {replicas}"
    if not can_commit(target, seen.responsive):
        nodes = " ".join(sorted(each.node for each in target.members & seen.responsive))
        return f"copies_min {copies_min} cannot be met by the in-sync nodes that respond: {nodes}"
    return target, description


def _describe_change(before: Configuration, after: Configuration) -> str:
    """Name the replicas that a change evicts and admits, for events and the status."""
    parts = {"evict": before.members - after.members, "admit": after.members - before.members}
    return ", ".join(
        " ".join((verb, *sorted(map(str, replicas))))
        for verb, replicas in parts.items()
        if replicas
    )


def _plan_eviction(
    state: State, seen: MembershipView, silent: Set[ReplicaId]
) -> Configuration | None:
    """Return the configuration without the members that are due for eviction, or None."""
    configuration = seen.configuration
    late = {peer.replica for peer in seen.peers.values() if peer.replica and peer.is_late}
    if not (silent or late or state.identity.batches):
        return None
    standby = configuration.members - configuration.active_set
    # X6: a switch back from a site leaves those in their set that are to be fed in batches.
    batched = {member for member in standby if state.identity.batch_every_ms(member.node)}
    for gone, remaining in (
        # S8: if the leader's own site is late too, the fault is more likely the leader's.
        (silent | (late & standby), seen.responsive - late),
        (silent, seen.responsive),
        (batched, seen.responsive),
    ):
        target = without_replicas(configuration, gone) if gone else None
        # A partitioned leader sees its peers time out one by one. It must not evict them in turn:
        # evicted replicas cannot campaign, and the remaining ones are unreachable too.
        if target is not None and is_write_quorum(target, remaining):
            return target
    return None


def _plan_exchange(
    state: State,
    seen: MembershipView,
    peers: Iterable[Progress],
    silent: Set[ReplicaId],
    now: float,
) -> Configuration | None:
    """Return the configuration with the eligible `peers` and without the `silent`, or None (S6).

    This is the way out if an eviction alone would leave too few copies, and an admission alone
    would wait for the silent members.
    """
    admitted = seen.configuration
    for peer in peers:
        replica = peer.replica
        if replica and replica in seen.responsive and _plan_admission(state, seen, peer, now):
            site = state.identity.peers[peer.node]
            admitted = with_replica(admitted, site, replica) or admitted
    target = without_replicas(admitted, silent)
    return target if target is not None and is_write_quorum(target, seen.responsive) else None


def _plan_admission(
    state: State, seen: MembershipView, peer: Progress, now: float
) -> Configuration | None:
    """Return the configuration with `peer` added as an in-sync replica, or None if not eligible.

    It must be responsive, and caught up in this epoch (S6).

    It must have every entry that others may have pruned. S2 covers the rest.
    """
    site = state.identity.peers[peer.node]
    members = seen.configuration.in_sync.get(site)
    if members is None or peer.replica in members:
        return None
    caught_up = peer.caught_up and peer.match >= seen.caught_up_at
    if peer.replica is None or not caught_up or peer.is_unresponsive(peer.replica, now):
        return None
    if state.identity.batch_every_ms(peer.node):
        return None  # X6
    former = [m for m in seen.configuration.members if m.node == peer.node]
    if not all(peer.is_unresponsive(disk, now) for disk in former):
        return None  # its former disk is not given up yet
    return with_replica(seen.configuration, site, peer.replica)


def report_standby_mode(state: State, before: Configuration, after: Configuration) -> None:
    """Emit an event when the standby site loses its last in-sync replica or regains one.

    See rules X2 and X6 in docs/protocol.md.
    """
    standby = after.standby_site
    if standby is None:
        return
    counted, counts = len(before.in_sync[standby]), len(after.in_sync[standby])
    if counts and not counted:
        description = f"site {standby} is in sync again; in-sync replicas: {counts}"
        state.emit_event("in-sync", description, mode="in sync")
    elif counted and not counts and standby in state.identity.batches:
        description = f"site {standby} now uses asynchronous batch replication"
        state.emit_event("batches", description, mode="batches")
    elif counted and not counts:
        description = f"degraded: standby site {standby} is not in sync"
        state.emit_event("alarm", description, mode="degraded")
