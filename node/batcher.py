"""Batches commands into log entries and returns each receipt to its callers.

A batch forms while the previous one is in flight, and carries the leader's timestamp (C3). A retry
waits for its original's commit (C1). Replays never reach the log, and rejected commands do only if
a command in flight could change the result (C5). When the leader steps down, commands fail as
unknown or not proposed (T9).
"""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

import msgspec

from node.engine import EngineError, NotProposed, OutcomeUnknown, Overloaded, StorageDown
from node.group_commit import GroupCommit
from node.ledger.admission import MAY_CHANGE, Refusal, RefusalKind
from node.ledger.commands import Command, Receipt, Type, encode_batch
from node.ledger.windows import AdmitAt
from node.replication.interface import NotProposed as CoreNotProposed
from node.replication.interface import Placed
from node.settings import Limits
from node.timestamps import TimestampSource

BACKLOG_S: Final = 0.2
"""A command that has waited this long for a batch shows that commits are not keeping up."""

TIMER_RESOLUTION_S: Final = 0.0005
"""uvloop rounds shorter delays to zero."""

Answer = Receipt | Refusal


@dataclass(slots=True, eq=False)
class Pending:
    """An in-flight command and the callers waiting for it, in arrival order.

    `over` is created on demand, and resolves when the command is no longer in flight.
    """

    command: Command
    futures: list[asyncio.Future[Answer]]
    submitted_at: float
    over: asyncio.Future[None] | None = None

    def is_waited_for(self) -> bool:
        """False once every caller has gone away."""
        return any(not future.done() for future in self.futures)

    def answer(self, answer: Answer) -> None:
        """Resolve all callers; all but the first get the receipt marked as replayed."""
        first = True
        for future in self.futures:
            if not future.done():
                if first or not isinstance(answer, Receipt):
                    future.set_result(answer)
                else:
                    future.set_result(msgspec.structs.replace(answer, replayed=True))
            first = False

    def fail(self, error: Callable[[], EngineError]) -> None:
        """Fail all callers, each with its own exception instance."""
        for future in self.futures:
            if not future.done():
                future.set_exception(error())


@dataclass(slots=True, eq=False)
class Batch:
    """Commands that share one log entry; `payload` is set once they are encoded."""

    pending: list[Pending]
    started_at: float = 0.0
    payload: bytes = b""


