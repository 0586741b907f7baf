"""Snapshots (M4): the ledger at one index is copied to a file, fetched, checked and installed."""

from __future__ import annotations

import contextlib
import os
import re
import zlib
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import IO, Final

import apsw
import msgspec

from node.ledger.tables import LedgerStorage
from node.replication.interface import Install
from node.replication.log import Entry
from node.replication.messages import Offer
from node.storage import errors, ledger_tables, log_table, snapshot_check
from node.storage.errors import SnapshotDamaged, SnapshotFailed, StoreDamaged
from node.storage.schema import (
    LEDGER_INDEX,
    SNAPSHOT_APPLICATION_ID,
    Meta,
    check_header,
    check_pages,
    connect,
    pack_meta,
    read_meta,
    snapshot_tables,
)

FOLDER: Final = "snapshots"
CHUNK_BYTES: Final = 262_144
"""The unit in which a snapshot is verified and sent."""

_PART: Final = re.compile(r"(\d+)-[0-9a-f]{64}\.part")
_ROWS: Final = 20_000
_FREE_BYTES: Final = 8 * 1024 * 1024
_LOOK_STEPS: Final = 100_000
"""SQLite VM steps between checks for shutdown."""
_COPY: Final = (
    "INSERT INTO copy.ledger SELECT tab, key, value, crc FROM main.ledger "
    "WHERE rowid > ? AND rowid <= ?"
)


class SnapshotFile(msgspec.Struct, frozen=True):
    """A local snapshot file, with the index, epoch and chain hash of its last entry.

    `checksums` has the CRC of each chunk of the verified file, which may be sent long afterwards.
    """

    index: int
    epoch: int
    hash: bytes
    path: Path
    size: int
    checksums: tuple[int, ...] = ()

    def read(self, file: IO[bytes], offset: int) -> bytes:
        """Read the snapshot file from an offset to the end of that chunk, verifying its checksum.

        Raises `StoreDamaged`, `OSError`.
        """
        if offset >= self.size:
            return b""
        number, skipped = divmod(offset, CHUNK_BYTES)
        file.seek(offset - skipped)
        chunk = file.read(CHUNK_BYTES)
        if self.checksums and zlib.crc32(chunk) != self.checksums[number]:
            raise StoreDamaged(f"snapshot {self.index} has changed since it was verified")
        return chunk[skipped:]


class FrozenLedger(msgspec.Struct, frozen=True):
    """A point-in-time view of the log and ledger as of entry `last`, valid until `close`.

    `entries`: the log from the prune point up to `last`.
    """

    meta: Meta
    last: Entry
    rows: LedgerStorage
    entries: Callable[[], Iterator[Entry]]
    close: Callable[[], None]

    def snapshot_meta(self, stamp_ms: int) -> Meta:
        """Return the metadata to store in a snapshot file made from this view of the ledger.

        It has no disk id and no log.
        """
        meta = Meta(
            "",
            cluster_id=self.meta.cluster_id,
            applied_index=self.last.index,
            tallies=self.meta.tallies,
        )
        return meta.with_prune_point(self.last, stamp_ms)


class ReadView(FrozenLedger, frozen=True):
    """A point-in-time view held by a SQLite read transaction, which pins the write-ahead log."""

    connection: apsw.Connection


def freeze(file: Path, vfs: str | None, *, readonly: bool = True) -> ReadView:
    """Open a point-in-time view of the committed log and ledger.

    Its connection can write to an attached file only if `readonly` is false.
    Raises `apsw.Error`, `StoreDamaged`, `SnapshotFailed`.
    """
    with contextlib.ExitStack() as opened:
        try:
            connection = connect(file, vfs, cache_kib=8192, readonly=readonly)
            opened.callback(connection.close)
            connection.execute("BEGIN").fetchall()
            meta = read_meta(connection)
        except apsw.CantOpenError as problem:
            # No file descriptor left, say. The disk is as good as it was: ask again.
            raise SnapshotFailed(f"the ledger cannot be opened: {problem}") from problem
        last = log_table.entry_at(connection, meta, meta.applied_index)
        opened.pop_all()
    count = last.index - meta.prune_index
    entries = partial(log_table.log_after, connection, meta.prune_index, count)
    rows = ledger_tables.ReadRows(connection)
    return ReadView(meta, last, rows, entries, connection.close, connection)


