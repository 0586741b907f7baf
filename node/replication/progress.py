"""Replication to one peer: match index, flow control and retransmission (M1, M3).

Appends are pipelined up to a bound. Beyond it, or after a mismatch or timeout, the peer catches up
from the log, from disk if necessary.

Silence does not end the hold (M6) of a peer that needed a snapshot, because an installation takes a
time that grows with the ledger. For such a peer, `log_keep_absent_s` starts when it refuses a
connection.
"""

import msgspec

from coordinator.configuration import ReplicaId
from node.replication.interface import Load
from node.replication.log import BEGINNING, Entry
from node.replication.messages import Ack, Append, LogHold, Mismatch, Offer
from node.replication.punctuality import Punctuality
from node.replication.state import State

GAP_INTERVAL_MS = 120_000.0
"""How often the gap of a peer that catches up from the log is compared with the previous one."""

_ABSENT_MS = 10_000.0
"""The gap of a peer that is silent for this long says nothing about its speed."""


class Progress(msgspec.Struct):
    """The leader's replication state for one peer. Times are milliseconds.

    - `next`: the next index to send.
    - `before`: the last entry read from disk for it, which the next read must follow.
    - `last_acked`: the last entry that it acknowledged, to this or an earlier leader.
    - `rollback_check_round`: later rounds probe at `last_acked` to test for a rollback (D5).
    - `wants_snapshot`: its next entries are pruned, so it is sent only `offer` (M4).
    - `needs_from`: the entry from which it will continue, if known: its own last or a snapshot's.
    - `is_rebuilding`: it has needed a snapshot, and has not caught up since.
    - `down_since`: when it first refused a connection after its last reply, if it has.
    - `snapshots`: how many different snapshots it was offered since it last caught up.
    - `gap`: how many entries it lacked at `gap_at`, if it is catching up from the log.
    - `is_falling_behind`: that gap was no smaller than the one before.
    - `caught_up`: it reached the commit index of at most one retransmission timeout ago (S6).
    - `retransmit_timeout_ms`: the adaptive retransmission timeout, which spares a busy peer.
    - `until`: the last index to send before `batch_at`; None if synchronous (X6).
    """

    state: State
    node: str
    epoch: int
    next: int
    last_contact_at: float
    replica: ReplicaId | None = None
    replica_since: float = 0.0
    match: int = 0
    round_acked: int = 0
    proven_round: int = 0
    ignore_until_round: int = 0
    last_acked: Entry = BEGINNING
    rollback_check_round: int = 0
    in_flight: list[int] = msgspec.field(default_factory=list)
    sent_at: float = -1e18
    advanced_at: float = 0.0
    probing: bool = False
    loading: bool = False
    before: Entry = BEGINNING
    rolled_back: bool = False
    offer: Offer | None = None
    offered_at: float = -1e18
    wants_snapshot: bool = False
    needs_from: int | None = None
    is_rebuilding: bool = False
    down_since: float | None = None
    snapshots: int = 0
    gap: int | None = None
    gap_at: float = 0.0
    is_falling_behind: bool = False
    goal: int = 0
    goal_at: float = -1e18
    caught_up: bool = False
    until: int | None = None
    batch_at: float = -1e18
    retransmit_timeout_ms: float = 0.0
    is_leader_stalled: bool = False
    punctuality: Punctuality = msgspec.field(default_factory=Punctuality)

    def on_ack(self, sender: ReplicaId, ack: Ack, round_now: int, now: float) -> None:
        """Advance the peer's match index and release acknowledged in-flight Appends (M1)."""
        self._record_contact(sender, now)
        if self.rolled_back:
            return  # D6: it may have lost its promise, too, so it proves no read either
        self.round_acked = max(self.round_acked, ack.round)
        if ack.index > self.match:
            self.match = ack.index
            if ack.index > self.last_acked.index and self.state.log.holds(ack.index):
                self.last_acked = self.state.log.at(ack.index)
            self.next = max(self.next, ack.index + 1)
            self._cancel_unneeded_snapshot(ack.index)
            if not self.wants_snapshot:
                self.needs_from = ack.index
            self.proven_round = round_now
            self.retransmit_timeout_ms = max(
                2 * (now - self.advanced_at), 0.9 * self.retransmit_timeout_ms
            )
            self.advanced_at = now
        if self.in_flight:
            self.in_flight = [last for last in self.in_flight if last > self.match]
        if self.probing:
            self.probing = False
            self.rollback_check_round = 0
            self.next = self.match + 1

    def on_mismatch(
        self, sender: ReplicaId, mismatch: Mismatch, round_now: int, now: float
    ) -> bool:
        """Rewind replication after a log mismatch; return False if the peer lost acked entries.

        Only an Append sent *after* the Ack arrived, and at its index, proves that (D5). An older
        one may have crossed the Ack, and one at a later index may hit a stale suffix whose epoch
        starts below the match.
        """
        self._record_contact(sender, now)
        if self.rolled_back:
            return True  # it stays in doubt: it is sent nothing but heartbeats
        doubtful = (
            mismatch.hint_index < self.last_acked.index and mismatch.round > self.proven_round
        )
        if doubtful and 0 < self.rollback_check_round < mismatch.round:
            self.rolled_back = True
            self.match = self.round_acked = 0
            self.offer, self.wants_snapshot = None, False
            return False
        if mismatch.round <= self.ignore_until_round:
            return True  # one of several for the same gap
        self.ignore_until_round = round_now
        # The log of a disk that is left behind (X4) may end, or be committed, beyond ours.
        self.next = min(max(mismatch.hint_index, self.match), self.state.log.last_index) + 1
        self._cancel_unneeded_snapshot(mismatch.hint_index)
        if not self.wants_snapshot and (self.needs_from is None or self.next <= self.needs_from):
            self.needs_from = self.next - 1  # only an Ack raises it: the hint may be too high
        self.in_flight.clear()
        # On a suspected rollback, send only heartbeats at `last_acked` until one gets a reply.
        self.probing = doubtful
        self.rollback_check_round = round_now if doubtful else 0
        self.advanced_at = now
        return True

    def on_refused(self, now: float) -> None:
        """Note that the peer's process is down, so that it is not installing a snapshot (M6)."""
        if self.down_since is None:
            self.down_since = now

    def is_unresponsive(self, member: ReplicaId, now: float) -> bool:
        """Whether replica `member` has been silent long enough to be removed from the in-sync set.

        See rule S6 in docs/protocol.md.

        A rolled-back replica is treated as permanently unresponsive (D5).
        """
        if self.replica is not None and self.replica != member:
            return now - self.replica_since > self.state.timings.eviction_ms
        return self.rolled_back or now - self.last_contact_at > self.state.timings.eviction_ms

    @property
    def is_late(self) -> bool:
        """Whether the peer's Acks have taken longer than the eviction timeout for a while (S8)."""
        if self.punctuality.late_since is None:
            return False
        return self.punctuality.has_been_late(self.state.timings.lasting_ms)

    def _record_contact(self, sender: ReplicaId, now: float) -> None:
        """Record when the peer last replied, and reset its progress if its disk has changed."""
        if now - self.last_contact_at > self.state.timings.eviction_ms:
            self.punctuality.failed_at = now
        self.last_contact_at = now
        self.down_since = None
        if sender != self.replica:
            # Another disk is another replica: what the former one had counts for nothing.
            self.replica, self.replica_since = sender, now
            self.match = self.round_acked = self.rollback_check_round = 0
            configuration = self.state.configuration
            counts = configuration is not None and sender in configuration.members
            self.last_acked = self.state.floor if counts else BEGINNING
            self.rolled_back = False
            self.offer, self.wants_snapshot, self.snapshots = None, False, 0
            self.goal_at, self.caught_up = -1e18, False
            self.punctuality = Punctuality()

    @property
    def replication_state(self) -> str:
        """Return this peer's replication state, for status output."""
        if self.wants_snapshot:
            return "snapshot"
        if self.loading or self.probing:
            return "from disk" if self.loading else "probing"
        return "streaming" if self.until is None else "in batches"

    @property
    def last_sendable_index(self) -> int:
        """The highest log index that may be sent to the peer now."""
        last = self.state.log.last_index
        return last if self.until is None else min(last, self.until)

    def update_catch_up(self, commit: int, now: float) -> None:
        """Update `caught_up`: whether the peer reached a recent commit index quickly enough (S6).

        Under load only quorum members have the current commit index, so catch-up is measured in
        rounds (Ongaro 2014, 4.2.1). An asynchronous standby is never close.
        """
        if self.until is not None:
            self.caught_up = False
        elif self.match >= self.goal:
            self.caught_up = now - self.goal_at <= self.state.timings.retransmit_ms
            self.goal, self.goal_at = commit, now
        elif now - self.goal_at > self.state.timings.retransmit_ms:
            self.caught_up = False
        is_current = self.caught_up or (self.until is not None and self.match >= self.until)
        if is_current:
            self.is_rebuilding, self.snapshots = False, 0
        if is_current or self.wants_snapshot or now - self.last_contact_at > _ABSENT_MS:
            self.gap, self.is_falling_behind = None, False
        elif self.gap is None or now - self.gap_at >= GAP_INTERVAL_MS:
            self.is_falling_behind = self.gap is not None and commit - self.match >= self.gap
            self.gap, self.gap_at = commit - self.match, now

    def log_hold(self, now: float) -> LogHold | None:
        """Return the part of the log to retain for this peer, if it is behind (M6).

        A peer is silent while it installs a snapshot, for a time that grows with the ledger. Only
        a refused connection shows that such a peer is absent.
        """
        if self.needs_from is None or self.caught_up or self.rolled_back:
            return None
        timings = self.state.timings
        patience_ms = max(timings.eviction_ms, timings.log_keep_absent_ms)
        absent_since = self.down_since if self.is_rebuilding else self.last_contact_at
        if absent_since is None or now - absent_since <= patience_ms:
            return LogHold(self.node, self.needs_from, self.is_rebuilding)
        return None

    def on_snapshot_made(self, offer: Offer, now: float) -> None:
        """Tell the peer that a snapshot is ready to download, if it still needs one."""
        if self.wants_snapshot:
            if offer != self.offer:
                self.snapshots += 1
            self.offer, self.offered_at, self.needs_from = offer, now, offer.index
            self.state.send(self.node, offer)

    def request_snapshot_if_due(self, now: float) -> None:
        """Request a snapshot periodically while the peer needs one, since a download can fail.

        None is made for a peer that has not replied since the last request.
        """
        is_due = now - self.offered_at > self.state.timings.eviction_ms
        if self.wants_snapshot and is_due and self.last_contact_at >= self.offered_at:
            self.offered_at = now
            self.state.out.make_snapshot.append(self.node)

    def _cancel_unneeded_snapshot(self, index: int) -> None:
        """Cancel the snapshot for this peer if it has it already or can catch up from the log."""
        # A peer that has what it is offered does not answer: what it needs may just be at hand.
        has_it = self.offer is not None and index >= self.offer.index
        if self.wants_snapshot and (has_it or self.next > self.state.log.base_index):
            self.wants_snapshot, self.offer = False, None

    def check_stall(self, now: float) -> None:
        """If the peer has stopped acknowledging entries, pause and rewind to its last ack."""
        if not self.in_flight or self.probing:
            return
        timings = self.state.timings
        patience = min(
            max(timings.retransmit_ms, self.retransmit_timeout_ms), 2 * timings.eviction_ms
        )
        if now - self.advanced_at >= patience:
            self.probing = True
            self.in_flight.clear()
            self.next = self.match + 1

    def replicate(self, next_round: int, floor: int, now: float) -> int:
        """Send the peer the log entries that it lacks; return the last message number used.

        That number is the heartbeat round.

        Sending is subject to flow control.
        `floor` is the index that is durable on every member, and permits pruning.
        """
        log, timings = self.state.log, self.state.timings
        held = self.probing or self.loading or self.wants_snapshot
        while not held and self.next <= self.last_sendable_index:
            if len(self.in_flight) >= timings.max_appends_in_flight:
                break
            if self.next <= log.base_index:
                self.loading = True
                if self.next == 1:
                    self.before = BEGINNING
                # One entry earlier, unless it is known: the peer must match its epoch and hash.
                first = self.next if self.before.index == self.next - 1 else self.next - 1
                last = self.state.stable_disk_index
                self.state.out.load.append(Load(self.node, first, last, self.epoch, fetch=False))
                break
            entries = self._sendable(log.from_index(self.next, timings.append_bytes))
            next_round += 1
            self._send(next_round, log.at(self.next - 1), entries, floor, now)
        return next_round

    def send_heartbeat(self, round_: int, floor: int, now: float) -> None:
        """Send the peer a heartbeat: an empty Append that follows the last log entry sent."""
        log = self.state.log
        before = log.at(max(self.next - 1, log.base_index))
        self._send(round_, self.last_acked if self.rollback_check_round else before, (), floor, now)

    def send_probe(self, round_: int, now: float) -> None:
        """Send the peer an empty replication message, only to learn its disk id from the reply.

        See rule X4 in docs/protocol.md.
        """
        self._send(round_, BEGINNING, (), 0, now)

    def on_loaded(self, entries: tuple[Entry, ...], round_: int, floor: int, now: float) -> None:
        """Send entries read from disk to the peer, or request a snapshot if they were pruned."""
        self.loading = False
        if not entries:
            if self.next <= self.state.log.base_index:  # else it has got further meanwhile
                # The one that is made now will hold what is applied now, or more.
                self.needs_from = self.state.applied
                self.wants_snapshot = self.is_rebuilding = True
                self.request_snapshot_if_due(now)
            return
        if self.probing:
            return
        if entries[0].index == self.next - 1:
            self.before, entries = entries[0], entries[1:]
        previous, entries = self.before, self._sendable(entries)
        if entries and entries[0].index == self.next == previous.index + 1:
            self.before = entries[-1]
            self._send(round_, previous, entries, floor, now)

    def _sendable(self, entries: tuple[Entry, ...]) -> tuple[Entry, ...]:
        """Return `entries` without those beyond the last index that this peer may receive now."""
        beyond = entries[-1].index - self.last_sendable_index if entries else 0
        return entries[:-beyond] if beyond > 0 else entries

    def _send(
        self, round_: int, previous: Entry, entries: tuple[Entry, ...], floor: int, now: float
    ) -> None:
        """Send one Append, and track it as in flight if it has entries."""
        if previous.index == self.match > self.last_acked.index:
            self.last_acked = previous  # it had left memory when the acknowledgement came
        if entries:
            if not self.in_flight:
                self.advanced_at = now
            self.in_flight.append(entries[-1].index)
            self.next = entries[-1].index + 1
        self.sent_at = now
        self.state.send(
            self.node,
            Append(
                epoch=self.epoch,
                round=round_,
                prev_index=previous.index,
                prev_epoch=previous.epoch,
                prev_hash=previous.hash,
                entries=entries,
                commit_index=self.state.commit,
                floor=floor,
                is_stalled=self.is_leader_stalled,
                holds=self.state.holds,
            ),
        )
