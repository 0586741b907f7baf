"""Adds page checksums to the disk of an earlier release, by rewriting its database.

The result is still an ordinary SQLite database, which those releases can open for a rollback. They
do not update the checksums, but they also drop the high-water record's checksum format, so the next
upgrade rewrites the database again.
"""

import os
import time
from contextlib import closing
from pathlib import Path
from typing import Final

import apsw

from coordinator.runtime.atomic_files import (
    sync_folder,
)
from node.storage import errors, pages, recovery, schema, space
from node.storage.database import DATABASE, HIGH_WATER, Database
from node.storage.errors import StoreDamaged, StoreFull, as_store_refused
from node.storage.faults import DiskFaults
from node.storage.hard_state import CLOSED, HighWater
from node.storage.scrub import verify_database

_UNFINISHED: Final = f"{DATABASE}.new"
_CACHE_KIB: Final = 65_536


def add_page_checksums(disk: Path) -> str:
    """Migrate the disk if it has no valid page checksums, and return a note for the log.

    Requires the disk's `Lock`. A crash at any point leaves a disk that the next start migrates.
    Without space for a copy, a database that never had checksums stays as it is. Raises
    `StoreRefused`, and never gives damaged data a valid checksum.
    """
    copy = disk / _UNFINISHED
    with closing(HighWater(disk / HIGH_WATER, DiskFaults(None))) as high_water:
        if high_water.checksum_format:
            return ""
    started = time.monotonic()
    database = Database(disk)
    try:
        recovery.verify(database, 1)
        try:
            _copy_if_room(database, copy)
        except StoreFull as problem:
            if database.connection.reserve_bytes("main"):
                raise  # its outdated checksums would be taken for damage
            return f"page checksums are off until a restart with more disk space: {problem}"
        with as_store_refused(database.file, "cannot be replaced"):
            # An old write-ahead log must not be applied to the new file.
            database.connection.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_TRUNCATE)
            database.connection.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 0)
            database.connection.close()
            sync_folder(disk)
            copy.rename(database.file)
            sync_folder(disk)
            database.high_water.record_checksums(CLOSED)
    finally:
        database.close(tidy=False)
        _remove_unfinished_copy(copy)
    return f"added page checksums to {database.file} in {time.monotonic() - started:.1f} s"


def _copy_if_room(database: Database, copy: Path) -> None:
    """Run `write_verified_copy` for the database. Raises `StoreRefused`, `StoreFull`."""
    with as_store_refused(database.file, "cannot be given page checksums"):
        _remove_unfinished_copy(copy)
        size = space.used_bytes(database.connection)
        errors.check_room(copy.parent, size, "a copy of the database")
        write_verified_copy(database.file, copy)


def write_verified_copy(source: Path, copy: Path) -> None:
    """Copy a database to a new file with page checksums, then verify and sync the copy.

    Raises `StoreDamaged`, `apsw.Error`, `OSError`.
    """
    try:
        copy_with_checksums(source, copy)
    except (apsw.ConstraintError, apsw.SQLError, apsw.MismatchError, UnicodeError) as problem:
        raise StoreDamaged(f"its tables cannot be copied: {problem}") from problem
    with closing(schema.connect(copy, None, _CACHE_KIB)) as connection:
        connection.pragma("journal_mode", "wal")
        try:
            verify_database(connection)
        except UnicodeError as problem:
            raise StoreDamaged("a row has text that is not UTF-8") from problem
        connection.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 0)
    with copy.open("rb") as written:
        os.fsync(written)


def copy_with_checksums(source: Path, target: Path) -> None:
    """Copy a replica's database to a new file with page checksums. Raises `apsw.Error`.

    The result is not synced. VACUUM cannot do this: it writes the header last, and the VFS computes
    no checksums until it has seen the header.
    """
    schema.create(target, disk_id="")
    with closing(schema.connect(target, None, _CACHE_KIB)) as connection:
        connection.pragma("journal_mode", "off")
        connection.pragma("synchronous", "off")
        address = f"{source.absolute().as_uri()}?mode=ro&vfs={pages.PLAIN_VFS}"
        connection.execute("ATTACH ? AS source", (address,)).fetchall()
        connection.execute("DELETE FROM main.meta").fetchall()
        for table in ("meta", "log", "ledger"):
            # Into an empty table, SQLite copies rows and index entries in order, without sorting.
            connection.execute(f"INSERT INTO main.{table} SELECT * FROM source.{table}").fetchall()


def _remove_unfinished_copy(copy: Path) -> None:
    """Delete the database copy that a checksum migration left, with its side files."""
    for file in copy.parent.glob(f"{copy.name}*"):
        file.unlink()
