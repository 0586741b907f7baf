"""Feeds queued commands and reads to the database, and tracks whether it is usable."""

import asyncio
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import Final

from coordinator.runtime.clocks import wait_for_event
from node.command_queue import Answer, Batch, CommandQueue, OnAnswers, OnBatch, Pending
from node.engine import CommitUnconfirmed, Overloaded, StorageDown
from node.group_commit import GroupCommit
from node.ledger.commands import Command
from node.postgres.alarms import DAMAGED
from node.postgres.batch import Read, Work
from node.postgres.errors import CommitInDoubt, DatabaseError, DataDamaged
from node.postgres.writer import Transaction, Writer
from node.settings import Settings

HEARTBEAT_S: Final = 1.0
"""An idle node commits an empty batch this often, to know whether it could serve."""

RECONNECT_S: Final = (0.05, 0.1, 0.2, 0.5)
"""Delays after consecutive failures; the last one repeats."""

MAX_WAITING_READS: Final = 4096

# Terminals get no details: those name hosts and roles.
_unavailable: Final = partial(
    StorageDown, "the database is unavailable; nothing was settled: retry with the same key"
)

damaged: Final = partial(
    StorageDown,
    "stored data that this request needs is damaged; this attempt settled nothing: "
    "retry with the same key after the operator has repaired it",
)

_WaitingRead = tuple[Read, asyncio.Future[Transaction]]


@dataclass(slots=True)
class _Calls:
    """The commands and reads of one transaction."""

    pending: list[Pending] = field(default_factory=list)
    reads: list[_WaitingRead] = field(default_factory=list)

    def __len__(self) -> int:
        return len(self.pending) + len(self.reads)

    def split(self, damage: DataDamaged) -> list[_Calls]:
        """Split a failed batch into smaller ones, with each command on a damaged row by itself.

        If no such command is found, halve the calls.
        """
        others, suspects = _Calls(reads=self.reads), []
        for each in self.pending:
            keys = Work([each.command]).predict_footprint().keys
            if any(key in keys[table] for table, key in damage.rows):
                suspects.append(_Calls([each]))
            else:
                others.pending.append(each)
        if suspects:
            return [others, *suspects]
        half = len(self) // 2
        reads = max(0, half - len(self.pending))
        return [
            _Calls(self.pending[:half], self.reads[:reads]),
            _Calls(self.pending[half:], self.reads[reads:]),
        ]