def copy(view: ReadView, check_open: Callable[[], None], suffix: str = "snapshot") -> SnapshotFile:
    """Copy the ledger to a new, verified snapshot file, and delete older ones with this suffix.

    `check_open` raises when the store is being closed. Raises `SnapshotFailed` where a file cannot
    be written, for example on a full disk; the store is unaffected. Raises `StoreDamaged` or
    `apsw.Error` if the ledger is damaged.
    """
    database = Path(view.connection.filename)
    folder = database.parent / FOLDER
    file = folder / f"{view.last.index}-{view.last.hash.hex()}.{suffix}"
    try:
        # Payments have priority: the last free space is reserved for the log.
        errors.check_room(database.parent, database.stat().st_size, "a copy of the ledger")
        folder.mkdir(exist_ok=True)
        try:
            file.write_bytes(b"")  # only what is there can be attached
            _copy_rows_and_meta(view, file, check_open)
            with file.open("rb") as written:
                checksums = tuple(map(zlib.crc32, iter(partial(written.read, CHUNK_BYTES), b"")))
            snapshot_check.verify(file, check_open)
            for older in folder.glob(f"*.{suffix}"):
                if older != file:
                    older.unlink()
        except BaseException:
            file.unlink(missing_ok=True)
            raise
    except Exception as problem:
        if isinstance(problem, OSError | apsw.CantOpenError) or errors.is_full(problem, folder):
            raise SnapshotFailed(
                "cannot create a snapshot: "
                + errors.describe_for_operator(problem, database.parent)
            ) from problem
        raise
    last = view.last
    return SnapshotFile(last.index, last.epoch, last.hash, file, file.stat().st_size, checksums)


def _copy_rows_and_meta(view: ReadView, file: Path, check_open: Callable[[], None]) -> None:
    """Copy a view's ledger rows to a snapshot file in synced chunks, then write its meta row."""
    connection = view.connection
    connection.execute("ATTACH ? AS copy", (str(file),)).fetchall()
    connection.execute(snapshot_tables("copy")).fetchall()
    ((last,),) = connection.execute("SELECT max(rowid) FROM main.ledger").fetchall()
    with file.open("rb") as written:
        for start in range(0, last if isinstance(last, int) else 0, _ROWS):
            check_open()
            connection.execute(_COPY, (start, start + _ROWS)).fetchall()
            os.fdatasync(written)  # one large sync at the end would stall the log's syncs
    meta = view.snapshot_meta(log_table.stamp_at(connection, view.meta, view.last.index))
    connection.execute("INSERT INTO copy.meta VALUES (1, ?, ?)", pack_meta(meta)).fetchall()
    connection.execute("COMMIT").fetchall()
    connection.execute("DETACH copy").fetchall()


def release(file: IO[bytes]) -> None:
    """Free a deleted snapshot file's disk space by truncating it in steps, then close it.

    The file must be writable.

    Freeing it all at once would stall the log's syncs.
    """
    with file, contextlib.suppress(OSError):
        for size in reversed(range(0, file.seek(0, os.SEEK_END), _FREE_BYTES)):
            file.truncate(size)
            os.fsync(file)


def prepare_download(disk: Path, index: int, chain: bytes) -> Path:
    """Return the download path for a snapshot offer, and delete other partial downloads.

    Raises `OSError`.
    """
    folder = disk / FOLDER
    folder.mkdir(exist_ok=True)
    mine = folder / f"{index}-{chain.hex()}.part"
    for file in folder.glob("*.part"):
        if file != mine:
            file.unlink(missing_ok=True)
    return mine


def delete_leftovers(disk: Path, applied: int | None = None) -> None:
    """Delete leftover snapshot files, optionally keeping partial downloads still needed.

    If `applied` is given, partial downloads beyond that index are kept.
    """
    for file in disk.glob(f"{FOLDER}/*"):
        found = _PART.fullmatch(file.name)
        if applied is None or found is None or int(found[1]) <= applied:
            # A leftover file only wastes space.
            with contextlib.suppress(OSError):
                file.unlink()


