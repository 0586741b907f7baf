"""Batches commands into log entries and returns each receipt to its callers.

A batch forms while the previous one is in flight, and carries the leader's timestamp (C3). A retry
waits for its original's commit (C1). Replays never reach the log, and rejected commands do only if
a command in flight could change the result (C5). When the leader steps down, commands fail as
unknown or not proposed (T9).
"""

import asyncio
from collections import deque
from collections.abc import Callable, Sequence

from node.command_queue import Batch, CommandQueue, OnAnswers, OnBatch, Pending
from node.engine import EngineError, NotProposed, OutcomeUnknown, StorageDown
from node.group_commit import Pacer, PipelinedGroupCommit
from node.ledger.admission import Refusal
from node.ledger.clock import corrected_time
from node.ledger.commands import Receipt, encode_batch
from node.ledger.windows import AdmitAt
from node.replication.interface import NotProposed as CoreNotProposed
from node.replication.interface import Placed
from node.settings import Limits
from node.timestamps import TimestampSource


class Batcher(CommandQueue):
    """Groups commands into log entries and tracks them until they complete. Event loop only."""

    def __init__(
        self,
        *,
        admit: AdmitAt,
        propose: Callable[[int, bytes, bool], None],
        may_propose: Callable[[], bool],
        confirm_leadership: Callable[[], asyncio.Future[None]],
        leader_endpoint: Callable[[], str],
        log_format: Callable[[], int],
        stamps: TimestampSource,
        limits: Limits,
        pacer: Pacer,
        reference_offset: Callable[[], int],
        on_batch: OnBatch,
        on_answers: OnAnswers,
    ) -> None:
        """Create a batcher for one replica.

        `admit` reads the ledger on the loop, because a change of threads costs more than the read.
        `propose(ticket, payload, more)` hands a batch to the replica; with `more`, another follows
        at once. `may_propose` is false during a leadership transfer (H1, H2). `confirm_leadership`
        resolves once this node is known to have led after the call (R1). `log_format` (E6) and
        `reference_offset` (N2) are the cluster's.
        """
        super().__init__(
            limits,
            PipelinedGroupCommit(limits, pacer),
            may_propose=may_propose,
            on_batch=on_batch,
            on_answers=on_answers,
        )
        self._admit = admit
        self._propose = propose
        self._confirm_leadership = confirm_leadership
        self._leader_endpoint = leader_endpoint
        self._log_format = log_format
        self._reference_offset = reference_offset
        self.stamps = stamps
        self._admitted: deque[Batch] = deque()
        self._proposing: dict[int, Batch] = {}
        self._placed: dict[int, Batch] = {}
        self._tickets = 0
        self._padding_due = 0

    def _may_change(self, pending: Pending, answer: Refusal) -> bool:
        """Whether a rejected command might become valid after another in flight on its payment.

        See rule C5 in docs/protocol.md.
        """
        original = pending.command.original_key
        return answer.may_change and (original in self._by_key or self._follow_ups[original] > 1)

    # -- proposing ------------------------------------------------------------------------------

    def _prepare(self, batch: Batch) -> None:
        """Answer a batch's duplicate and invalid commands, and queue the rest for replication."""
        submitted = [pending.command for pending in batch.pending]
        if stamp_ms := corrected_time(submitted):
            self.stamps.propose_correction(stamp_ms)
        else:
            stamp_ms = self.stamps.next()
        try:
            answers = self._admit(submitted, stamp_ms)
        except Exception as problem:  # any error must reach the callers
            reason = f"ledger read failed: {problem}"
            self._batches_in_flight -= 1
            self._fail(batch, lambda: StorageDown(reason))
            return
        going: list[Pending] = []
        refused: list[tuple[Pending, Refusal]] = []
        for pending, answer in zip(batch.pending, answers, strict=True):
            if answer is None or (
                isinstance(answer, Refusal) and self._may_change(pending, answer)
            ):
                going.append(pending)
            elif isinstance(answer, Refusal):
                refused.append((pending, answer))
            else:  # a stored receipt is final, so a replay needs no leadership check
                self._forget(pending)
                pending.resolve(answer)
        if refused:
            self._refuse_after_leader_check(refused)
        batch.pending = going
        if not going:
            self._batches_in_flight -= 1
            return
        commands = tuple(pending.command for pending in going)
        batch.payload = encode_batch(
            stamp_ms, commands, self._log_format(), self._reference_offset()
        )
        padding, self._padding_due = self._padding_due, 0
        self._batches_in_flight += padding
        self._admitted.extend(Batch([], batch.started_at) for _ in range(padding))
        self._admitted.append(batch)
        self.propose_admitted()

    def _refuse_after_leader_check(self, refused: list[tuple[Pending, Refusal]]) -> None:
        """Confirm that this node is still the leader, then give the callers their rejections (R1).

        A deposed leader could otherwise reject the void of a sale that its successor committed.
        """

        def on_leader_check_done(proof: asyncio.Future[None]) -> None:
            """Send the rejections, or fail their commands if the leadership check failed."""
            current = not proof.cancelled() and proof.exception() is None
            for pending, answer in refused:
                self._forget(pending)
                if current:
                    pending.resolve(answer)
                else:
                    pending.fail(self._not_proposed_factory())

        self._confirm_leadership().add_done_callback(on_leader_check_done)

    def pad_log(self) -> None:
        """Put empty log entries before the next batch, to skip an old leader's log indexes (N3).

        Call it before the epoch's first command. The entries travel with that command's batch, so
        they cost no round trip of their own. They count as batches in flight, which keeps this
        leader's own uncommitted entries within the same bound. The predecessor may have the default
        limit while this node still has a lower one.
        """
        window = max(self._max_batches, Limits().batches_under_way)
        self._padding_due = window - 1  # EpochStart has taken the first index

    def append_empty_entry(self) -> None:
        """Make every replica write to its disk, unless a batch in flight already does (H4)."""
        if self._may_propose() and not self._batches_in_flight:
            self._batches_in_flight += 1
            self._admitted.append(Batch([], self._loop.time()))
            self.propose_admitted()

    def propose_admitted(self) -> None:
        """Pass the validated batches to the replica to append to the log, while it accepts them.

        It accepts none during a leadership transfer (H1, H2).
        """
        while self._admitted and self._may_propose():
            batch = self._admitted.popleft()
            self._tickets += 1
            self._proposing[self._tickets] = batch
            if batch.pending:
                self._on_batch(len(batch.pending))
            self._propose(self._tickets, batch.payload, bool(self._admitted))
        if self._waiting:
            self._schedule_batching()

    # -- completing -----------------------------------------------------------------------------

    def on_placed(self, placed: Placed) -> None:
        """Record the log index at which the replica appended a proposed batch."""
        self._placed[placed.index] = self._proposing.pop(placed.ticket)

    def on_not_proposed(self, refused: CoreNotProposed) -> None:
        """Fail the commands of a batch that the replica did not append to the log."""
        batch = self._proposing.pop(refused.ticket, None)
        if batch is not None:
            self._batches_in_flight -= 1
            self._fail(batch, self._not_proposed_factory())

    def on_receipts(self, receipts: Sequence[tuple[int, tuple[Receipt, ...]]]) -> None:
        """Complete the commands of applied entries."""
        for index, answers in receipts:
            batch = self._placed.pop(index, None)
            if batch is not None:
                self._complete(batch, answers)
        if self._waiting:
            self._schedule_batching()

    def on_abandon(self) -> None:
        """Fail every command in flight, because the leader has stepped down (T9).

        Appended commands fail as unknown, and the rest as not proposed.
        """
        endpoint = self._leader_endpoint()
        placed, self._placed = self._placed, {}
        for batch in placed.values():
            self._fail(batch, lambda: OutcomeUnknown(endpoint))
        unplaced = [*self._admitted, *self._proposing.values(), Batch(list(self._waiting))]
        self._admitted.clear()
        self._proposing.clear()
        self._waiting.clear()
        for batch in unplaced:
            self._fail(batch, lambda: NotProposed(endpoint))
        self._batches_in_flight = self._padding_due = 0

    def _not_proposed_factory(self) -> Callable[[], EngineError]:
        """Return a function that builds a `NotProposed` error with the leader's address."""
        endpoint = self._leader_endpoint()
        return lambda: NotProposed(endpoint)
