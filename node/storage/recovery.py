"""Locks, creates, verifies and archives a node's data directory.

Every start checks the formats, the metadata row, the high-water record against the log, and the
hash chain of the entries loaded into memory.

A full read precedes serving only in these cases:

- The store has had an error, or its high-water record has format 1 or an unreadable slot.
- SQLite's recovery has dropped a commit.
- The files were copied while in use, so they may be torn.
- The database has at most 16 MiB.
"""

import fcntl
import os
import re
import secrets
import shutil
from contextlib import suppress
from pathlib import Path
from typing import Final

import apsw
import msgspec

from coordinator.runtime.atomic_files import (
    sync_folder,
)
from node.replication.log import GENESIS_HASH, Entry
from node.storage import errors, hard_state, ledger_tables, schema, snapshot
from node.storage.database import DATABASE, HIGH_WATER, Database
from node.storage.disk import Disk
from node.storage.errors import StoreDamaged, StoreRefused, as_store_refused
from node.storage.hard_state import CLOSED, Mark, in_use_state
from node.storage.log_table import newest_stamp, verify_chain
from node.storage.schema import FORMAT_VERSION, Meta

DISK: Final = "disk"
IMPORTED: Final = "imported-"
"""The prefix of a disk whose ledger was moved to PostgreSQL."""
REPAIRING: Final = "disk.repairing"
"""The copy that a repair is making."""
UNREPAIRED: Final = "disk.unrepaired"
"""The original disk, while a repair puts the copy in its place."""
_ASIDE: Final = re.compile(r"aside-(\d+)")
WARNING_FILE: Final = "README.txt"
_WARNING: Final = """\
Never open settlement.db with another program, except read-only: sqlite3 -readonly settlement.db

Even a SELECT makes SQLite copy settlement.db-wal into the database without Kessai's page
checksums, and the node then halts. If that has happened, `kessai new-disk NODE --repair-checksums`
verifies the data and repairs the checksums.

Do not delete or replace any file in this directory.
"""
_LOST: Final = "recent writes were lost, or an older copy was restored"


