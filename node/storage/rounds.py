"""The order in which the store writes and syncs its requests.

`WriteScheduler.work` yields each step that ends in an fsync. The writer thread runs it immediately,
while the simulator may first delay or crash. Both therefore use the same ordering code.

Requests are served in order, and an entry's write is requested before the entry is applied. A flush
follows the commit of all that was taken from the queue, so the ledger on disk is never ahead of the
log on disk, however far the ledger in memory is.
"""

import zlib
from collections import deque
from collections.abc import Callable, Generator, Iterable
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from node.replication.interface import Install, Write
from node.replication.log import Entry
from node.storage.confirmations import Confirmations
from node.storage.disk import Disk, Step
from node.storage.errors import IndexPassed, InvalidWrite, SnapshotFailed, StoreFailed
from node.storage.ledger_tables import Changes
from node.storage.live_ledger import LiveLedger
from node.storage.requests import (
    AppliedEntry,
    Bind,
    Fail,
    InstallFile,
    Prune,
    ReadAt,
    Request,
    Stop,
    refuse_read,
    start_read,
)
from node.storage.transaction_plan import TransactionPlan
from node.storage.unflushed_rows import UnflushedRows, merge
from node.storage.views import OpenViews, ViewKind

BYTES_MAX: Final = 4 * 1024 * 1024
"""A transaction takes no more work once its entries hold this many bytes."""

FLUSH_ROWS: Final = 2048
"""Ledger rows changed in memory before they are written, or held as one generation for a view."""

IDLE_FLUSH_ROWS: Final = range(384, 768)
"""An idle writer flushes sooner, because the next request waits for the flush and its checkpoint.
Much smaller flushes would mostly rewrite the same totals and index pages."""

PRUNE_ENTRIES: Final = 128
"""Entries dropped in one transaction: with full batches, a few megabytes of log."""

MAX_DEFERRAL_FACTOR: Final = 4
"""Flushing and pruning wait for idle time until their backlog reaches this multiple."""

HELD_ROWS_MAX: Final = 1_000_000
"""By default, the open views are cancelled when they keep this many changed rows in memory."""


def choose_idle_flush_rows(disk_id: str) -> int:
    """Return the number of changed rows at which this disk's writer flushes, if it is idle.

    All replicas change the same rows. With one threshold they would flush at the same moment, and
    no quorum would be left to acknowledge entries.
    """
    return IDLE_FLUSH_ROWS[zlib.crc32(disk_id.encode()) % len(IDLE_FLUSH_ROWS)]