class Committer(CommandQueue):
    """Runs one transaction at a time. After a failure, it rejects calls until one succeeds.

    Damaged data fails only the calls that need it, since no other node could serve them either.
    `on_commit` gets each committed transaction and its seconds, and `on_failure` each `problem`.
    """

    def __init__(
        self,
        settings: Settings,
        writer: Writer,
        *,
        on_batch: OnBatch,
        on_answers: OnAnswers,
        on_commit: Callable[[Transaction, float], None],
        on_failure: Callable[[str], None],
    ) -> None:
        super().__init__(
            settings.limits,
            GroupCommit(settings.limits),
            may_propose=lambda: True,
            on_batch=on_batch,
            on_answers=on_answers,
        )
        self.problem = "connecting to PostgreSQL"
        """Why calls are rejected; empty while serving."""
        self._on_commit = on_commit
        self._on_failure = on_failure
        self._settings = settings
        self._writer = writer
        self._batch: Batch | None = None
        self._reads: deque[_WaitingRead] = deque()
        self._has_work = asyncio.Event()

    def submit(self, command: Command) -> asyncio.Future[Answer]:
        """Queue a command. Raises `StorageDown` while the database is unusable."""
        if self.problem:
            raise _unavailable()
        return super().submit(command)

    def fetch(self, read: Read = lambda rows, stamp_ms: None) -> asyncio.Future[Transaction]:
        """Queue a read, and return a future of the committed transaction that has its rows."""
        if self.problem:
            raise _unavailable()
        if len(self._reads) >= MAX_WAITING_READS:
            raise Overloaded()
        future: asyncio.Future[Transaction] = self._loop.create_future()
        self._reads.append((read, future))
        self._has_work.set()
        return future

    async def run(self) -> None:
        """Commit queued batches and reads until cancelled, retrying after database errors."""
        failures = 0
        try:
            while True:
                try:
                    await self._commit_next()
                except DatabaseError as problem:
                    self._reject_all(str(problem))
                    self._on_failure(self.problem)
                    await asyncio.sleep(RECONNECT_S[min(failures, len(RECONNECT_S) - 1)])
                    failures += 1
                else:
                    failures = 0
                    if not self._reads and self._batch is None:
                        self._has_work.clear()
                        await wait_for_event(self._has_work, HEARTBEAT_S)
        finally:
            self._reject_all("the node is stopping")
            self._writer.close()

    def _prepare(self, batch: Batch) -> None:
        """Store the batch as the next one to commit, and wake the task that commits batches."""
        self._batch = batch
        self._has_work.set()

    async def _commit_next(self) -> None:
        """Commit the next batch of commands and reads to PostgreSQL, and answer their callers.

        With nothing waiting, commit an empty transaction as a heartbeat.
        """
        batch, self._batch = self._batch or Batch([]), None
        reads = list(islice(self._reads, self.limits.batch_commands))
        parts = deque([_Calls(batch.pending, reads)])
        while parts:
            calls, started = parts.popleft(), self._loop.time()
            try:
                transaction = await self._writer.commit(self._build_work(calls))
            except BaseException as problem:
                if isinstance(problem, DataDamaged) and calls:
                    self._isolate(calls, problem, parts)
                    continue
                sent = isinstance(problem, CommitInDoubt) or not isinstance(problem, DatabaseError)
                self._fail(Batch(calls.pending), CommitUnconfirmed if sent else _unavailable)
                for unsent in parts:
                    self._fail(Batch(unsent.pending), _unavailable)
                raise
            self.problem = ""
            if batch.pending and not parts:
                self._on_batch(len(batch.pending))
                self._complete(Batch(calls.pending, batch.started_at), transaction.answers)
                self._schedule_batching()
            else:
                for pending, answer in zip(calls.pending, transaction.answers, strict=True):
                    self._forget(pending)
                    pending.resolve(answer)
            for _, future in calls.reads:
                if not future.done():
                    future.set_result(transaction)
            self._on_commit(transaction, self._loop.time() - started)
        for _ in reads:
            self._reads.popleft()

    def _build_work(self, calls: _Calls) -> Work:
        """Combine queued commands and unfinished reads into the work of one transaction."""
        return Work(
            [pending.command for pending in calls.pending],
            [read for read, future in calls.reads if not future.done()],
            self._settings.site,
            self._settings.services,
        )

    def _isolate(self, calls: _Calls, damage: DataDamaged, parts: deque[_Calls]) -> None:
        """Split a batch that hit corrupt data and requeue the parts; fail it if it is one call.

        The last part of a batch must commit. If even an empty one cannot, the damage is in a row
        that every transaction reads, and the node stops serving.
        """
        if len(calls) > 1:
            parts.extendleft(reversed(calls.split(damage)))
            return
        self._writer.alarms.report(DAMAGED, str(damage))
        self._fail(Batch(calls.pending), damaged)
        for _, future in calls.reads:
            if not future.done():
                future.set_exception(damaged())
        if not parts:
            parts.append(_Calls())

    def _reject_all(self, problem: str) -> None:
        """Fail every queued command and read, and reject new ones because of `problem`."""
        self.problem = problem
        for batch in (self._batch or Batch([]), Batch(list(self._waiting))):
            self._fail(batch, _unavailable)
        for _, future in self._reads:
            if not future.done():
                future.set_exception(_unavailable())
        self._waiting.clear()
        self._reads.clear()
        self._batch, self._batches_in_flight = None, 0
