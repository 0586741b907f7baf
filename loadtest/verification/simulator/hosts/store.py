"""Runs the real store's write ordering, recovery and validation on a simulated disk."""

import errno
import random
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from loadtest.verification.simulator.hosts.disk import SimDisk, SimSnapshot, SnapshotContents
from loadtest.verification.simulator.hosts.disk_thread import DiskThread
from loadtest.verification.simulator.loop import VirtualLoop
from loadtest.verification.simulator.plan import DiskProfile
from node.ledger.tables import LedgerStorage, MemoryStorage
from node.replication.interface import Write
from node.replication.log import Entry
from node.replication.messages import Offer
from node.storage import (
    FULL,
    Listener,
    Receipts,
    SnapshotDamaged,
    SnapshotFailed,
    SnapshotFile,
    Storage,
    StoreFailed,
    StoreFull,
    errors,
    log_table,
    recovery,
    snapshot,
)
from node.storage.confirmations import Confirmations
from node.storage.disk import Step
from node.storage.errors import StoreDamaged
from node.storage.ledger_tables import PendingRows
from node.storage.requests import InstallFile, Request, Stop, fail_pending_reads
from node.storage.rounds import WriteScheduler
from node.storage.snapshot import FrozenLedger
from node.storage.space import Space

_EARLY: Final = 0.1
"""The probability that the writer takes only part of its queue."""
_FLUSH_ROWS: Final = (4, 16, 64, 256)
_PRUNE_ENTRIES: Final = (1, 4, 16, 64)
"""Chosen per incarnation. Far below production values, because a run has few payments."""

_ASIDE_S: Final = (0.001, 0.05)
"""Min and max duration of a snapshot copy or an audit."""

_SCAN_S: Final = (0.1, 3.0)
"""Min and max time until the background scan reaches damaged data."""


class _SimConfirmations(Confirmations):
    """Confirms commits on a simulated thread, whose syncs overlap those of the writer."""

    thread: DiskThread

    def wait(self) -> None:
        """Do nothing: the simulated writer lets time pass after each such step."""

    def _wake(self) -> None:
        self.thread.wake()


