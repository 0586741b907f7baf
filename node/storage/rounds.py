"""The order in which the store applies, writes, syncs and reports its requests.

`WriteScheduler.work` yields each step that ends in an fsync. The writer thread runs it immediately,
while the simulator may first delay or crash. Both therefore use the same ordering code.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator
from concurrent.futures import Future
from contextlib import AbstractContextManager
from functools import partial
from pathlib import Path
from typing import Any, Final, Protocol

import msgspec

from node.ledger.apply import apply_payload
from node.ledger.commands import Receipt
from node.ledger.tables import LedgerStorage
from node.replication.interface import Install, Write
from node.replication.log import Entry
from node.storage.errors import IndexPassed, InvalidWrite, StoreClosed, StoreFailed
from node.storage.hard_state import Mark
from node.storage.ledger_tables import Changes, PendingRows
from node.storage.schema import Meta

BYTES_MAX: Final = 4 * 1024 * 1024
"""A transaction takes no more work once its entries hold this many bytes."""

FLUSH_ROWS: Final = 2048
"""Ledger rows changed in memory before they are written."""

PRUNE_ENTRIES: Final = 128
"""Entries dropped in one transaction: with full batches, a few megabytes of log."""

MAX_DEFERRAL_FACTOR: Final = 4
"""Flushing and pruning wait for idle time until their backlog reaches this multiple."""

HELD_ROWS_MAX: Final = 16 * FLUSH_ROWS
"""With this many changed rows in memory, a flush no longer waits for `flush_holds`."""

Step = partial[None]


class Listener(Protocol):
    """Callbacks for the store's completed writes, applied entries and failure.

    They run on the writer thread, or inside an inline `Storage.apply`, and must return quickly
    without calling the store.
    """

    def persisted(self, number: int) -> None:
        """Receive the notice that all writes up to sequence `number` are synced to disk (D2, D5).

        The high-water record is durable too.

        Where it was an installation, the ledger is at the offer's index from now on.
        """
        ...

    def applied(self, index: int, receipts: list[tuple[int, tuple[Receipt, ...]]]) -> None:
        """Report that the ledger has reached `index`, with the receipts of each new entry.

        Before any fsync here: the entries are on a write quorum already. Reads on this store see
        their effect from now on.
        """
        ...

    def failed(self, reason: str) -> None:
        """Report that the store has halted after an error. This is the last callback.

        The reason begins with `node.storage.FULL` for a full disk, and `DAMAGED` for corrupt data.
        """
        ...


class Disk(Protocol):
    """The durable operations of SQLite or a simulated disk. Each is synced when it returns."""

    commits: int
    """Transactions since the start."""
    commit_seconds: float
    """The time that syncing took, of the high-water record too."""

    @property
    def meta(self) -> Meta:
        """Return the stored disk and cluster ids, epoch, and applied and pruned log indexes."""
        ...

    @property
    def mark(self) -> Mark:
        """Return the epoch and log end last saved in the separate file that detects lost writes."""
        ...

    @property
    def rows(self) -> LedgerStorage:
        """The ledger's tables on disk, as of the log index `meta.applied_index`."""
        ...

    @property
    def last_index(self) -> int:
        """The index of the last log entry."""
        ...

    def entry_at(self, index: int) -> Entry:
        """Return the log entry at `index`. The entry at the prune point has no payload."""
        ...

    def log_after(self, index: int) -> Iterator[Entry]:
        """The entries that follow `index`, ascending."""
        ...

    def set_high_water(self, promised: int, index: int, chain: bytes) -> None:
        """Save the epoch and log end in a separate file, to detect lost writes at startup."""
        ...

    def commit(self, plan: TransactionPlan) -> None:
        """Atomically truncates the log, appends to it and replaces the meta row."""
        ...

    def flush(self, applied: int, changes: Changes) -> None:
        """Write the ledger's changed rows and the matching applied index."""
        ...

    def prune(self, to: int) -> None:
        """Delete the log up to and including entry `to`."""
        ...

    def install(self, install: Install, file: Path) -> None:
        """Atomically replace the ledger and the log on disk with the contents of a snapshot file.

        See rule M4 in docs/protocol.md.
        """
        ...


