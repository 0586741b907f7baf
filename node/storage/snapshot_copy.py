"""Copies the ledger to a verified snapshot file, for a peer (M4) or a backup.

A view makes the writer hold changed rows in memory, so a large ledger is copied from a series of
short views. Rows keep their rowid. Each view therefore first deletes or replaces the copied rows
that have changed since the previous one, and the snapshot has the last view's index.
"""

import os
import secrets
import time
import zlib
from array import array
from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Final

import apsw

from node.storage import errors, ledger_tables, log_table, snapshot_check, space
from node.storage.errors import SnapshotDamaged, SnapshotFailed, StoreDamaged
from node.storage.ledger_tables import Flushed
from node.storage.schema import TABLE_NUMBER, pack_meta, snapshot_tables
from node.storage.snapshot import CHUNK_BYTES, FOLDER, ReadView, SnapshotFile

SLICE_S: Final = 2.0
"""How long rows are copied from one view."""

CHUNK_ROWS: Final = 20_000

_COLUMNS: Final = "rowid, tab, key, value, crc"
_SELECT: Final = f"INTO copy.ledger ({_COLUMNS}) SELECT {_COLUMNS} FROM main.ledger"
_COPY: Final = f"INSERT {_SELECT} WHERE rowid > ? AND rowid <= ?"
_REFRESH: Final = (
    f"REPLACE {_SELECT} INDEXED BY ledger_key "
    "WHERE tab = ? AND key IN (SELECT CAST(value AS TEXT) FROM carray(?)) AND rowid <= ?"
)
_DELETE: Final = "DELETE FROM copy.ledger WHERE rowid IN (SELECT value FROM carray(?))"

NextView = Callable[[], tuple[ReadView, Flushed]]
"""Waits for a writable view, and returns it with what was flushed since the previous call."""


