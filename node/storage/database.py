"""A replica's SQLite database and high-water record, and a pool of read connections."""

import contextlib
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from pathlib import Path
from queue import SimpleQueue
from typing import Final

import apsw
import msgspec

from node.replication.interface import Install
from node.replication.log import Entry
from node.storage import log_table, pages, snapshot
from node.storage.errors import StoreDamaged, as_store_refused
from node.storage.faults import SYNC_DELAY, DiskFaults, FaultyVfs
from node.storage.free_pages import FreePages, can_punch_holes
from node.storage.hard_state import CLOSED, DOUBTED, HighWater, Mark
from node.storage.ledger_tables import Changes, Flushed, WriteRows, last_rowid
from node.storage.rounds import MAX_DEFERRAL_FACTOR
from node.storage.schema import APPLICATION_ID, check_header, connect, read_meta
from node.storage.snapshot_files import SnapshotFiles
from node.storage.transaction_plan import TransactionPlan
from node.storage.views import OpenViews
from node.storage.wal import WriteAheadLog, frame_counts
from node.storage.wal_drain import WalDrain

DATABASE: Final = "settlement.db"
HIGH_WATER: Final = "high-water"

_CACHE_KIB: Final = 16384
READERS: Final = 6
"""The size of the read connection pool."""
_CHECKPOINT_PAGES: Final = 2000
"""Pages in the write-ahead log before they are copied into the database."""
CHECKPOINT_RETRY_S: Final = 0.05
"""The pause before a checkpoint is repeated because a reader kept it from finishing."""