class Apply(msgspec.Struct, frozen=True):
    """Store request: apply the next committed entries to the ledger."""

    entries: tuple[Entry, ...]


class Bind(msgspec.Struct, frozen=True):
    """Store request: persist the id of the cluster that this disk belongs to."""

    cluster_id: str


class Prune(msgspec.Struct, frozen=True):
    """Store request: delete the log up to `index` when idle."""

    index: int


class InstallFile(msgspec.Struct, frozen=True):
    """Store request: install the snapshot in `file`."""

    install: Install
    file: Path


class ReadAt(msgspec.Struct, frozen=True):
    """Store request: call `read` while the ledger on disk is at exactly `index` (0 for now).

    `read` must eventually resolve `done`, and must not raise.
    """

    index: int
    read: Callable[[], None]
    done: Future[Any]


class Fail(msgspec.Struct, frozen=True):
    """Store request: stop with an error because a reader found corruption."""

    reason: str


class Stop(msgspec.Struct, frozen=True):
    """Store request: finish the earlier requests, then shut down."""


Request = Write | Apply | Bind | Prune | InstallFile | ReadAt | Fail | Stop


def fail_pending_reads(requests: Iterable[Request], problem: StoreFailed | StoreClosed) -> None:
    """Fails the futures of the reads among `requests`."""
    for request in requests:
        if isinstance(request, ReadAt) and request.done.set_running_or_notify_cancel():
            request.done.set_exception(problem)


class TransactionPlan(msgspec.Struct):
    """Queued writes merged into one storage transaction.

    It truncates the log after `cut`, appends `rows` and replaces `meta`. `end` is the resulting
    last entry, and `number` the last write included. `entries` are applied first, up to `applied`.
    """

    meta: Meta
    end: Entry
    applied: int
    cut: Entry | None = None
    rows: list[Entry] = msgspec.field(default_factory=list)
    entries: list[Entry] = msgspec.field(default_factory=list)
    number: int | None = None
    size: int = 0

    def add_write(self, write: Write, entry_at: Callable[[int], Entry]) -> None:
        """Merge a log write into this transaction.

        Raises `InvalidWrite` if it lowers the promise, drops applied entries or leaves a gap.
        """
        if write.promised < self.meta.promised:
            raise InvalidWrite(
                f"promise {write.promised} is below {self.meta.promised}, the one on disk"
            )
        if write.truncate_after is not None and write.truncate_after < self.end.index:
            self._truncate_after(write.truncate_after, entry_at)
        for entry in write.entries:
            if entry.index != self.end.index + 1:
                raise InvalidWrite(
                    f"entry {entry.index} does not follow {self.end.index}, the last one"
                )
            self.rows.append(entry)
            self.size += len(entry.payload)
            self.end = entry
        revision = max(self.meta.configuration_revision, write.configuration_revision)
        if (write.promised, revision) != (self.meta.promised, self.meta.configuration_revision):
            self.meta = msgspec.structs.replace(
                self.meta, promised=write.promised, configuration_revision=revision
            )
        self.number = write.number

    def add_entry(self, entry: Entry) -> None:
        """Add the next entry to apply. Raises `InvalidWrite` if it is out of order or unlogged."""
        if entry.index != self.applied + 1:
            raise InvalidWrite(
                f"entry {entry.index} does not follow {self.applied}, the applied one"
            )
        if entry.index > self.end.index:
            raise InvalidWrite(
                f"entry {entry.index} is beyond {self.end.index}, the end of the log"
            )
        self.entries.append(entry)
        self.applied = entry.index
        self.size += len(entry.payload)

    def _truncate_after(self, after: int, entry_at: Callable[[int], Entry]) -> None:
        """Plan to drop the log entries after `after`. Raises `InvalidWrite` if one is applied."""
        if after < self.applied:
            raise InvalidWrite(f"dropping what follows {after}, but {self.applied} is applied")
        while self.rows and self.rows[-1].index > after:
            self.rows.pop()
        if self.rows:
            self.end = self.rows[-1]
        else:
            self.end = self.cut = entry_at(after)