class WriteScheduler:
    """Groups the store's requests into transactions and orders their fsyncs.

    `ledger` is where entries are applied. `applied`, `stamp_ms` and `rows` follow it in the order
    of the queue, and `plan` is the current or last transaction.
    """

    def __init__(
        self,
        disk: Disk,
        end: Entry,
        stamp_ms: int,
        is_idle: Callable[[], bool],
        confirmations: Confirmations,
        *,
        flush_rows: int = FLUSH_ROWS,
        idle_flush_rows: int = FLUSH_ROWS,
        prune_entries: int = PRUNE_ENTRIES,
        held_rows_max: int = HELD_ROWS_MAX,
        views: OpenViews | None = None,
        before_view: Callable[[], None] = lambda: None,
    ) -> None:
        """Set up the scheduler for a disk whose log ends with the entry `end`.

        `is_idle` is true if no request waits. `idle_flush_rows` can lower `flush_rows` for then.
        """
        self.disk = disk
        self.confirmations = confirmations
        self.ledger = LiveLedger(disk.meta.applied_index, stamp_ms)
        self.rows = UnflushedRows()
        self.applied = disk.meta.applied_index
        self.applied_in_log = self.applied
        """Up to here the log on disk is committed. `applied` is ahead of it during a transaction,
        and the log may still hold entries there that are about to be truncated."""
        self.stamp_ms = stamp_ms
        self.plan = TransactionPlan(disk.meta, end, self.applied)
        self.stopped = False
        self.views = OpenViews() if views is None else views
        self.before_view = before_view
        """Called between a flush and the view that waited for it."""
        self._held_rows_max = held_rows_max
        self._is_idle = is_idle
        self._flush_rows = flush_rows
        self._idle_flush_rows = min(idle_flush_rows, flush_rows)
        self._prune_entries = prune_entries
        self._backlog: deque[Request] = deque()
        self._reads: list[ReadAt] = []
        self._sealed_reads: deque[tuple[int, ReadAt]] = deque()  # each awaits the flush of an index
        self._brief_reads: deque[ReadAt] = deque()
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

    @property
    def prunable(self) -> int:
        """Return how many old log entries can be deleted now.

        Only entries whose ledger changes are on disk count.
        """
        meta = self.disk.meta
        return max(0, min(self._unneeded, meta.applied_index) - meta.prune_index)

    @property
    def has_background_work(self) -> bool:
        """Whether `work` would prune, or flush a generation, even without a request."""
        return bool(self.prunable or (self.rows.sealed and not self.views.is_wal_pinned))

    @property
    def is_flush_due(self) -> bool:
        """Whether enough rows have changed for a flush, and no view keeps them in memory."""
        busy_flush_rows = self._flush_rows * MAX_DEFERRAL_FACTOR
        threshold = self._idle_flush_rows if self._is_idle() else busy_flush_rows
        return not self._is_holding_rows and self._open_size >= threshold

    @property
    def is_catching_up(self) -> bool:
        """Whether the views have closed, and many of the rows that they held are unflushed."""
        return not self.views and self.rows.sealed_rows >= self._flush_rows * MAX_DEFERRAL_FACTOR

    def held_changes(self) -> list[Changes]:
        """Return the unflushed changes, oldest first, in a form that later entries do not alter."""
        return [*(each.changes for each in self.rows.sealed), self.rows.copy_open()]

    def abandon(self) -> list[Request]:
        """Remove and return all unfinished storage requests, including waiting reads."""
        left: list[Request] = [*(read for _, read in self._sealed_reads), *self._brief_reads]
        left += [*self._reads, *self._backlog]
        self._sealed_reads.clear()
        self._brief_reads.clear()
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
                case AppliedEntry():
                    plan.add_applied(request)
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
            case Fail(reason, cause):
                raise StoreFailed(reason, cause)
            case Stop():
                yield from self._flush()
                yield from self.confirmations.drain()
                self.stopped = True
        yield from self._serve_due_reads()

    def _has_due_read(self, plan: TransactionPlan) -> bool:
        """Whether a waiting read can run at the applied index that is planned so far."""
        return any(read.index <= plan.applied for read in self._reads)

    def _perform(self, plan: TransactionPlan) -> Generator[Step]:
        """Take over the changes of a transaction's applied entries, and commit its writes."""
        for entry in plan.applied_entries:
            self.rows.add(entry.changes)
            self.applied, self.stamp_ms = entry.index, entry.stamp_ms
        has_changes = bool(plan.rows) or plan.cut is not None or plan.meta is not self.disk.meta
        if plan.cut is not None:
            yield from self._lower_high_water(plan.cut)
        if has_changes:
            yield partial(self.disk.commit, plan)
        self.applied_in_log = plan.applied
        if has_changes or plan.number is not None:
            self.confirmations.add(plan.meta.promised, plan.end, plan.number)

    def _lower_high_water(self, kept: Entry) -> Generator[Step]:
        """Make the high-water record name no entry after `kept`, before those are deleted.

        The record goes down before such a transaction and up after it. A crash in between leaves it
        too low, and never too high (D5).
        """
        # An earlier transaction's record could otherwise reach the disk after this one.
        yield from self.confirmations.drain()
        mark = self.disk.mark
        if kept.index < mark.index:
            yield partial(self.disk.set_high_water, mark.promised, kept.index, kept.hash)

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
        self.views.cancel("the ledger was replaced by a snapshot")
        yield from self._flush()
        self._reads[:0] = [read for _, read in self._sealed_reads]
        self._sealed_reads.clear()
        yield from self.confirmations.drain()
        if disk.mark.index >= offer.index:
            # Down to what holds before and after.
            yield from self._lower_high_water(disk.entry_at(self.applied))
        with self.ledger.changing:
            yield partial(disk.install, install, file)
            self.applied, self.stamp_ms = offer.index, disk.meta.prune_stamp_ms
            self.ledger.reset(self.applied, self.stamp_ms)
        self.plan.end = disk.meta.base
        self.confirmations.add(install.promised, offer.entry, install.number)

    def _serve_due_reads(self) -> Generator[Step]:
        """Start each waiting read whose log index has been applied, after flushing the ledger.

        While rows are held for a view, the read waits for the flush of its generation instead.
        """
        due = [read for read in self._reads if read.index <= self.applied]
        if due and not self._is_holding_rows:
            yield from self._flush()
            self.before_view()
        for read in due:
            self._reads.remove(read)
            if 0 < read.index < self.applied:
                refuse_read(read, IndexPassed(read.index, self.applied))
            elif self.applied == self.disk.meta.applied_index:
                start_read(read)
            elif read.kind is not ViewKind.BRIEF:
                self._seal()
                self._sealed_reads.append((self.applied, read))
                self.views.cancel("another view is waiting", ViewKind.BACKGROUND)
            else:
                self._brief_reads.append(read)
        self._serve_brief_reads()

    def _serve_brief_reads(self) -> None:
        """Open the brief views, unless a series of them would delay the flush forever."""
        if not (self.views.are_all_brief and self._is_flush_overdue):
            while self._brief_reads:
                start_read(self._brief_reads.popleft())
        elif self.views:  # waiting could block the thread that must close them
            while self._brief_reads:
                busy = SnapshotFailed("the node is busy writing its ledger: try again")
                refuse_read(self._brief_reads.popleft(), busy)

    @property
    def _is_holding_rows(self) -> bool:
        """Whether changed rows must stay in memory, or be flushed one generation at a time."""
        return self.views.is_wal_pinned or bool(self.rows.sealed)

    @property
    def _is_flush_overdue(self) -> bool:
        """Whether another view waits for a flush, or more rows are held than a flush may defer."""
        limit = self._flush_rows * MAX_DEFERRAL_FACTOR
        return bool(self._sealed_reads) or self.rows.sealed_rows >= limit

    @property
    def _sealed_index(self) -> int:
        """The log index at which the open generation begins."""
        return self.rows.sealed[-1].applied if self.rows.sealed else self.disk.meta.applied_index

    @property
    def _open_size(self) -> int:
        """The number of rows or of log entries in the open generation, whichever is larger."""
        return max(self.rows.open_rows, self.applied - self._sealed_index)

    def _seal(self) -> None:
        """End the open generation at the applied index, unless it has no entries."""
        if self.applied != self._sealed_index:
            self.rows.seal(self.applied)

    def _flush(self) -> Generator[Step]:
        """Write all unflushed ledger rows to disk, if there are any."""
        if self.applied != self.disk.meta.applied_index:
            yield from self._write_rows(self.applied, merge(self.held_changes()))
            self.rows = UnflushedRows()

    def _write_rows(self, applied: int, changes: Changes) -> Generator[Step]:
        """Take the ledger on disk to index `applied`, and drop those rows from memory."""
        yield partial(self.disk.flush, applied, changes)
        with self.ledger.changing:
            self.ledger.forget(applied, changes)

    def _flush_oldest_generation(self) -> Generator[Step]:
        """Write the oldest sealed generation to disk, and start the reads that waited for it."""
        applied, changes = self.rows.sealed[0]
        yield from self._write_rows(applied, changes)
        self.rows.drop_oldest()
        while self._sealed_reads and self._sealed_reads[0][0] == applied:
            self.before_view()
            start_read(self._sealed_reads.popleft()[1])
        if self._sealed_reads:
            self.views.cancel("another view is waiting", ViewKind.BACKGROUND)
        self._serve_brief_reads()

    def _flush_and_prune(self) -> Generator[Step]:
        """Flush ledger rows and prune the log when the writer is idle or too far behind."""
        if self.is_flush_due:
            yield from self._flush()
        elif self._is_holding_rows:
            if self._open_size >= self._flush_rows:
                self._seal()
            if self.rows.sealed and not self.views.is_wal_pinned:
                yield from self._flush_oldest_generation()
            elif self.rows.sealed_rows >= self._held_rows_max:
                self.views.cancel(
                    f"cancelled, because {self._held_rows_max} ledger rows changed meanwhile: "
                    "try again when there is less traffic, or raise limits.held_rows"
                )
        count = self.prunable
        if count and (self._is_idle() or count >= self._prune_entries * MAX_DEFERRAL_FACTOR):
            to = self.disk.meta.prune_index + min(count, self._prune_entries)
            yield partial(self.disk.prune, to)
