"""Runs the real store's write ordering, recovery and validation on a simulated disk."""

from __future__ import annotations

import asyncio
import errno
import random
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from loadtest.verification.simulator.hosts.disk import SimDisk, SimSnapshot, SnapshotContents
from loadtest.verification.simulator.loop import VirtualLoop
from loadtest.verification.simulator.plan import DiskProfile
from node.ledger.tables import LedgerStorage, MemoryStorage
from node.replication.interface import Write
from node.replication.log import Entry
from node.replication.messages import Offer
from node.storage import (
    FULL,
    Listener,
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
from node.storage.errors import StoreDamaged
from node.storage.requests import InstallFile, Request, Stop, fail_pending_reads
from node.storage.rounds import WriteScheduler
from node.storage.snapshot import FrozenLedger
from node.storage.space import Space

_WAKE_S: Final = 0.0001
"""Maximum wake-up latency of the writer thread."""
_STUCK_S: Final = 0.01
"""How often to check whether a hung sync has returned."""
_EARLY: Final = 0.1
"""The probability that the writer takes only part of its queue."""
_FLUSH_ROWS: Final = (4, 16, 64, 256)
_PRUNE_ENTRIES: Final = (1, 4, 16, 64)
"""Chosen per incarnation. Far below production values, because a run has few payments."""

_ASIDE_S: Final = (0.001, 0.05)
"""Min and max duration of a snapshot copy or an audit."""

_SCAN_S: Final = (0.1, 3.0)
"""Min and max time until the background scan reaches damaged data."""


class SimStore(Storage):
    """A node's storage layer on a simulated disk, using the real write ordering.

    Each write step becomes durable after a delay, unless the process crashes first.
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
        self._profile = profile
        rounds = WriteScheduler(
            disk,
            recovered.end,
            recovered.stamp_ms,
            lambda: not self._queue,
            flush_rows=rng.choice(_FLUSH_ROWS),
            prune_entries=rng.choice(_PRUNE_ENTRIES),
        )
        rounds.changing = nullcontext()  # single-threaded, so no lock
        super().__init__(disk.name, file, rounds)
        self._queue: deque[Request] = deque()
        self._steps: Iterator[partial[None]] = iter(())
        self._next: asyncio.TimerHandle | None = None
        self._started = False

    def start(self, listener: Listener) -> None:
        """Start the writer and the background scan, reporting completed writes to `listener`."""
        self._rounds.listener = listener
        self._started = True
        self._wake_writer()
        self.schedule_scan()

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

    # -- the writer thread -----------------------------------------------------------------------

    def _enqueue(self, request: Request) -> None:
        """Queue a request for the simulated writer thread."""
        if self._closed or self._failure:
            return
        if isinstance(request, (Write, InstallFile)):
            write = request if isinstance(request, Write) else request.install
            self.disk.last_requested = write.number
        self._queue.append(request)
        if self._started and self._next is None:
            self._wake_writer()

    def _wake_writer(self) -> None:
        """Schedule the simulated writer thread's next turn after a short random delay."""
        self._next = self._loop.call_later(self._rng.random() * _WAKE_S, self._writer_tick)

    def _writer_tick(self) -> None:
        """Advance the simulated writer thread, and schedule its next turn."""
        seconds = _STUCK_S if self.disk.is_stuck else self._advance_writer()
        self._next = None if seconds is None else self._loop.call_later(seconds, self._writer_tick)

    def _advance_writer(self) -> float | None:
        """Finish the disk's fsync and start the next; return its duration, or None if idle."""
        try:
            if self.disk.is_syncing:
                self.disk.finish_sync()
            step = next(self._steps, None)
            while step is None:
                if self._rounds.stopped or not (self._queue or self._rounds.prunable):
                    self.disk.landed = self.disk.vouched = self.disk.last_requested
                    return None
                self._steps = self._rounds.work(self._dequeue_requests())
                step = next(self._steps, None)
        except Exception as problem:
            self._fail(problem)
            return None
        seconds = self.disk.begin_sync(step, self._profile)
        if step.func == self.disk.install:
            seconds += self._rng.uniform(0.0, self._profile.install_ms) / 1000
        return seconds

    def _dequeue_requests(self) -> list[Request]:
        """Pop and return all queued disk requests, or occasionally only the oldest few."""
        count = len(self._queue)
        if count > 1 and self._rng.random() < _EARLY:
            count = self._rng.randrange(1, count)
        return [self._queue.popleft() for _ in range(count)]

    def _drain_queue(self) -> None:
        """Complete all queued requests without advancing time."""
        if self._next is not None:
            self._next.cancel()
            self._next = None
        while self._advance_writer() is not None:
            pass

    def _fail(self, problem: Exception) -> None:
        """Mark the store as failed, fail its pending requests and notify the listener."""
        self._failure_cause = errors.cause_of_write_failure(problem, self._file)
        self._failure = errors.describe_for_operator(problem, self._file)
        self._fail_pending_requests()
        self._rounds.listener.failed(self._failure, self._failure_cause)

    def _fail_pending_requests(self) -> None:
        """Fail the queued and in-progress store requests, because the store has stopped."""
        fail_pending_reads([*self._rounds.abandon(), *self._queue], self._stopped_error())
        self._queue.clear()

    def close(self) -> None:
        """Finish the queued writes and close the store, without advancing time."""
        if not self._closed:
            if not self._failure:  # a failed writer has already stopped
                self._enqueue(Stop())
                self._drain_queue()
            self._closed = True
            self._fail_pending_requests()

    # -- snapshots -------------------------------------------------------------------------------

    def _start_snapshot(self) -> Future[SnapshotFile]:
        """Start creating a snapshot of the current ledger."""
        return self._read_at(0, self.copy_contents, self._build_snapshot)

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
        return MemoryStorage(self._rounds.rows)

    def copy_contents(self) -> FrozenLedger:
        """Return a copy of the current log and ledger, even if the store has failed."""
        applied = self._rounds.applied
        log = self.disk.entries[:applied]
        for entry in self._rounds.plan.entries:
            if entry.index <= applied:
                log[entry.index - 1 : entry.index] = [entry]  # applied just before it is written
        meta = msgspec.structs.replace(self.disk.meta, applied_index=applied)
        last = log[-1] if log else self.disk.entry_at(0)
        entries = log[meta.prune_index :]
        return FrozenLedger(meta, last, self.copy_rows(), lambda: iter(entries), lambda: None)

    @contextmanager
    def _open_rows(self) -> Iterator[LedgerStorage]:
        """Yield the ledger's rows for reading; a read error fails the store."""
        self._check_open()
        with self.halt_on_read_error():
            yield self._rounds.rows

    def _freeze(self) -> FrozenLedger:
        """Return a point-in-time copy of the log and ledger that later writes do not change."""
        return self.copy_contents()

    def _run_in_background(self, work: Callable[[], None]) -> None:
        """Run `work` after a random delay, as a background thread would."""
        self._loop.call_later(self._rng.uniform(*_ASIDE_S), work)
