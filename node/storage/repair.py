"""Repairs a disk on which only the page checksums are wrong.

A program without the checksum VFS, such as the `sqlite3` shell, leaves such a disk when it
checkpoints the write-ahead log. Its pages are right, but nothing is trusted before it has passed
every other check: the high-water record, the hash chain, the rows, the index and the tallies.
"""

import os
import shutil
from contextlib import closing, suppress
from pathlib import Path

from coordinator.runtime.atomic_files import sync_folder
from node.storage import errors, migration, recovery, schema, space
from node.storage.database import DATABASE, HIGH_WATER, Database
from node.storage.errors import StoreCorrupt, StoreDamaged, StoreRefused, as_store_refused
from node.storage.faults import DiskFaults
from node.storage.hard_state import CLOSED, HighWater


def repair_page_checksums(folder: Path) -> Path:
    """Replace a stopped node's disk with a verified copy, and return where the original is kept.

    The copy is the same replica, with the same disk id and promises.
    Raises `StoreRefused`, and leaves the disk as it is; `StoreCorrupt` if it has other damage.
    """
    disk, copy = folder / recovery.DISK, folder / recovery.REPAIRING
    if not (disk.exists() or (folder / recovery.UNREPAIRED).exists()):
        raise StoreRefused(disk, "there is no data to repair")
    lock = recovery.Lock(folder)
    try:
        recovery.clean_up_repair(folder)
        try:
            _write_copy(disk, copy)
        except StoreCorrupt as problem:
            raise StoreCorrupt(
                disk, f"not repaired, because more than page checksums is wrong: {problem.problem}"
            ) from problem
        with as_store_refused(disk, "cannot be replaced"):
            return _swap(disk, copy)
    finally:
        with suppress(StoreRefused):  # the next start tries again
            recovery.clean_up_repair(folder)
        lock.release()


def _write_copy(disk: Path, copy: Path) -> None:
    """Create the folder `copy` with a verified database and the disk's high-water record."""
    source = disk / DATABASE
    with as_store_refused(source, "cannot be copied"):
        for name in (DATABASE, HIGH_WATER):
            if not (disk / name).exists():
                raise StoreDamaged(f"{name} is missing")
        schema.check_header(source, schema.APPLICATION_ID)
        size = sum(map(space.allocated_bytes, disk.glob(f"{DATABASE}*")))
        errors.check_room(disk, size, "a copy of the database")
        copy.mkdir()
        shutil.copymode(disk, copy)
        migration.write_verified_copy(source, copy / DATABASE)
        for file in (disk / HIGH_WATER, *disk.glob("*.json")):
            with Path(shutil.copy(file, copy)).open("rb") as written:
                os.fsync(written)
        with closing(HighWater(copy / HIGH_WATER, DiskFaults(None))) as high_water:
            high_water.record_checksums(CLOSED)
        database = Database(copy)
        try:
            recovery.verify(database, 1)
            # Unlike the row scan, this also finds an index entry that belongs to no row.
            schema.check_pages(database.connection, with_index=True)
        finally:
            database.close(tidy=False)
        sync_folder(copy)


def _swap(disk: Path, copy: Path) -> Path:
    """Archive `disk`, put `copy` in its place, and return the archive.

    `recovery.clean_up_repair` handles an interruption after any step.
    """
    original, kept = disk.with_name(recovery.UNREPAIRED), recovery.next_archive(disk.parent)
    sync_folder(disk.parent)
    for source, target in ((disk, original), (copy, disk), (original, kept)):
        source.rename(target)
        sync_folder(disk.parent)
    return kept
