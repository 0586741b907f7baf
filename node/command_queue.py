"""The queue in front of either engine: merges retries, bounds the backlog and forms batches."""

import asyncio
from abc import ABC, abstractmethod
from collections import Counter, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

import msgspec

from node.engine import EngineError, Overloaded
from node.group_commit import GroupCommit
from node.ledger.admission import Refusal, RefusalKind, final_answer
from node.ledger.commands import Command, Receipt, Type, is_same_request
from node.settings import Limits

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

    def has_waiting_caller(self) -> bool:
        """Whether at least one caller still waits for this command's result."""
        return any(not future.done() for future in self.futures)

    def resolve(self, answer: Answer) -> None:
        """Give this command's result to each waiting caller, marked as a replay for duplicates."""
        answer, first = final_answer(self.command, answer), True
        for future in self.futures:
            if not future.done():
                if first or not isinstance(answer, Receipt):
                    future.set_result(answer)
                else:
                    future.set_result(msgspec.structs.replace(answer, replayed=True))
            first = False

    def fail(self, error: Callable[[], EngineError]) -> None:
        """Raise a new `error()` in each caller that waits for this command."""
        for future in self.futures:
            if not future.done():
                future.set_exception(error())


@dataclass(slots=True, eq=False)
class Batch:
    """Commands that share one log entry; `payload` is set once they are encoded."""

    pending: list[Pending]
    started_at: float = 0.0
    payload: bytes = b""


OnBatch = Callable[[int], None]
"""Gets the number of commands in each batch."""

OnAnswers = Callable[[Sequence[Pending], Sequence[Answer]], None]
"""Gets the commands of each committed batch, and their answers."""


class CommandQueue(ABC):
    """Groups commands into batches, paced by `GroupCommit`. Event loop only.

    No batch starts while `may_propose` is false.
    """

    def __init__(
        self,
        limits: Limits,
        group_commit: GroupCommit,
        *,
        may_propose: Callable[[], bool],
        on_batch: OnBatch,
        on_answers: OnAnswers,
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._max_batches = group_commit.max_in_flight
        self._may_propose = may_propose
        self.limits = limits
        self._group_commit = group_commit
        self._timer: asyncio.TimerHandle | None = None
        self._by_key: dict[str, Pending] = {}
        self._follow_ups: Counter[str] = Counter()  # commands here, by the original that they name
        self._waiting: deque[Pending] = deque()
        self._batches_in_flight = 0
        self._batching_scheduled = False
        self._last_was_control = False
        self._on_batch = on_batch
        self._on_answers = on_answers

    def __len__(self) -> int:
        return len(self._by_key)

    def submit(self, command: Command) -> asyncio.Future[Answer]:
        """Queue a command and return its future. Raises `Overloaded` if the queue is full."""
        future: asyncio.Future[Answer] = self._loop.create_future()
        known = self._by_key.get(command.key)
        if known is not None:
            if not is_same_request(known.command.fingerprint, command.fingerprint):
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
            self._follow_ups[command.original_key] += 1
        self._waiting.append(pending)
        if self._timer is None or self._has_enough_for_batch():
            self._schedule_batching()
        return future

    @property
    def queued(self) -> int:
        """The number of commands that are not in a batch yet."""
        return len(self._waiting)

    def is_backlogged(self) -> bool:
        """Whether the oldest queued command has waited longer than `BACKLOG_S`.

        New commands should then wait outside the queue, where they can still be shed cheaply.
        """
        return bool(self._waiting) and self._loop.time() - self._waiting[0].submitted_at > BACKLOG_S

    async def wait_for_key(self, key: str) -> None:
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
            self._follow_ups[command.original_key] -= 1
            if not self._follow_ups[command.original_key]:
                del self._follow_ups[command.original_key]
        if pending.over is not None and not pending.over.done():
            pending.over.set_result(None)

    def _schedule_batching(self) -> None:
        """Schedule the queued commands to be grouped into batches on the next event loop turn.

        The delay lets requests that are ready join the batch.
        """
        if not self._batching_scheduled:
            self._batching_scheduled = True
            self._loop.call_soon(self._start_due_batches)

    def _start_due_batches(self) -> None:
        """Group the queued commands into batches, and start each batch that is due."""
        self._batching_scheduled = False
        at_once, most = self._max_batches, self.limits.batch_commands
        while (
            self._batches_in_flight < at_once and self._may_propose() and self._has_live_commands()
        ):
            if (self._batches_in_flight and self._must_batch_alone()) or self._defer_if_early():
                return
            taken = [self._waiting.popleft()]
            self._last_was_control = taken[0].command.type == Type.ORDER
            while self._has_live_commands() and len(taken) < most and not self._must_batch_alone():
                taken.append(self._waiting.popleft())
            self._batches_in_flight += 1
            now = self._loop.time()
            self._group_commit.start(now, partial(self._prepare, Batch(taken, now)))

    def _has_live_commands(self) -> bool:
        """Drop cancelled commands from the head of the queue; return whether any remain."""
        while self._waiting and not self._waiting[0].has_waiting_caller():
            self._forget(self._waiting.popleft())
        return bool(self._waiting)

    def _must_batch_alone(self) -> bool:
        """Whether the next queued command or the previous one is an admin command.

        The next command then needs a batch of its own.
        """
        return self._last_was_control or self._waiting[0].command.type == Type.ORDER

    def _has_enough_for_batch(self) -> bool:
        """Whether enough commands are queued to start a batch before it is due."""
        return self._group_commit.is_complete(len(self._waiting), self._batches_in_flight)

    def _defer_if_early(self) -> bool:
        """Delay the next batch by a timer if it is neither due nor full; return whether it was."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        wait_s = self._group_commit.due_at(self._batches_in_flight) - self._loop.time()
        if wait_s < TIMER_RESOLUTION_S or self._has_enough_for_batch():
            return False
        self._timer = self._loop.call_later(wait_s, self._on_timer)
        return True

    def _on_timer(self) -> None:
        """Start the batch whose delay has expired."""
        self._timer = None
        self._start_due_batches()

    @abstractmethod
    def _prepare(self, batch: Batch) -> None:
        """Start committing a batch of commands; each storage engine implements this.

        The batch already counts in `_batches_in_flight`.
        """

    def _complete(self, batch: Batch, answers: Sequence[Answer]) -> None:
        """Answer the callers of a committed batch."""
        self._batches_in_flight -= 1
        size, outstanding = len(batch.pending), len(self._by_key)
        self._group_commit.record_commit(batch.started_at, self._loop.time(), size, outstanding)
        for pending, answer in zip(batch.pending, answers, strict=True):
            self._forget(pending)
            pending.resolve(answer)
        self._on_answers(batch.pending, answers)

    def _fail(self, batch: Batch, error: Callable[[], EngineError]) -> None:
        """Fail every command of a batch with a new instance of `error`."""
        for pending in batch.pending:
            self._forget(pending)
            pending.fail(error)