class SimStore(Storage):
    """A node's storage layer on a simulated disk, using the real write ordering.

    Each write step becomes durable after a delay, unless the process crashes first. Entries are
    applied by the real code too, in no virtual time.
    """

    def __init__(
        self,
        disk: SimDisk,
        loop: VirtualLoop,
        rng: random.Random,
        profile: DiskProfile,
        entries_in_memory: int,
    ) -> None:
        """Verify the disk and update its high-water record.

        Raises `StoreFull` if the disk is full and `StoreRefused` if it is unusable.
        """
        file = Path(disk.disk_id)
        with errors.as_store_refused(file, "cannot be read"):
            self.recovered = recovered = recovery.check_log(disk, entries_in_memory)
        if disk.is_full:
            raise StoreFull(file, f"cannot be written: {FULL}: free disk space; the data is intact")
        for part, contents in list(disk.parts.items()):
            if contents.meta.applied_index <= recovered.meta.applied_index:
                del disk.parts[part]
        disk.set_high_water(recovered.meta.promised, recovered.end.index, recovered.end.hash)
        self.disk = disk
        self._loop = loop
        self._rng = rng
        self._confirmations = _SimConfirmations(disk)
        flush_rows = rng.choice(_FLUSH_ROWS)
        rounds = WriteScheduler(
            disk,
            recovered.end,
            recovered.stamp_ms,
            lambda: not self._queue,
            self._confirmations,
            flush_rows=flush_rows,
            idle_flush_rows=rng.randint(flush_rows // 4, flush_rows),
            prune_entries=rng.choice(_PRUNE_ENTRIES),
        )
        rounds.ledger.changing = nullcontext()  # single-threaded, so no lock
        super().__init__(disk.name, file, rounds)
        self._queue: deque[Request] = deque()
        self._applied_entries: dict[int, Entry] = {}  # the disk may not have them yet
        start_thread = partial(DiskThread, disk, loop, rng, profile, on_error=self._fail)
        self._writer = start_thread(self._write)
        self._confirmations.thread = start_thread(self._confirm)
        self._started = False

    def start(self, listener: Listener) -> None:
        """Start the writer and the background scan, reporting completed writes to `listener`."""
        self._confirmations.listener = listener
        self._started = True
        self._writer.wake()
        self.schedule_scan()

    def apply(self, entries: Sequence[Entry]) -> Receipts:
        """Apply committed entries, and keep them for `copy_contents`."""
        self._applied_entries.update((entry.index, entry) for entry in entries)
        return super().apply(entries)

    @property
    def space(self) -> Space:
        """The log's size and the room left for it; not measured on a disk without a capacity."""
        disk = self.disk
        if disk.log_capacity_bytes is None:
            return Space()
        log_bytes = sum(len(entry.payload) for entry in disk.entries[disk.meta.prune_index :])
        return Space(0, log_bytes, max(0, disk.log_capacity_bytes - log_bytes))

    def schedule_scan(self) -> None:
        """Schedule a background integrity scan if the simulated disk is damaged."""
        if self.disk.is_damaged:
            self._loop.call_later(self._rng.uniform(*_SCAN_S), self._scan)

    def _scan(self) -> None:
        """Verify the ledger's pages and the log's hash chain; damage fails the store."""
        with suppress(StoreFailed), self.halt_on_read_error():
            self.disk.rows.verify()
            for _ in log_table.verify_chain(self.disk.log_after(0), self.disk.meta.base):
                pass

    # -- the threads that write ------------------------------------------------------------------

    def _enqueue(self, request: Request) -> None:
        """Queue a request for the simulated writer thread."""
        if self._closed or self._failure:
            return
        if isinstance(request, (Write, InstallFile)):
            write = request if isinstance(request, Write) else request.install
            self.disk.last_requested = write.number
        self._queue.append(request)
        if self._started:
            self._writer.wake()

    def _write(self) -> Iterator[Step | None]:
        """Yield the writer's steps until it has nothing to do, and None while it must wait."""
        while not self._rounds.stopped and (self._queue or self._rounds.has_background_work):
            for step in self._rounds.work(self._dequeue_requests()):
                yield None if step.func == self._confirmations.wait else step
        self.disk.landed = self.disk.last_requested  # also the writes that changed nothing

    def _confirm(self) -> Iterator[Step]:
        """Yield the syncs of the high-water record, and note which writes each one covers."""
        for step in self._confirmations.work():
            landed = self.disk.landed
            yield step
            self.disk.vouched = landed
        self.disk.vouched = self.disk.landed

    def _dequeue_requests(self) -> list[Request]:
        """Pop and return all queued disk requests, or occasionally only the oldest few."""
        count = len(self._queue)
        if count > 1 and self._rng.random() < _EARLY:
            count = self._rng.randrange(1, count)
        return [self._queue.popleft() for _ in range(count)]

    def _fail(self, problem: Exception) -> None:
        """Mark the store as failed, fail its pending requests and notify the listener."""
        self._failure_cause = errors.cause_of_write_failure(problem, self._file)
        self._failure = errors.describe_for_operator(problem, self._file)
        self._writer.stop()
        self._confirmations.thread.stop()
        self._fail_pending_requests()
        self._confirmations.listener.failed(self._failure, self._failure_cause)

    def _fail_pending_requests(self) -> None:
        """Fail the queued and in-progress store requests, because the store has stopped."""
        fail_pending_reads([*self._rounds.abandon(), *self._queue], self._stopped_error())
        self._queue.clear()

    def close(self) -> None:
        """Finish the queued writes and close the store, without advancing time."""
        if not self._closed:
            if not self._failure:  # a failed writer has already stopped
                self._enqueue(Stop())
                while not (self._rounds.stopped or self._failure):
                    self._writer.advance()
                    self._confirmations.thread.advance()
            self._closed = True
            self._fail_pending_requests()

    # -- snapshots -------------------------------------------------------------------------------

    def _start_snapshot(self) -> Future[SnapshotFile]:
        """Start creating a snapshot of the current ledger."""
        return self._read_at(0, self._freeze, self._build_snapshot)

    def _build_snapshot(self, frozen: FrozenLedger) -> SnapshotFile:
        """Return an in-memory snapshot of a ledger copy; `SnapshotFailed` if the disk is full."""
        self._check_open()
        self.disk.rows.verify()
        if self.disk.is_full:
            raise SnapshotFailed(f"cannot create a snapshot: {FULL}")
        last = frozen.last
        log = tuple(self.disk.entries[: last.index])
        rows = MemoryStorage(frozen.rows)
        meta = frozen.snapshot_meta(self.disk.stamp_at(last.index))
        return SimSnapshot(
            last.index,
            last.epoch,
            last.hash,
            self._file / f"{last.index}-{last.hash.hex()}.snapshot",
            sum(len(entry.payload) for entry in log),
            contents=SnapshotContents(meta, rows, log),
        )

    def snapshot_part(self, index: int, chain: bytes) -> Path:
        """Return the `.part` path to download a snapshot to, and delete any other such file."""
        mine = Path(f"{self.disk.disk_id}/{index}-{chain.hex()}.part")
        for part in list(self.disk.parts):
            if part != mine:
                del self.disk.parts[part]
        return mine

    def keep_part(self, part: Path, file: SnapshotFile) -> None:
        """Save a downloaded snapshot on the simulated disk, under the path `part`."""
        assert isinstance(file, SimSnapshot), "made on a simulated disk"
        self.disk.parts[part] = file.contents

    def check_snapshot(self, path: Path, offer: Offer) -> None:
        """Raise `SnapshotDamaged` if a downloaded snapshot is missing or not the one announced."""
        contents = self.disk.parts.get(path)
        if contents is None:
            raise SnapshotDamaged(f"{path}: cannot be read: no such file")
        try:
            snapshot.check_offer(contents.meta, offer, self._bound)
        except StoreDamaged as problem:
            raise SnapshotDamaged(f"{path}: {problem}") from problem
        if self.disk.is_full:
            raise OSError(errno.ENOSPC, f"{FULL}: to install a snapshot")

    # -- reading ---------------------------------------------------------------------------------

    def read_log(self, first: int, max_bytes: int) -> tuple[Entry, ...]:
        """Return verified log entries from index `first`, up to `max_bytes`."""
        self._check_open()
        with self.halt_on_read_error():
            self.disk.check_readable()
            if not self.disk.meta.prune_index < first <= self.disk.last_index:
                return ()
            before = self.disk.entry_at(first - 1)
            return log_table.first_verified(self.disk.log_after(first - 1), before, max_bytes)

    def copy_rows(self) -> MemoryStorage:
        """Return a copy of the current ledger rows, even if the store has failed."""
        return MemoryStorage(PendingRows(self.disk.rows, self._ledger.changes))

    def copy_contents(self) -> FrozenLedger:
        """Return a copy of the current log and ledger, even if the store has failed."""
        return self._copy_at(self._ledger.applied, self.copy_rows())

    def _copy_at(self, applied: int, rows: MemoryStorage) -> FrozenLedger:
        """Return `rows` as a ledger, with the log up to the index `applied`."""
        meta = msgspec.structs.replace(self.disk.meta, applied_index=applied)
        # The checks must see the disk's own entries, wherever it has the committed ones.
        written = min(applied, max(self._rounds.applied_in_log, self.disk.meta.applied_index))
        entries = self.disk.entries[meta.prune_index : written]
        entries += [self._applied_entries[index] for index in range(written + 1, applied + 1)]
        last = entries[-1] if entries else self.disk.entry_at(applied)
        return FrozenLedger(meta, last, rows, lambda: iter(entries), lambda: None)

    @contextmanager
    def _open_rows(self) -> Iterator[LedgerStorage]:
        """Yield the ledger's rows for reading; a read error fails the store."""
        self._check_open()
        with self.halt_on_read_error():
            yield PendingRows(self.disk.rows, self._ledger.changes)

    def _freeze(self) -> FrozenLedger:
        """Return a point-in-time copy of the log and the ledger on disk."""
        return self._copy_at(self.disk.meta.applied_index, MemoryStorage(self.disk.rows))

    def _run_in_background(self, work: Callable[[], None]) -> None:
        """Run `work` after a random delay, as a background thread would."""
        self._loop.call_later(self._rng.uniform(*_ASIDE_S), work)