class Batcher:
    """Groups commands into log entries and tracks them until they complete. Event loop only."""

    def __init__(
        self,
        *,
        admit: AdmitAt,
        propose: Callable[[int, bytes], None],
        may_propose: Callable[[], bool],
        prove: Callable[[], asyncio.Future[None]],
        leader_endpoint: Callable[[], str],
        log_format: Callable[[], int],
        stamps: TimestampSource,
        limits: Limits,
    ) -> None:
        """`admit` reads the ledger, a batch at a time: on the loop, because a change of threads
        costs more than the read. `propose(ticket, payload)` hands a batch
        to the core; `may_propose` is false during a planned move (H1, H2); `prove` is done once
        this node is known to have led after the call (R1); `log_format` is the cluster's (E6).
        """
        self._loop = asyncio.get_running_loop()
        self._admit = admit
        self._propose = propose
        self._may_propose = may_propose
        self._prove = prove
        self._leader_endpoint = leader_endpoint
        self._log_format = log_format
        self.stamps = stamps
        self.limits = limits
        self._group_commit = GroupCommit(limits)
        self._timer: asyncio.TimerHandle | None = None
        self._by_key: dict[str, Pending] = {}
        self._acts: Counter[str] = Counter()  # commands here, by the original that they name
        self._waiting: deque[Pending] = deque()
        self._admitted: deque[Batch] = deque()
        self._proposing: dict[int, Batch] = {}
        self._placed: dict[int, Batch] = {}
        self._under_way = 0
        self._tickets = 0
        self._pump_due = False
        self._ordering = False
        self.on_batch: Callable[[int], None] = lambda commands: None

    def __len__(self) -> int:
        return len(self._by_key)

    def submit(self, command: Command) -> asyncio.Future[Answer]:
        """Queue a command and return its future. Raises `Overloaded` if the queue is full."""
        future: asyncio.Future[Answer] = self._loop.create_future()
        known = self._by_key.get(command.key)
        if known is not None:
            if known.command.fingerprint != command.fingerprint:
                future.set_result(
                    Refusal(
                        RefusalKind.KEY_REUSED,
                        "stan",
                        f"key {command.key} is in flight with different content",
                    )
                )
            else:
                known.futures.append(future)
            return future
        if len(self._waiting) >= self.limits.waiting_commands:
            raise Overloaded()
        pending = Pending(command, [future], self._loop.time())
        self._by_key[command.key] = pending
        if command.original_key:
            self._acts[command.original_key] += 1
        self._waiting.append(pending)
        if self._timer is None or self._is_complete():
            self._pump_soon()
        return future

    def is_backlogged(self) -> bool:
        """Should new commands wait outside, where they can still be shed cheaply?"""
        return bool(self._waiting) and self._loop.time() - self._waiting[0].submitted_at > BACKLOG_S

    async def settled(self, key: str) -> None:
        """Wait until no command with this key is in flight (C5)."""
        pending = self._by_key.get(key)
        if pending is None:
            return
        if pending.over is None:
            pending.over = self._loop.create_future()
        await asyncio.shield(pending.over)  # others may wait for it, too

    def _forget(self, pending: Pending) -> None:
        """Stop tracking a completed command."""
        command = pending.command
        if self._by_key.get(command.key) is not pending:
            return
        del self._by_key[command.key]
        if command.original_key:
            self._acts[command.original_key] -= 1
            if not self._acts[command.original_key]:
                del self._acts[command.original_key]
        if pending.over is not None and not pending.over.done():
            pending.over.set_result(None)

    def _may_change(self, pending: Pending, answer: Refusal) -> bool:
        """Whether a command in flight could invalidate this rejection (C5)."""
        original = pending.command.original_key
        return answer.kind in MAY_CHANGE and (original in self._by_key or self._acts[original] > 1)

    # -- the way in -----------------------------------------------------------------------------

    def _pump_soon(self) -> None:
        """Defer batching by one loop iteration, so that ready requests can join."""
        if not self._pump_due:
            self._pump_due = True
            self._loop.call_soon(self._pump)

    def _pump(self) -> None:
        self._pump_due = False
        at_once, most = self.limits.batches_under_way, self.limits.batch_commands
        while self._under_way < at_once and self._may_propose() and self._one_waits():
            if (self._under_way and self._goes_alone()) or self._is_early():
                return
            taken = [self._waiting.popleft()]
            self._ordering = taken[0].command.type == Type.ORDER
            while self._one_waits() and len(taken) < most and not self._goes_alone():
                taken.append(self._waiting.popleft())
            self._under_way += 1
            now = self._loop.time()
            self._group_commit.started(now)
            self._prepare(Batch(taken, now))

    def _one_waits(self) -> bool:
        """Drop cancelled commands from the head of the queue; return whether any remain."""
        while self._waiting and not self._waiting[0].is_waited_for():
            self._forget(self._waiting.popleft())
        return bool(self._waiting)

    def _goes_alone(self) -> bool:
        """Whether the next command is or follows a control command, which is batched alone."""
        return self._ordering or self._waiting[0].command.type == Type.ORDER

    def _is_complete(self) -> bool:
        return self._group_commit.is_complete(len(self._waiting), self._under_way)

    def _is_early(self) -> bool:
        """Should the next batch wait for more commands? If so, a timer is set for it."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        wait_s = self._group_commit.due_at(self._under_way) - self._loop.time()
        if wait_s < TIMER_RESOLUTION_S or self._is_complete():
            return False
        self._timer = self._loop.call_later(wait_s, self._on_timer)
        return True

    def _on_timer(self) -> None:
        self._timer = None
        self._pump()

    def _prepare(self, batch: Batch) -> None:
        """Resolve replays and rejections from the ledger, then encode and propose the rest."""
        stamp_ms = self.stamps.next()
        try:
            answers = self._admit([pending.command for pending in batch.pending], stamp_ms)
        except Exception as problem:  # any error must reach the callers
            reason = f"ledger read failed: {problem}"
            self._under_way -= 1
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
                pending.answer(answer)
        if refused:
            self._refuse_when_proven(refused)
        batch.pending = going
        if not going:
            self._under_way -= 1
            return
        commands = tuple(pending.command for pending in going)
        batch.payload = encode_batch(stamp_ms, commands, self._log_format())
        self._admitted.append(batch)
        self.propose_admitted()

    def _refuse_when_proven(self, refused: list[tuple[Pending, Refusal]]) -> None:
        """Send rejections only after confirming leadership (R1).

        A deposed leader could otherwise reject the void of a sale that its successor committed.
        """

        def proven(proof: asyncio.Future[None]) -> None:
            current = not proof.cancelled() and proof.exception() is None
            for pending, answer in refused:
                self._forget(pending)
                if current:
                    pending.answer(answer)
                else:
                    pending.fail(self._not_proposed())

        self._prove().add_done_callback(proven)

    def propose_admitted(self) -> None:
        """Propose the encoded batches in order, unless a transfer is in progress (H1, H2)."""
        while self._admitted and self._may_propose():
            batch = self._admitted.popleft()
            self._tickets += 1
            self._proposing[self._tickets] = batch
            self.on_batch(len(batch.pending))
            self._propose(self._tickets, batch.payload)
        if self._waiting:
            self._pump_soon()

    # -- the way out ----------------------------------------------------------------------------

    def on_placed(self, placed: Placed) -> None:
        """Record the log index assigned to a batch."""
        self._placed[placed.index] = self._proposing.pop(placed.ticket)

    def on_not_proposed(self, refused: CoreNotProposed) -> None:
        """The batch never reached the log."""
        batch = self._proposing.pop(refused.ticket, None)
        if batch is not None:
            self._under_way -= 1
            self._fail(batch, self._not_proposed())

    def on_receipts(self, receipts: Sequence[tuple[int, tuple[Receipt, ...]]]) -> None:
        """Complete the commands of applied entries."""
        for index, answers in receipts:
            batch = self._placed.pop(index, None)
            if batch is None:
                continue
            self._under_way -= 1
            self._group_commit.committed(self._loop.time() - batch.started_at, len(self._by_key))
            for pending, answer in zip(batch.pending, answers, strict=True):
                self._forget(pending)
                pending.answer(answer)
        if self._waiting:
            self._pump_soon()

    def on_abandon(self) -> None:
        """On step-down, fail appended commands as unknown and the rest as not proposed (T9)."""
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
        self._under_way = 0

    def _not_proposed(self) -> Callable[[], EngineError]:
        endpoint = self._leader_endpoint()
        return lambda: NotProposed(endpoint)

    def _fail(self, batch: Batch, error: Callable[[], EngineError]) -> None:
        for pending in batch.pending:
            self._forget(pending)
            pending.fail(error)
