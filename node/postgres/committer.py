"""Feeds queued commands and reads to the database, and tracks whether it is usable."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from functools import partial
from itertools import islice
from typing import Final

from coordinator.clocks import wait_for_event
from node.command_queue import Answer, Batch, CommandQueue
from node.engine import CommitUnconfirmed, Overloaded, StorageDown
from node.ledger.commands import Command
from node.postgres.batch import Read, Work
from node.postgres.errors import CommitInDoubt, DatabaseError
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

_WaitingRead = tuple[Read, asyncio.Future[Transaction]]


class Committer(CommandQueue):
    """Runs one transaction at a time. After a failure, it rejects calls until one succeeds."""

    def __init__(self, settings: Settings, writer: Writer) -> None:
        super().__init__(settings.limits, max_batches=1)
        self.problem = "connecting to PostgreSQL"
        """Why calls are rejected; empty while serving."""
        self.on_commit: Callable[[Transaction, float], None] = lambda transaction, seconds: None
        self.on_failure: Callable[[str], None] = lambda problem: None
        self._settings = settings
        self._writer = writer
        self._batch: Batch | None = None
        self._reads: deque[_WaitingRead] = deque()
        self._has_work = asyncio.Event()

    def submit(self, command: Command) -> asyncio.Future[Answer]:
        if self.problem:
            raise _unavailable()
        return super().submit(command)

    def fetch(self, read: Read = lambda rows, stamp_ms: None) -> asyncio.Future[Transaction]:
        """A later, committed transaction. It has the windows and the rows that `read` needs."""
        if self.problem:
            raise _unavailable()
        if len(self._reads) >= MAX_WAITING_READS:
            raise Overloaded()
        future: asyncio.Future[Transaction] = self._loop.create_future()
        self._reads.append((read, future))
        self._has_work.set()
        return future

    async def run(self) -> None:
        """Commit until cancelled."""
        failures = 0
        try:
            while True:
                try:
                    await self._commit_next()
                except DatabaseError as problem:
                    self._reject_all(str(problem))
                    self.on_failure(self.problem)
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
        self._batch = batch
        self._has_work.set()

    async def _commit_next(self) -> None:
        batch, self._batch = self._batch or Batch([]), None
        reads = list(islice(self._reads, self.limits.batch_commands))
        work = Work(
            [pending.command for pending in batch.pending],
            [read for read, future in reads if not future.done()],
            self._settings.site,
            self._settings.services,
        )
        started = self._loop.time()
        try:
            transaction = await self._writer.commit(work)
        except BaseException as problem:
            unsent = isinstance(problem, DatabaseError) and not isinstance(problem, CommitInDoubt)
            self._fail(batch, _unavailable if unsent else CommitUnconfirmed)
            raise
        self.problem = ""
        if batch.pending:
            self.on_batch(len(batch.pending))
            self._complete(batch, transaction.answers)
            self._pump_soon()
        for _, future in reads:
            self._reads.popleft()
            if not future.done():
                future.set_result(transaction)
        self.on_commit(transaction, self._loop.time() - started)

    def _reject_all(self, problem: str) -> None:
        self.problem = problem
        for batch in (self._batch or Batch([]), Batch(list(self._waiting))):
            self._fail(batch, _unavailable)
        for _, future in self._reads:
            if not future.done():
                future.set_exception(_unavailable())
        self._waiting.clear()
        self._reads.clear()
        self._batch, self._under_way = None, 0