class SnapshotCopier:
    """Makes one snapshot file in the folder beside `database`."""

    def __init__(
        self,
        database: Path,
        next_view: NextView,
        check_open: Callable[[], None],
        report_damage: Callable[[str], object],
    ) -> None:
        """`check_open` raises when the store is being closed."""
        self._folder = database.parent / FOLDER
        self._next_view = next_view
        self._check_open = check_open
        self._report_damage = report_damage

    def make(self, view: ReadView, suffix: str) -> SnapshotFile:
        """Copy the ledger, beginning with `view`, to a file with this suffix.

        A damaged copy is deleted, reported and made again. If it is damaged again, the ledger
        itself is verified: only that, or a page checksum, raises `StoreDamaged` or `apsw.Error`.
        Any other failure is `SnapshotFailed`, and leaves the store unaffected.
        """
        try:
            return self._attempt(view, suffix)
        except SnapshotDamaged as problem:
            self._report_damage(f"a new snapshot was deleted, and is made again: {problem}")
        try:
            return self._attempt(self._next_view()[0], suffix)
        except SnapshotDamaged as problem:
            failure = f"two snapshots in {self._folder} were damaged, but not the ledger: {problem}"
        self._verify_ledger()
        self._report_damage(failure)
        raise SnapshotFailed(failure)

    def _attempt(self, view: ReadView, suffix: str) -> SnapshotFile:
        """Make and verify one copy, and close `view`. Raises `SnapshotDamaged` if it is wrong."""
        folder, file = self._folder, self._folder / f"{secrets.token_hex(8)}.unfinished"
        try:
            with closing(view):
                # Payments have priority: the last free space is reserved for the log.
                size = space.measure(view.connection).ledger_bytes
                errors.check_room(folder.parent, size, "a copy of the ledger")
                folder.mkdir(exist_ok=True)
                file.write_bytes(b"")  # only what is there can be attached
                last = self._copy_slices(view, file).last
            with file.open("rb") as written:
                checksums = tuple(map(zlib.crc32, iter(partial(written.read, CHUNK_BYTES), b"")))
            snapshot_check.verify(file, self._check_open)
            size = file.stat().st_size
            path = file.rename(folder / f"{last.index}-{last.hash.hex()}.{suffix}")
        except (apsw.Error, OSError, StoreDamaged, ValueError) as problem:
            if isinstance(problem, apsw.IOError) and errors.is_damage(problem):
                raise  # only the ledger has page checksums
            if (
                isinstance(problem, OSError)
                or errors.is_shortage(problem)
                or errors.is_full(problem, folder.parent)
            ):
                raise SnapshotFailed(
                    "cannot create a snapshot: "
                    + errors.describe_for_operator(problem, folder.parent)
                ) from problem
            raise SnapshotDamaged(str(problem)) from problem
        finally:
            errors.delete_quietly(file)
        return SnapshotFile(last.index, last.epoch, last.hash, path, size, checksums)

    def _copy_slices(self, view: ReadView, file: Path) -> ReadView:
        """Copy all rows and the meta row to `file`, and return the last view, which is closed."""
        copied, version = 0, view.connection.pragma("schema_version")
        changed = Flushed()
        while True:
            with closing(view):
                connection = view.connection
                if connection.pragma("schema_version") != version:
                    raise SnapshotFailed("the ledger was replaced while it was being copied")
                connection.execute("ATTACH ? AS copy", (str(file),)).fetchall()
                connection.pragma("secure_delete", "on", schema="copy")
                if not copied:
                    connection.execute(snapshot_tables("copy")).fetchall()
                _refresh_rows(connection, changed, copied)
                copied = self._copy_new_rows(view, file, copied)
                if is_complete := copied >= ledger_tables.last_rowid(connection):
                    stamp_ms = log_table.stamp_at(connection, view.meta, view.last.index)
                    meta = pack_meta(view.snapshot_meta(stamp_ms))
                    connection.execute("INSERT INTO copy.meta VALUES (1, ?, ?)", meta).fetchall()
                connection.execute("COMMIT").fetchall()
            if is_complete:
                return view
            view, changed = self._next_view()

    def _copy_new_rows(self, view: ReadView, file: Path, after: int) -> int:
        """Copy the rows that follow rowid `after` for one slice, and return the last rowid."""
        deadline = time.monotonic() + SLICE_S
        with file.open("rb") as written:
            for _, last in ledger_tables.rowid_ranges(view.connection, CHUNK_ROWS, after):
                self._check_open()
                view.connection.execute(_COPY, (after, last)).fetchall()
                os.fdatasync(written)  # one large sync at the end would stall the log's syncs
                after = last
                if view.hold.cancellation or time.monotonic() >= deadline:
                    break
        return after

    def _verify_ledger(self) -> None:
        """Verify all that a snapshot takes from the ledger. Raises `StoreDamaged`, `apsw.Error`."""
        after = 0
        while True:
            with closing(self._next_view()[0]) as view:
                connection, deadline = view.connection, time.monotonic() + SLICE_S
                if after >= ledger_tables.last_rowid(connection):
                    ledger_tables.check_tallies(connection, view.meta.tallies)
                    log_table.stamp_at(connection, view.meta, view.last.index)
                    return
                for _, last in ledger_tables.rowid_ranges(connection, CHUNK_ROWS, after):
                    self._check_open()
                    ledger_tables.check_rows(connection, after, last)
                    ledger_tables.check_index(connection, after, last)
                    after = last
                    if time.monotonic() > deadline:
                        break


def _refresh_rows(connection: apsw.Connection, changed: Flushed, last: int) -> None:
    """Update the copy of the rows up to rowid `last`. A new row may have a deleted one's rowid."""
    if changed.deleted_rowids:
        connection.execute(_DELETE, (apsw.carray(array("q", changed.deleted_rowids)),)).fetchall()
    for table, keys in changed.keys.items():
        encoded = [key.encode() for key in keys]
        for at in range(0, len(encoded), CHUNK_ROWS):
            some = apsw.carray(tuple(encoded[at : at + CHUNK_ROWS]))
            connection.execute(_REFRESH, (TABLE_NUMBER[table], some, last)).fetchall()