class Lock:
    """An exclusive lock on a data directory, held until `release` or process exit."""

    def __init__(self, folder: Path) -> None:
        """Lock a data directory exclusively, creating it if necessary.

        Raises `StoreRefused` when another process, or another store in this one, has the lock.
        """
        with as_store_refused(folder, "cannot be used"):
            folder.mkdir(parents=True, exist_ok=True)
            self._descriptor = os.open(
                folder / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600
            )
            try:
                fcntl.flock(self._descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
                os.ftruncate(self._descriptor, 0)
                os.pwrite(self._descriptor, str(os.getpid()).encode(), 0)
            except OSError as problem:
                holder = os.pread(self._descriptor, 32, 0).decode(errors="replace")
                os.close(self._descriptor)
                if isinstance(problem, BlockingIOError):
                    raise StoreRefused(
                        folder,
                        f"the directory is in use by another process (pid {holder or 'unknown'})",
                    ) from problem
                raise

    def release(self) -> None:
        """Release the data directory's lock by closing its file descriptor."""
        os.close(self._descriptor)


def make_disk(folder: Path) -> Path:
    """Return a data directory's `disk` folder, creating it with a random disk id if it is absent.

    Raises `StoreRefused` when it cannot be made, `StoreFull` when the disk is full.
    """
    clean_up_repair(folder)
    disk = folder / DISK
    if disk.exists():
        return disk
    unfinished = folder / "disk.new"
    disk_id = secrets.token_hex(16)
    with as_store_refused(folder, "cannot create the data files"):
        if unfinished.exists():
            shutil.rmtree(unfinished)  # never used: it would have been renamed first
        unfinished.mkdir()
        schema.create(unfinished / DATABASE, disk_id)
        hard_state.create(unfinished / HIGH_WATER, Mark(disk_id, 0, 0, GENESIS_HASH))
        sync_folder(unfinished)
        unfinished.rename(disk)
        sync_folder(folder)
    return disk


def set_aside(folder: Path) -> Path:
    """Rename a data directory's `disk` folder to `aside-N`, and return the new path.

    The next start creates a new disk.
    The operator's choice for a disk that was refused: it comes back as another replica (D6).
    Raises `StoreRefused` when the folder is in use or has no disk.
    """
    lock = Lock(folder)
    try:
        clean_up_repair(folder)
        disk = folder / DISK
        if not disk.exists():
            raise StoreRefused(disk, "there is no data to move aside")
        snapshot.delete_leftovers(disk)
        kept = next_archive(folder)
        disk.rename(kept)
        sync_folder(folder)
        return kept
    finally:
        lock.release()


def clean_up_repair(folder: Path) -> None:
    """Finish or undo an interrupted repair in a locked data directory. Raises `StoreRefused`.

    Between the repair's renames there is no disk, and the node would start as an empty replica.
    """
    disk, copy, original = folder / DISK, folder / REPAIRING, folder / UNREPAIRED
    with as_store_refused(folder, "cannot clean up after an interrupted repair"):
        if original.exists():
            is_replaced = disk.exists() or not copy.exists()
            original.rename(next_archive(folder) if is_replaced else disk)
            sync_folder(folder)
    shutil.rmtree(copy, ignore_errors=True)


def next_archive(folder: Path) -> Path:
    """Return the path `aside-N` under which a data directory's disk is archived next."""
    # People may have added to a name, or packed the files.
    taken = [int(found[1]) for p in folder.iterdir() if (found := _ASIDE.match(p.name))]
    return folder / f"aside-{1 + max(taken, default=0)}"


def leave_warning(disk: Path) -> None:
    """Put a note for people beside the database, if it is missing and can be written."""
    with suppress(OSError):
        if not (note := disk / WARNING_FILE).exists() or not note.stat().st_size:
            note.write_text(_WARNING)


READ_AT_ONCE_BYTES: Final = 16 * 1024 * 1024
"""A database of this size is read in some tenths of a second, sooner than by another process."""

RECENT_ROWS: Final = 100_000
"""Rows verified before a start after a power loss: several checkpoints of the write-ahead log."""


class Recovered(msgspec.Struct, frozen=True):
    """The verified state that a replica recovers from disk at startup.

    `entries` is the log's tail after `base`: all unapplied entries, and as many earlier ones as
    requested. `notes` are warnings that involve no data loss. `stamp_ms` is the timestamp of the
    newest applied, non-empty entry.
    """

    meta: Meta
    base: Entry
    entries: tuple[Entry, ...]
    notes: tuple[str, ...] = ()
    stamp_ms: int = 0

    @property
    def end(self) -> Entry:
        """The last entry of the log."""
        return self.entries[-1] if self.entries else self.base

    @property
    def restored(self) -> tuple[str, int] | msgspec.UnsetType:
        """Return (cluster id, last log index) if this disk is a newly restored backup, else UNSET.

        Only a restore creates an entry of epoch 0.
        """
        if self.end.index and not self.end.epoch and not self.meta.promised:
            return self.meta.cluster_id, self.end.index
        return msgspec.UNSET


def needs_full_check(database: Database) -> bool:
    """Whether startup must verify the whole disk before using it. Raises `OSError`.

    It must if the disk is small, had an error, has a damaged write-ahead log, or is a copy of
    files that were in use. SQLite's recovery covers a crash or a power loss.
    """
    trusted = database.high_water.state in (CLOSED, in_use_state(database.file)) or lost_power(
        database
    )
    return (
        not trusted
        or database.file.stat().st_size <= READ_AT_ONCE_BYTES
        or database.wal.has_broken_tail(database.connection)
    )


def lost_power(database: Database) -> bool:
    """Whether the machine restarted without the store having been closed. Raises `OSError`."""
    return hard_state.is_from_earlier_boot(database.high_water.state, database.file)


def check_recent_rows(database: Database) -> None:
    """Check at startup that the ledger's row count is right and its newest rows are intact.

    This is a defence against a device that lost writes it had reported as synced. D1 to D5 rest on
    `check_log` alone. Raises `StoreRefused`.
    """
    with as_store_refused(database.file, "SQLite cannot read it"):
        connection = database.connection
        written = last = database.meta.row_count
        newest = ledger_tables.last_rowid(connection)
        if has_gaps := bool(database.rows.load_horizon()):
            last = database.meta.last_rowid or newest
        after = max(0, last - RECENT_ROWS)
        found = after + sum(1 for _ in ledger_tables.read_range(connection, after))
        if found < written or (found > written and not has_gaps):
            raise StoreDamaged(f"ledger: found {found} rows, but {written} were written")
        if newest != last:
            raise StoreDamaged(f"ledger: the newest row is number {newest}, but {last} was written")
        ledger_tables.check_index(connection, after, last)


def verify(database: Database, entries_in_memory: int, *notes: str) -> Recovered:
    """Run the quick startup checks on a database, and return its recovered state.

    These checks do not grow with the data; `scrub` does the rest.
    Raises `StoreRefused` naming the file and what is wrong with it.
    """
    with as_store_refused(database.file, "SQLite cannot read it"):
        recovered = check_log(database, entries_in_memory)
    all_notes = (*notes, database.high_water.note)
    return msgspec.structs.replace(recovered, notes=tuple(filter(None, all_notes)))


def make_durable(database: Database, recovered: Recovered) -> None:
    """Sync the database to disk at startup, record where its log ends, and mark it as open.

    After a crash, readable data may not be durable yet, and it is about to be acknowledged. A test
    write exposes an unwritable disk before the first payment does. Raises `StoreRefused` or
    `StoreFull`.
    """
    folder, high_water = database.file.parent, database.high_water
    with as_store_refused(folder, "cannot be written"):
        # First of all: from now on a lost power may leave something else than what was verified.
        high_water.record_state(in_use_state(database.file))
        errors.check_room(folder, 0, "the log")
        # Says nothing new, but is a write: an UPDATE to the same value would not be.
        database.connection.execute(f"PRAGMA user_version = {FORMAT_VERSION}").fetchall()
        database.connection.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_TRUNCATE)
        high_water.record_mark(recovered.meta.promised, recovered.end.index, recovered.end.hash)