class Database:
    """The writer's access to a replica's SQLite database and high-water record.

    Implements `disk.Disk`. Other connections to `file` must use the same `vfs`.
    """

    def __init__(
        self, folder: Path, fault_file: Path | None = None, views: OpenViews | None = None
    ) -> None:
        """Open the database and its high-water file without changing them.

        Raises `StoreRefused`.
        """
        self.file = folder / DATABASE
        self.vfs: str | None = None
        self.commits = 0
        self._transaction_seconds = 0.0
        # Counted apart from the transactions, because another thread writes the record.
        self._records, self._record_seconds = 0, 0.0
        self.before_install: Callable[[], None] = lambda: None
        """Called before all rows become others."""
        self._pages = 0  # about as many as the write-ahead log holds
        self.has_unprotected_rows = False
        """Whether ledger pages are in the write-ahead log, where reads do not verify them."""
        self._last_ledger_frame = 0
        self._retry_at = 0.0
        self.views = OpenViews() if views is None else views
        self._drain: WalDrain | None = None
        self._drained_views = 0  # `views.opened` when the last drain began
        self.flushed: dict[object, Flushed] = {}
        """For each snapshot that is being made, what was flushed since its last view."""
        self.free_pages: FreePages | None = None
        """None if the file system has no holes, or no checksums protect the freelist."""
        self.snapshot_files = SnapshotFiles(folder)
        self.download_crcs: dict[Path, int] = {}
        """The CRC that the downloaded snapshot had when it was verified."""
        with as_store_refused(self.file, "cannot be read"):
            if not self.file.exists():
                raise StoreDamaged(
                    "the database is missing, although this replica has confirmed entries"
                )
            check_header(self.file, APPLICATION_ID)
        faults = DiskFaults(fault_file)
        with contextlib.ExitStack() as opened:
            self.high_water = HighWater(folder / HIGH_WATER, faults)
            opened.callback(self.high_water.close)
            self.has_checksums = bool(self.high_water.checksum_format)
            if fault_file is not None:
                vfs = FaultyVfs(faults)
                opened.callback(vfs.unregister)
                self.vfs = vfs.name
            elif not self.has_checksums:
                self.vfs = pages.PLAIN_VFS
            with as_store_refused(self.file, "SQLite cannot open it"):
                self.page_reader = pages.PageReader(self.file)
                opened.callback(self.page_reader.close)
                if self.has_checksums and can_punch_holes(folder):
                    self.free_pages = FreePages(self.file)
                    opened.callback(self.free_pages.close)
                self.connection = connect(self.file, self.vfs, _CACHE_KIB)
                opened.callback(self.connection.close)
                # For all connections: a container may have no other folder that can be written.
                self.connection.pragma("temp_store_directory", str(folder))
                # What a flush may have to undo: for a file there may be no descriptor left.
                self.connection.pragma("temp_store", "memory")
                self.meta = read_meta(self.connection)
                if self.has_checksums and not pages.has_checksums(self.connection):
                    raise StoreDamaged("page 1: the header reserves no space for checksums")
                self.wal = WriteAheadLog(self.connection)
                opened.callback(self.wal.close)
            self._opened = opened.pop_all()
        self.rows = WriteRows(self.connection, self.meta.tallies)

    @property
    def syncs(self) -> int:
        """The number of synced transactions and high-water records."""
        return self.commits + self._records

    @property
    def commit_seconds(self) -> float:
        """The time that those syncs took."""
        return self._transaction_seconds + self._record_seconds

    @property
    def mark(self) -> Mark:
        """Return the epoch and log end last saved in the separate file that detects lost writes."""
        return self.high_water.mark

    @property
    def last_index(self) -> int:
        """The index of the last log entry on disk."""
        return log_table.last_index(self.connection, self.meta)

    def entry_at(self, index: int) -> Entry:
        """Return the verified log entry at `index`."""
        return log_table.entry_at(self.connection, self.meta, index)

    def log_after(self, index: int) -> Iterator[Entry]:
        """Yield the log entries after `index` in ascending order."""
        return log_table.log_after(self.connection, index)

    def set_high_water(self, promised: int, index: int, chain: bytes) -> None:
        """Save the current epoch and log end in a separate file, to detect lost writes at startup.

        The time taken counts as commit time.
        """
        started = time.perf_counter()
        self.high_water.record_mark(promised, index, chain)
        self._record_seconds += time.perf_counter() - started
        self._records += 1

    def commit(self, plan: TransactionPlan) -> None:
        """Atomically truncate the log, append entries and replace the meta row."""
        page_count = 4 + len(plan.rows) + plan.size // 4096
        if len(plan.rows) == 1 and plan.cut is None and plan.meta is self.meta:
            # The common case: one statement is a transaction by itself.
            started = time.perf_counter()
            log_table.append(self.connection, plan.rows)
            self._record_commit(started, page_count)
            return
        with self._transaction(page_count):
            if plan.cut is not None:
                log_table.truncate_after(self.connection, plan.cut.index)
            log_table.append(self.connection, plan.rows)
            if plan.meta is not self.meta:
                self.connection.execute(*plan.meta.update()).fetchall()
        self.meta = plan.meta

    def flush(self, applied: int, changes: Changes) -> None:
        """Write the ledger's changed rows and the applied index in one transaction."""
        with self._transaction(4 + sum(map(len, changes.values())) // 4):
            deleted_rowids = self.rows.write(changes)
            last = last_rowid(self.connection) if self.rows.load_horizon() else 0
            meta = msgspec.structs.replace(
                self.meta, applied_index=applied, tallies=dict(self.rows.tallies), last_rowid=last
            )
            self.connection.execute(*meta.update()).fetchall()
        self.meta = meta
        self._note_ledger_frames()
        for flushed in self.flushed.copy().values():
            flushed.deleted_rowids += deleted_rowids
            for table, rows in changes.items():
                flushed.keys.setdefault(table, set()).update(rows)

    def prune(self, to: int) -> None:
        """Delete the log up to and including entry `to`."""
        with self._transaction(4 + (to - self.meta.prune_index) // 4):
            meta = log_table.prune(self.connection, self.meta, to)
            self.connection.execute(*meta.update()).fetchall()
        self.meta = meta

    def install(self, install: Install, file: Path) -> None:
        """Replace the ledger and the log with a snapshot, and delete its file.

        Raises `SnapshotDamaged`, and changes nothing, if the file is no longer as it was verified.
        """
        crc = self.download_crcs.pop(file, None)
        check_file = (lambda: None) if crc is None else partial(snapshot.check_unchanged, file, crc)
        self.before_install()
        self.rows.horizon_row = None  # readers will see the new rows before this thread continues
        started = time.perf_counter()
        self.connection.pragma("temp_store", "file")  # all keys are sorted, and need not fit
        if self.free_pages is not None:
            # Zeroing would put the whole old ledger into the write-ahead log. Holes erase it later.
            self.connection.pragma("secure_delete", "fast")
        self.meta = snapshot.replace(self.connection, install, file, self.meta, check_file)
        self.connection.pragma("temp_store", "memory")
        self.rows.forget(self.meta.tallies)
        self.rows.load_horizon()
        self._note_ledger_frames()
        self._record_commit(started, file.stat().st_size // 4096)
        self.snapshot_files.delete(file)

    def checkpoint(self, *, is_idle: bool) -> None:
        """Run a SQLite checkpoint if the write-ahead log is long or contains ledger changes.

        The backlog that a view leaves is copied by another thread.
        Raises `StoreDamaged` if a frame that was copied is damaged.
        """
        if self._drain is not None and self._drain.is_finished:
            self._finish_drain()
        if self.views.is_wal_pinned and not self.views and self._drain is None:
            self._unpin_wal()
        is_long = self._pages >= _CHECKPOINT_PAGES * (1 if is_idle else MAX_DEFERRAL_FACTOR)
        is_urgent = self.has_unprotected_rows and time.monotonic() >= self._retry_at
        if is_urgent or (is_long and not self.views.is_wal_pinned):
            self._copy_frames()

    def protect_rows(self) -> None:
        """Checkpoint any ledger pages at once, so that a new view reads them with checksums."""
        if self.has_unprotected_rows:
            self._copy_frames()

    def checkpoint_fully(self) -> bool:
        """Checkpoint now unless a view is open, and return whether the file has every commit."""
        if self.views.is_wal_pinned:
            return False
        self._copy_frames()
        frames, copied = frame_counts(self.connection)
        return frames == copied

    def _note_ledger_frames(self) -> None:
        """Record that the write-ahead log has ledger pages up to its present end."""
        self.has_unprotected_rows = True
        self._last_ledger_frame, _ = frame_counts(self.connection)

    def _copy_frames(self) -> None:
        """Checkpoint on this thread, unless another one does. Raises `StoreDamaged`."""
        if self._drain is not None:
            return
        self._pages = 0
        with contextlib.suppress(apsw.BusyError):  # another process is checkpointing
            _, before = frame_counts(self.connection)
            frames, copied = self.connection.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_PASSIVE)
            # Afterwards, because only now is it known how far the readers let the checkpoint go.
            self.wal.check_frames(self.connection, before, copied)
            self.has_unprotected_rows &= copied < min(frames, self._last_ledger_frame)
        delay_s = CHECKPOINT_RETRY_S if self.has_unprotected_rows else 0
        self._retry_at = time.monotonic() + delay_s

    def _unpin_wal(self) -> None:
        """After the last view has closed, allow flushes again once its backlog is checkpointed."""
        frames, copied = frame_counts(self.connection)
        if frames - copied > _CHECKPOINT_PAGES and self._drained_views != self.views.opened:
            self._drained_views = self.views.opened
            self._drain = WalDrain(self.file, self.vfs, self.wal, self.views.on_release)
        else:
            self.views.is_wal_pinned = False

    def _finish_drain(self) -> None:
        """Wait for any background checkpoint, and raise its error."""
        drain, self._drain = self._drain, None
        if drain is not None:
            drain.wait()

    def roll_back_after_error(self, *, doubted: bool) -> None:
        """Roll back the open transaction, and optionally force a full check at the next start.

        The check is requested with `doubted`, on a best-effort basis.
        """
        with contextlib.suppress(apsw.Error):
            if self.connection.in_transaction:
                self.connection.execute("ROLLBACK").fetchall()
        if doubted:
            with contextlib.suppress(OSError):
                self.high_water.record_state(DOUBTED)

    def close(self, *, tidy: bool) -> None:
        """Close the SQLite database, and record a clean shutdown if requested and safe.

        Without `tidy`, the write-ahead log is kept for diagnosis.
        """
        try:
            self._finish_drain()
        except StoreDamaged, apsw.Error, OSError:
            self.roll_back_after_error(doubted=True)
            tidy = False
        if tidy and self._is_wal_intact():
            self.connection.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 0)
            self.connection.close()
            # Last of all: the next start takes it for granted that everything before is synced.
            with contextlib.suppress(OSError):
                self.high_water.record_state(CLOSED)
        self._opened.close()

    def _is_wal_intact(self) -> bool:
        """Verify the write-ahead log frames that closing would copy into the database.

        Damage forces a full check at next start.
        """
        try:
            self.wal.check_committed(self.connection)
        except StoreDamaged, apsw.Error, OSError:
            self.roll_back_after_error(doubted=True)
            return False
        return True

    @contextmanager
    def _transaction(self, page_count: int) -> Iterator[None]:
        """Run a write transaction. After an error it stays open, for `roll_back_after_error`."""
        self.connection.execute("BEGIN IMMEDIATE").fetchall()
        yield
        started = time.perf_counter()
        self.connection.execute("COMMIT").fetchall()
        self._record_commit(started, page_count)

    def _record_commit(self, started: float, page_count: int) -> None:
        """Add a finished commit to the commit count, commit time and write-ahead log size."""
        SYNC_DELAY.wait()
        self._transaction_seconds += time.perf_counter() - started
        self.commits += 1
        self._pages += page_count


class Readers:
    """A fixed pool of read-only SQLite connections.

    They are opened up front, because a reconnect storm after a failover can exhaust file
    descriptors.
    """

    def __init__(
        self, file: Path, vfs: str | None, guard: Callable[[], AbstractContextManager[None]]
    ) -> None:
        """Open a pool of read connections. Raises `StoreRefused`.

        `guard` is around each read: see `Storage.halt_on_read_error`.
        """
        self._guard = guard
        self._idle: SimpleQueue[apsw.Connection] = SimpleQueue()
        with as_store_refused(file, "SQLite cannot open it"):
            for _ in range(READERS):
                connection = connect(file, vfs, cache_kib=8192, readonly=True)
                # The write-ahead log is a file of its own, opened by the first read.
                connection.execute("SELECT one FROM meta").fetchall()
                self._idle.put(connection)

    @contextmanager
    def borrow(self) -> Iterator[apsw.Connection]:
        """Lend a pooled connection for one short read.

        Raises `StoreFailed` when the disk or a row is bad.
        """
        connection = self._idle.get()
        try:
            with self._guard():
                yield connection
        finally:
            self._idle.put(connection)

    def drain(self) -> None:
        """Waits until the reads that are in flight now have ended."""
        for connection in [self._idle.get() for _ in range(READERS)]:
            self._idle.put(connection)

    def close(self) -> None:
        """Closes the idle connections."""
        while not self._idle.empty():
            self._idle.get().close()