class WriteScheduler:
    """Groups the store's requests into transactions and orders their fsyncs.

    `rows` is the ledger at `applied`, including unflushed changes, and `stamp_ms` its latest
    timestamp. Hold `changing` to read the three consistently. `plan` is the current or last
    transaction.
    """

    listener: Listener

    def __init__(
        self,
        disk: Disk,
        end: Entry,
        stamp_ms: int,
        is_idle: Callable[[], bool],
        *,
        flush_rows: int = FLUSH_ROWS,
        prune_entries: int = PRUNE_ENTRIES,
    ) -> None:
        """Set up the scheduler for a disk whose log ends with the entry `end`.

        `is_idle` is true if no request waits.
        `listener` must be set before the first write.
        """
        self.disk = disk
        self.rows = PendingRows(disk.rows)
        self.applied = disk.meta.applied_index
        self.applied_in_log = self.applied
        """Up to here the log on disk is committed. Entries are applied before they are written,
        so up to `applied` it may still hold ones that are about to be truncated."""
        self.stamp_ms = stamp_ms
        self.changing: AbstractContextManager[object] = threading.Lock()
        self.plan = TransactionPlan(disk.meta, end, self.applied)
        self.stopped = False
        self.flush_holds: set[object] = set()
        """Readers that are about to open the ledger on disk, and need it to stay at its index."""
        self._is_idle = is_idle
        self._flush_rows = flush_rows
        self._prune_entries = prune_entries
        self._backlog: deque[Request] = deque()
        self._reads: list[ReadAt] = []
        self._unneeded = 0

    def work(self, requests: Iterable[Request]) -> Generator[Step]:
        """Queue storage requests, and yield the disk operations for the caller to run for them.

        Any ledger flush or log pruning that is due follows.

        The requests are served in order.
        """
        self._backlog.extend(requests)
        while self._backlog and not self.stopped:
            yield from self._run_next_transaction()
        yield from self._flush_and_prune()

    def apply_only(self, entries: Iterable[Entry]) -> bool:
        """Apply committed entries to the in-memory ledger; return False if other work is queued.

        Nothing is synced. After False, nothing has been applied.
        """
        if self._backlog or self._reads or self.stopped:
            return False
        plan = self.plan = TransactionPlan(self.disk.meta, self.plan.end, self.applied)
        for entry in entries:
            plan.add_entry(entry)
        self._apply(plan)
        self.applied_in_log = plan.applied
        return True

    @property
    def prunable(self) -> int:
        """Return how many old log entries can be deleted now.

        Only entries whose ledger changes are on disk count.
        """
        meta = self.disk.meta
        return max(0, min(self._unneeded, meta.applied_index) - meta.prune_index)

    def abandon(self) -> list[Request]:
        """Remove and return all unfinished storage requests, including waiting reads."""
        left = [*self._reads, *self._backlog]
        self._reads.clear()
        self._backlog.clear()
        return left

    def _run_next_transaction(self) -> Generator[Step]:
        """Merge queued storage requests into one transaction, run it, then serve waiting reads."""
        plan = self.plan = TransactionPlan(self.disk.meta, self.plan.end, self.applied)
        alone: InstallFile | Fail | Stop | None = None
        while (
            self._backlog
            and alone is None
            and plan.size < BYTES_MAX
            and not self._has_due_read(plan)
        ):
            match request := self._backlog.popleft():
                case Write():
                    plan.add_write(request, self.disk.entry_at)
                case Apply(entries):
                    for count, entry in enumerate(entries, 1):
                        plan.add_entry(entry)
                        if self._has_due_read(plan) and count < len(entries):
                            self._backlog.appendleft(Apply(entries[count:]))
                            break
                case Bind(cluster_id):
                    plan.meta = msgspec.structs.replace(plan.meta, cluster_id=cluster_id)
                case Prune(index):
                    self._unneeded = max(self._unneeded, index)
                case ReadAt():
                    # Drop cancelled reads, whose index may never be reached.
                    waiting = [each for each in self._reads if not each.done.cancelled()]
                    self._reads = [*waiting, request]
                case InstallFile() | Fail() | Stop():
                    alone = request
        yield from self._perform(plan)
        match alone:
            case InstallFile(install, file):
                yield from self._install(install, file)
            case Fail(reason):
                raise StoreFailed(reason)
            case Stop():
                yield from self._flush()
                self.stopped = True
        yield from self._serve_due_reads()

    def _has_due_read(self, plan: TransactionPlan) -> bool:
        """Whether a waiting read can run once the entries planned so far have been applied."""
        return any(read.index <= plan.applied for read in self._reads)

    def _apply(self, plan: TransactionPlan) -> None:
        """Apply a plan's entries to the in-memory ledger, and report their receipts."""
        receipts = []
        for entry in plan.entries:
            with self.changing:
                answers = apply_payload(self.rows, entry.index, entry.payload)
                self.applied = entry.index
                for answer in answers:
                    self.stamp_ms = max(self.stamp_ms, answer.settled_at_ms)
            receipts.append((entry.index, answers))
        if receipts:
            self.listener.applied(plan.applied, receipts)

    def _perform(self, plan: TransactionPlan) -> Generator[Step]:
        """Apply a transaction's committed entries, then yield the disk operations that save it."""
        self._apply(plan)
        if plan.rows or plan.cut is not None or plan.meta is not self.disk.meta:
            # The high-water record goes down before a cut and up after the commit: a crash in
            # between leaves it too low, never too high (D5).
            mark = self.disk.mark
            if plan.cut is not None and plan.cut.index < mark.index:
                yield partial(
                    self.disk.set_high_water, mark.promised, plan.cut.index, plan.cut.hash
                )
            yield partial(self.disk.commit, plan)
            yield partial(
                self.disk.set_high_water, plan.meta.promised, plan.end.index, plan.end.hash
            )
        self.applied_in_log = plan.applied
        if plan.number is not None:
            self.listener.persisted(plan.number)

    def _install(self, install: Install, file: Path) -> Generator[Step]:
        """Yield the disk operations that replace the ledger and log with a downloaded snapshot.

        Raises `InvalidWrite` if it lowers the promised epoch or does not raise the applied index.
        """
        disk, offer = self.disk, install.offer
        if install.promised < disk.meta.promised:
            raise InvalidWrite(
                f"promise {install.promised} is below {disk.meta.promised}, the one here"
            )
        if offer.index <= self.applied:
            raise InvalidWrite(f"a snapshot at {offer.index}, but {self.applied} is applied")
        # Nothing of the old ledger may lie over the new one.
        yield from self._flush()
        if disk.mark.index >= offer.index:
            # Down to what holds before and after.
            applied = disk.entry_at(self.applied)
            yield partial(disk.set_high_water, disk.mark.promised, applied.index, applied.hash)
        with self.changing:
            yield partial(disk.install, install, file)
            # The newest entry's time is not in a snapshot: that of before stays true, if early.
            self.applied = offer.index
            self.rows = PendingRows(disk.rows)
        self.plan.end = disk.meta.base
        yield partial(disk.set_high_water, install.promised, offer.index, offer.hash)
        self.listener.persisted(install.number)

    def _serve_due_reads(self) -> Generator[Step]:
        """Start each waiting read whose log index has been applied, after flushing the ledger."""
        due = [read for read in self._reads if read.index <= self.applied]
        if due:
            yield from self._flush()
        for read in due:
            self._reads.remove(read)
            if not read.done.set_running_or_notify_cancel():
                continue
            if 0 < read.index < self.applied:
                read.done.set_exception(IndexPassed(read.index, self.applied))
            else:
                read.read()

    def _flush(self) -> Generator[Step]:
        """Write the unflushed ledger rows to disk, if there are any."""
        if self.applied != self.disk.meta.applied_index:
            yield partial(self.disk.flush, self.applied, self.rows.changes)
            self.rows = PendingRows(self.disk.rows)

    def _flush_and_prune(self) -> Generator[Step]:
        """Flush ledger rows and prune the log when the writer is idle or too far behind."""
        behind = max(self.rows.pending, self.applied - self.disk.meta.applied_index)
        is_due = behind >= self._flush_rows * (1 if self._is_idle() else MAX_DEFERRAL_FACTOR)
        if is_due and (not self.flush_holds or behind >= HELD_ROWS_MAX):
            yield from self._flush()
        count = self.prunable
        if count and (self._is_idle() or count >= self._prune_entries * MAX_DEFERRAL_FACTOR):
            to = self.disk.meta.prune_index + min(count, self._prune_entries)
            yield partial(self.disk.prune, to)