def check_log(disk: Disk, entries_in_memory: int) -> Recovered:
    """Check at startup that the log is intact; return its newest entries and the metadata.

    Raises `StoreDamaged` where it is broken, or lacks what was acknowledged (D5).
    """
    meta, mark = disk.meta, disk.mark
    if mark.disk_id != meta.disk_id:
        raise StoreDamaged(
            f"has disk id {meta.disk_id}, but its high-water record has {mark.disk_id}"
        )
    first = next(disk.log_after(0), None)
    if first is not None and first.index <= meta.prune_index:
        raise StoreDamaged(
            f"log: entry {first.index} is there, but it was pruned up to {meta.prune_index}"
        )
    base_index = max(meta.prune_index, min(meta.applied_index, disk.last_index - entries_in_memory))
    base = disk.entry_at(base_index)
    tail = tuple(verify_chain(disk.log_after(base_index), base))
    end = tail[-1] if tail else base
    if meta.applied_index > end.index:
        raise StoreDamaged(
            f"log: ends at {end.index}, but the ledger has applied {meta.applied_index}"
        )
    if meta.applied_index < meta.prune_index:
        raise StoreDamaged(
            f"log: pruned up to {meta.prune_index}, but the ledger is at {meta.applied_index}"
        )
    if end.index < mark.index:
        raise StoreDamaged(
            f"the log ends at {end.index}, but was confirmed up to {mark.index}: {_LOST}"
        )
    if meta.promised < mark.promised:
        raise StoreDamaged(
            f"promises epoch {meta.promised}, but {mark.promised} was promised: {_LOST}"
        )
    if mark.index >= meta.prune_index and disk.entry_at(mark.index).hash != mark.hash:
        raise StoreDamaged(
            f"log: entry {mark.index} is not the one that was confirmed: another copy of this "
            "disk was restored"
        )
    applied = map(disk.entry_at, range(meta.applied_index, meta.prune_index, -1))
    return Recovered(meta, base, tail, stamp_ms=newest_stamp(applied, meta.prune_stamp_ms))