def check(file: Path, offer: Offer, cluster_id: str, check_open: Callable[[], None]) -> None:
    """Verify a downloaded snapshot. Deletes it and raises `SnapshotDamaged` if it is corrupt.

    Checks its size, pages, cluster id, index, epoch, chain hash, row checksums and tallies. Raises
    `OSError` (ENOSPC), and keeps the file, if it is intact but there is no space to install it.
    `check_open` is as in `copy`.
    """

    def abort_if_closed() -> bool:
        """Raise if the store has closed; otherwise return False, so that SQLite continues."""
        check_open()
        return False

    try:
        check_header(file, SNAPSHOT_APPLICATION_ID)
        check_size(file)
        connection = apsw.Connection(str(file), flags=apsw.SQLITE_OPEN_READONLY)
        connection.set_progress_handler(abort_if_closed, _LOOK_STEPS)
        try:
            check_pages(connection)
            check_offer(read_meta(connection), offer, cluster_id)
            snapshot_check.check_contents(connection)
        finally:
            connection.close()
    except (apsw.Error, StoreDamaged) as problem:
        file.unlink(missing_ok=True)
        raise SnapshotDamaged(f"{file}: {problem}") from problem
    except OSError as problem:
        raise SnapshotDamaged(f"{file}: cannot be read: {problem.strerror}") from problem
    # Its rows and their index, in the write-ahead log and then in the database.
    errors.check_room(file.parent, 3 * file.stat().st_size, "installing a snapshot")


def check_size(file: Path) -> None:
    """Raise `StoreDamaged` if the file's size differs from the page count in its header."""
    with file.open("rb") as stream:
        header = stream.read(32)
    page = int.from_bytes(header[16:18], "big")
    size, pages = file.stat().st_size, int.from_bytes(header[28:32], "big")
    if size != (page if page > 1 else 65536) * pages:
        raise StoreDamaged(f"{size} bytes, but {pages} pages of {page} were written")


def check_offer(meta: Meta, offer: Offer, cluster_id: str) -> None:
    """Raise `StoreDamaged` unless a snapshot's meta row matches the offer and the cluster."""
    if not cluster_id:
        raise StoreDamaged("cannot install a snapshot before this replica has joined a cluster")
    if meta.cluster_id != cluster_id:
        raise StoreDamaged(f"belongs to cluster {meta.cluster_id!r}, not {cluster_id!r}")
    if not meta.applied_index == meta.prune_index == offer.index:
        raise StoreDamaged(f"is at index {meta.applied_index}, but {offer.index} was offered")
    if meta.prune_epoch != offer.entry_epoch:
        raise StoreDamaged(
            f"entry {offer.index} is of epoch {meta.prune_epoch}, not {offer.entry_epoch}"
        )
    if meta.base.hash != offer.hash:
        raise StoreDamaged(
            f"the chain hash at {offer.index} is {meta.prune_hash}, but {offer.hash.hex()} was "
            "offered: the logs have diverged"
        )


def replace(connection: apsw.Connection, install: Install, file: Path, meta: Meta) -> Meta:
    """Atomically replaces the ledger and log with a snapshot, and returns the new meta row.

    Checked once more inside the transaction: the file is the one offered, and each of its rows
    arrived. Raises `StoreDamaged`, `apsw.Error`; nothing is changed then.
    """
    connection.execute("ATTACH ? AS fetched", (str(file),)).fetchall()
    try:
        connection.execute("BEGIN").fetchall()
        becomes = meta_after_install(install, read_meta(connection, "fetched"), meta)
        # Rebuilding the index at the end is faster than inserting keys in random order.
        for statement in (
            "DROP INDEX main.ledger_key",
            "DELETE FROM main.ledger",
            "DELETE FROM main.log",
            "INSERT INTO main.ledger SELECT tab, key, value, crc FROM fetched.ledger",
            LEDGER_INDEX,
        ):
            connection.execute(statement).fetchall()
        ledger_tables.check_tallies(connection, becomes.tallies)
        connection.execute(*becomes.update()).fetchall()
        connection.execute("COMMIT").fetchall()
    except BaseException:
        # Where this fails, too, SQLite rolls back when the file is opened next.
        with contextlib.suppress(apsw.Error):
            connection.execute("ROLLBACK").fetchall()
        raise
    finally:
        with contextlib.suppress(apsw.Error):
            connection.execute("DETACH fetched").fetchall()
    return becomes


def meta_after_install(install: Install, fetched: Meta, meta: Meta) -> Meta:
    """Return the metadata that a replica must store when it installs a downloaded snapshot.

    `fetched` is the snapshot's meta row, and `meta` is the replica's current one.
    Raises `StoreDamaged` where the snapshot is not the one offered.
    """
    offer = install.offer
    if fetched.base != offer.entry:
        raise StoreDamaged(f"the snapshot fetched for index {offer.index} does not match the offer")
    return msgspec.structs.replace(
        meta.with_prune_point(offer.entry, fetched.prune_stamp_ms),
        promised=install.promised,
        configuration_revision=max(meta.configuration_revision, install.configuration_revision),
        applied_index=offer.index,
        tallies=fetched.tallies,
    )
