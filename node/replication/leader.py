"""The leader role: appends proposals, counts acknowledgements, commits and manages membership.

`Leader.count` commits what is durable on the write quorum, or on both quorums during a membership
change (T7, S1). The leader's own disk counts like any other (D4).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterable

import msgspec

from coordinator.configuration import Configuration, ReplicaId, is_write_quorum, quorum_index
from coordinator.election_messages import ConfigurationSeen, GuardPassed
from node.replication import membership, transfer
from node.replication.interface import (
    HealthAssessed,
    Loaded,
    Placed,
    ReadReady,
    ReadRefused,
    SnapshotMade,
    UpgradeAsked,
)
from node.replication.log import EPOCH_START
from node.replication.messages import Ack, Mismatch, Offer
from node.replication.progress import Progress
from node.replication.slow_nodes import SlowNodes
from node.replication.state import State

READ_ROUND_MS = 1.0

HEARTBEAT_SHARE = 0.9
"""A heartbeat is due after this part of its interval: ticks come about once in an interval."""

KEPT_FOR_SNAPSHOTS = 64
"""Bounds the log retained for snapshot receivers, as a multiple of normal retention, so that a
stuck receiver cannot fill the leader's disk.
"""

INSTALLING_MS = 3_600_000.0
"""How long the log is retained for an unresponsive snapshot receiver. It sends no acknowledgements
while installing, which can take minutes.
"""


class Read(msgspec.Struct, frozen=True):
    """A pending linearizable read (R1).

    It waits for a write quorum to acknowledge `round`, the first sent after it arrived, and for
    `index`, the commit index at that time, to be applied.
    """

    read: int
    round: int
    index: int


class Leader(msgspec.Struct):
    """The leader role: replicates and commits entries, confirms reads and changes membership.

    `serving` is set once the EpochStart at `start_index` is committed and applied (T6). A non-empty
    `deposed` is the reason to step down. Times are milliseconds.
    """

    state: State
    epoch: int
    configuration: Configuration
    revision: int
    start_index: int = 0
    serving: bool = False
    deposed: str = ""
    round: int = 0
    peers: dict[str, Progress] = msgspec.field(default_factory=dict)
    change: membership.Change | None = None
    move: transfer.Transfer | None = None
    move_refused: str = ""  # why the move that was asked for last did not begin
    reads: deque[Read] = msgspec.field(default_factory=deque)
    beat_at: float = -1e18
    floor_told: int = 0
    resigning: bool = False
    slow_nodes: SlowNodes = msgspec.field(default_factory=SlowNodes)

    role = "leader"

    def begin(self, now: float) -> None:
        """Append EpochStart and send it to everybody (T6)."""
        entry = self.state.log.follow(self.epoch, EPOCH_START)
        self.start_index = entry.index
        self.state.write(entries=(entry,))
        for node in self.state.identity.peers:
            self.peers[node] = Progress(
                self.state, node, self.epoch, entry.index, heard_at=now, advanced_at=now
            )
        self._begin_batches(now)
        self._feed(now)

    # -- proposals and reads --------------------------------------------------------------------

    def propose(self, ticket: int, payload: bytes, now: float, *, more: bool = False) -> None:
        """Append and replicate a batch. Requires `Replica.accepting`."""
        entry = self.state.log.follow(self.epoch, payload)
        self.state.write(entries=(entry,))
        self.state.out.answer.append(Placed(ticket, entry.index, self.epoch))
        if not more:
            self._feed(now)

    def inquire(self, read: int, now: float) -> None:
        """Start confirming leadership for a linearizable read (R1)."""
        if not self.serving:
            self.state.out.answer.append(ReadRefused(read, ""))
            return
        self.reads.append(Read(read, self.round + 1, self.state.commit))
        self._prove_reads(now)

    # -- what peers and the disk say ------------------------------------------------------------

    def on_ack(self, sender: ReplicaId, ack: Ack, now: float) -> None:
        """An acknowledgement; those of another epoch count for nothing (M1)."""
        peer = self.peers.get(sender.node)
        if peer is None or ack.epoch != self.epoch:
            return
        peer.on_ack(sender, ack, self.round, now)
        if ack.index > self.state.commit or self.change is not None or self.move is not None:
            self.count(now)  # otherwise the quorum has already committed this index
        self._feed(now)
        self._answer_reads()

    def on_mismatch(self, sender: ReplicaId, mismatch: Mismatch, now: float) -> None:
        """The peer's log ends or differs before what we sent."""
        peer = self.peers.get(sender.node)
        if peer is None or mismatch.epoch != self.epoch:
            return
        if not peer.on_mismatch(sender, mismatch, self.round, now):
            self.state.tell_rolled_back(sender)
        self._feed(now)

    def on_persisted(self, now: float) -> None:
        """Recompute the commit index after a local fsync."""
        self.count(now)

    def on_applied(self, now: float) -> None:
        """Start serving and release reads, if the applied index allows."""
        if not self.serving and self.state.applied >= self.start_index:
            self.serving = True
            words = f"epoch {self.epoch} from index {self.start_index}"
            self.state.event("serving", words, epoch=self.epoch)
        self._answer_reads()

    def on_loaded(self, loaded: Loaded, now: float) -> None:
        """Entries came back from disk for a peer that is far behind (M3)."""
        peer = self.peers.get(loaded.load.node)
        if peer is not None and loaded.load.epoch == self.epoch:
            self.round += 1
            peer.on_loaded(loaded.lasting, self.round, self._floor(), now)
            self._feed(now)

    def on_snapshot_made(self, made: SnapshotMade, now: float) -> None:
        """A snapshot is ready for a peer whose entries are pruned here (M4)."""
        peer = self.peers.get(made.node)
        if peer is not None:
            peer.on_snapshot_made(Offer(self.epoch, made.index, made.entry_epoch, made.hash), now)

    def on_tick(self, now: float) -> None:
        """Run heartbeats, retransmission, membership changes, transfer timeouts and pruning."""
        for peer in self.peers.values():
            peer.check_stall(now)
            peer.tend_snapshot(now)
            peer.pursue(self.state.commit, now)
        # A peer that was sent an Append recently needs no heartbeat (M3).
        quiet = now - HEARTBEAT_SHARE * self.state.timings.heartbeat_ms
        asked = self.is_urgent(now)  # then everybody's answer is wanted
        due = [p for p in self.peers.values() if asked or p.sent_at <= quiet]
        if due:
            self._beat(due, now)
        self._prove_reads(now)
        self._begin_batches(now)
        self._feed(now)
        self._tend_sets(now)
        self._tend_move(now)
        floor = self._floor()
        self.state.prune(min([floor, *self._kept_for_snapshots(floor, now)]))

    def is_urgent(self, now: float) -> bool:
        """Does a read wait for the next round to begin?"""
        return bool(self.reads) and self.reads[-1].round > self.round

    # -- planned moves: one at a time, and none while the in-sync sets are being changed ----------

    def transfer(self, now: float, *, wanted: str = "", site: str | None = None) -> None:
        """Start a handover (H1) or a switchover to `site` (H2), or set `move_refused`."""
        avoid = self.slow_nodes.health.on_probation
        target = self._move_refusal() or transfer.choose_target(
            self.state, self.configuration, self.peers.values(), wanted, site, avoid
        )
        if isinstance(target, str):
            self.move_refused = target
            self.state.event("handover" if site is None else "switch", f"refused: {target}")
            return
        self.move_refused = ""
        self._begin_move(target, site or "", now)

    def on_health(self, health: HealthAssessed, now: float) -> None:
        """Record which nodes are slow, and hand over if this one is (H3)."""
        self.slow_nodes.health = health
        if health.successors and not self._move_refusal():
            target = self.slow_nodes.choose_successor(self.configuration, self.peers.values(), now)
            if target is not None:
                self._begin_move(target, "", now, health.reason)

    def _begin_move(self, target: Progress, site: str, now: float, slow_reason: str = "") -> None:
        self.move = transfer.Transfer(
            self.state,
            self.state.next_attempt(),
            self.epoch,
            self.revision,
            self.configuration,
            target,
            site,
            now,
            slow_reason=slow_reason,
        )
        self.move.advance(now)

    def upgrade(self, asked: UpgradeAsked, now: float) -> None:
        """Start changing the log format and `copies_min` (E6), or set `move_refused`."""
        target = msgspec.structs.replace(
            self.configuration, log_format=asked.log_format, copies_min=asked.copies_min
        )
        self.move_refused = self._move_refusal()
        if not self.move_refused and target.copies() < target.copies_min:
            least = target.copies_min
            self.move_refused = f"{target.copies()} copies, but {least} required: start more nodes"
        if not self.move_refused:
            words = f"log format {asked.log_format}, copies_min {asked.copies_min}"
            self._begin_change(target, words, now)

    def _move_refusal(self) -> str:
        """The reason why no transfer or upgrade can start now, or ""."""
        if not self.serving:
            return "this leader is still starting"
        if self.move is not None:
            return "a leadership transfer is already in progress"
        if self.change is not None:
            return f"a membership change is in progress ({self.change.why}); try again"
        return ""

    def _tend_move(self, now: float) -> None:
        """Advance the transfer in progress, or abort it on timeout."""
        move = self.move
        if move is not None:
            move.advance(now)
            if move.is_over(now):
                self._call_off("the target did not take over in time")

    def _call_off(self, why: str) -> None:
        """Abort the transfer and accept proposals again."""
        if self.move is not None:
            self.state.event(self.move.kind, f"{why}: resuming as leader")
        self.move = None

    # -- the in-sync sets -----------------------------------------------------------------------

    def _tend_sets(self, now: float) -> None:
        """Advance the membership change in progress, or start one that is due."""
        change = self.change
        if change is not None:
            if change.may_be_given_up(now):
                self.state.event("set-change", f"abandoned before it was sent: {change.why}")
                self.change = None
            else:
                self.count(now)
                change.resend(now)
            return
        if self.move is not None and self.move.site:
            return  # both would name the same revision of the configuration
        answering = self.answering(now)
        cover = max(self.state.commit, self.start_index)
        covering = self.slow_nodes.covering(self.durable(), cover)
        seen = membership.MembershipView(
            self.configuration,
            self.slow_nodes.without_deferred(self.configuration, self.peers, answering),
            answering,
            self.answering(now, self.state.timings.eviction_ms) | covering,
            max(self.start_index, self.floor_told),
        )
        due = membership.next_change(self.state, seen, now)
        due = due or self.slow_nodes.next_eviction(self.configuration, self.state.me, answering)
        if due is not None:
            self._begin_change(*due, now)

    def _begin_batches(self, now: float) -> None:
        """Start the batches that are due for asynchronous standbys (X6)."""
        for peer in self.peers.values():
            every_ms = self.state.identity.batch_every_ms(peer.node)
            if not every_ms:
                continue
            if self.counts(peer.node):
                peer.until = None  # commits wait for it: see `membership.next_change`
            elif peer.until is None or now >= peer.batch_at:
                peer.until, peer.batch_at = self.state.commit, now + every_ms

    def on_guard_passed(self, passed: GuardPassed, now: float) -> None:
        """etcd made the change: from now on only the new quorums count (S4)."""
        if self.change is not None and passed.change == self.change.number:
            self._adopt(self.change.target, passed.revision, now)
        elif self.move is not None and passed.change == self.move.number:
            self.deposed = f"site {self.move.site} is active now"

    def on_guard_failed(self, change: int) -> None:
        """Step down after a rejected membership change (S4), or abort a switchover (H2)."""
        if self.change is not None and change == self.change.number:
            self.deposed = "etcd rejected a membership change"
        elif self.move is not None and change == self.move.number:
            self._call_off("etcd rejected the switchover")

    def on_configuration_seen(self, seen: ConfigurationSeen) -> None:
        """Step down if another process changed the configuration.

        Seeing our own target proves nothing, since a later leader may have written it (S4).
        """
        change = self.change
        sent = change.target if change is not None and change.sent_at is not None else None
        if seen.revision > self.revision and seen.configuration != sent:
            self.deposed = "the configuration was changed by another process"

    def answering(self, now: float, within_ms: float | None = None) -> set[ReplicaId]:
        """This replica and the peers that replied recently, except rolled-back ones (D5).

        `within_ms` defaults to the suspicion timeout.
        """
        since = now - (self.state.timings.suspicion_ms if within_ms is None else within_ms)
        return {self.state.me} | {
            peer.replica
            for peer in self.peers.values()
            if peer.replica is not None and not peer.rolled_back and peer.heard_at >= since
        }

    def missing_quorum(self, now: float) -> str:
        """The reason why nothing can commit now, or "" if a write quorum is responsive."""
        if self.state.disk_hangs(now):
            return self.state.hang_words(now)
        live = self.answering(now, self.state.timings.eviction_ms)
        for configuration in self._configurations():
            copies = configuration.copies()
            if not is_write_quorum(configuration, live) or copies < configuration.copies_min:
                sets = ", ".join(
                    f"{site} {{{' '.join(sorted(m.node for m in members))}}}"
                    for site, members in sorted(configuration.in_sync.items())
                )
                answering = " ".join(sorted(replica.node for replica in live))
                least = configuration.copies_min
                return f"no write quorum: in sync {sets}, answering {answering}, copies_min {least}"
        return ""

    def counts(self, node: str) -> bool:
        """Whether `node` has a member replica in the current or the pending configuration."""
        return any(m.node == node for c in self._configurations() for m in c.members)

    # -- inside ---------------------------------------------------------------------------------

    def _configurations(self) -> Iterable[Configuration]:
        return (
            (self.configuration,)
            if self.change is None
            else (self.configuration, self.change.target)
        )

    def durable(self) -> dict[ReplicaId, int]:
        """Each replica's acknowledged index in this epoch, including our own (D4)."""
        durable = {
            peer.replica: peer.match for peer in self.peers.values() if peer.replica is not None
        }
        durable[self.state.me] = self.state.durable_index
        return durable

    def count(self, now: float) -> None:
        """Move the commit index, and what waits for it (T7, S1, S2)."""
        durable = self.durable()
        index = min(quorum_index(c, durable) for c in self._configurations())
        # T7: an older epoch's entry is committed only by an entry of the own epoch after it.
        if index >= self.start_index:
            self.state.advance_commit(index)
        if self.change is not None:
            self.change.advance(durable, max(self.state.commit, self.start_index), now)
        if self.move is not None:
            self.move.advance(now)

    def _floor(self) -> int:
        """The highest index durable on all members and on replicas close to admission (M5)."""
        durable = self.durable()
        members = frozenset().union(*(c.members for c in self._configurations()))
        members |= {p.replica for p in self.peers.values() if p.close and p.replica is not None}
        floor = min(durable.get(member, 0) for member in members)
        self.floor_told = max(self.floor_told, floor)
        return floor

    def _kept_for_snapshots(self, floor: int, now: float) -> Iterable[int]:
        """Prune floors that retain the log after each snapshot until its receiver catches up.

        Otherwise it could need new snapshots forever. The values compensate for the normal
        retention, and keep the snapshot's last entry, which the next Append refers to (M1).
        """
        keep = self.state.timings.log_keep_entries
        least = floor - KEPT_FOR_SNAPSHOTS * keep
        for peer in self.peers.values():
            waited_for = not peer.rolled_back and now - peer.heard_at <= INSTALLING_MS
            if peer.kept is not None and waited_for:
                yield max(max(peer.kept, peer.match) - 1 + keep, least)

    def _feed(self, now: float) -> None:
        behind = [p for p in self.peers.values() if p.next <= p.end and not self._is_left_behind(p)]
        if not behind:
            return  # the common case: skip computing the floor
        floor = self._floor()
        for peer in behind:
            self.round = peer.feed(self.round, floor, now)

    def _beat(self, peers: Collection[Progress], now: float) -> None:
        self.beat_at = now
        self.round += 1  # also without peers: a read waits for it
        floor = self._floor()
        for peer in peers:
            if self._is_left_behind(peer):
                peer.knock(self.round, now)
            else:
                peer.heartbeat(self.round, floor, now)

    def _is_left_behind(self, peer: Progress) -> bool:
        """Whether the peer runs, or may run, on a disk discarded by a forced failover (X4)."""
        given_up = self.configuration.given_up
        return (peer.replica is None or peer.replica in given_up) and any(
            disk.node == peer.node for disk in given_up
        )

    def _prove_reads(self, now: float) -> None:
        """One round serves all reads that came in since the last; not more than one a ms."""
        if self.is_urgent(now) and now - self.beat_at >= READ_ROUND_MS:
            self._beat(self.peers.values(), now)
        self._answer_reads()

    def _answer_reads(self) -> None:
        if not self.reads:
            return
        rounds = {
            peer.replica: peer.round_acked
            for peer in self.peers.values()
            if peer.replica is not None
        }
        rounds[self.state.me] = self.round
        proven = min(quorum_index(c, rounds) for c in self._configurations())
        applied = self.state.applied
        # They came in this order, and become ready in it.
        while self.reads and self.reads[0].round <= proven and self.reads[0].index <= applied:
            self.state.out.answer.append(ReadReady(self.reads.popleft().read))

    def _begin_change(self, target: Configuration, why: str, now: float) -> None:
        """Joint from here on (S1)."""
        # Unique per incarnation, so a late response from an earlier epoch cannot match.
        number = self.state.next_attempt()
        self.change = membership.Change(
            self.state, number, self.epoch, self.revision, target, why, now
        )
        self.state.event("set-change", f"started: {why}")
        self.count(now)

    def _adopt(self, target: Configuration, revision: int, now: float) -> None:
        why = self.change.why if self.change is not None else "another's"
        self.state.last_set_change = f"{why} (configuration {revision})"
        membership.report_standby_mode(self.state, self.configuration, target)
        evicted = len(self.configuration.members - target.members)
        self.configuration, self.revision, self.change = target, revision, None
        self.state.see_configuration(target, revision)
        self.state.event("set-change", f"completed: {why}", evicted=evicted)
        self.count(now)
        self._answer_reads()
