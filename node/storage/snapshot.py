"""Snapshots (M4): views of the ledger, and files that are sent, checked and installed."""

import contextlib
import os
import re
import weakref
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
from node.storage.errors import SnapshotDamaged, SnapshotFailed, SnapshotUnreadable, StoreDamaged
from node.storage.schema import (
    LEDGER_INDEX,
    SNAPSHOT_APPLICATION_ID,
    Meta,
    check_header,
    check_pages,
    connect,
    read_meta,
)
from node.storage.views import FlushHold, ViewKind

FOLDER: Final = "snapshots"
CHUNK_BYTES: Final = 262_144
"""The unit in which a snapshot is verified and sent."""

INSTALL_FACTOR: Final = 3
"""An installation needs this many times the snapshot's size: its rows and their index, in the
write-ahead log and then in the database.
"""

_PART: Final = re.compile(r"(\d+)-[0-9a-f]{64}\.part")
_FREE_BYTES: Final = 8 * 1024 * 1024
_LOOK_STEPS: Final = 100_000
"""SQLite VM steps between checks for shutdown."""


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

    def open(self) -> IO[bytes]:
        """Open the file for `read`. Raises `SnapshotUnreadable`, or another `OSError`."""
        with self._as_unreadable():
            return self.path.open("rb")

    def read(self, file: IO[bytes], offset: int) -> bytes:
        """Read the snapshot file from an offset to the end of that chunk, verifying its checksum.

        Raises `SnapshotUnreadable`, or another `OSError`.
        """
        if offset >= self.size:
            return b""
        number, skipped = divmod(offset, CHUNK_BYTES)
        with self._as_unreadable():
            file.seek(offset - skipped)
            chunk = file.read(CHUNK_BYTES)
        if self.checksums and zlib.crc32(chunk) != self.checksums[number]:
            raise SnapshotUnreadable(self.path, "the snapshot has changed since it was verified")
        return chunk[skipped:]

    @contextlib.contextmanager
    def _as_unreadable(self) -> Iterator[None]:
        """Convert an error that another attempt would repeat to `SnapshotUnreadable`."""
        try:
            yield
        except OSError as problem:
            if errors.is_shortage(problem):
                raise
            raise SnapshotUnreadable(self.path, problem.strerror or str(problem)) from problem


class FrozenLedger(msgspec.Struct, frozen=True):
    """A point-in-time view of the log and ledger as of entry `last`, valid until `close`.

    `entries`: the log from the prune point up to `last`.
    """

    meta: Meta
    last: Entry
    rows: LedgerStorage
    entries: Callable[[], Iterator[Entry]]
    close: Callable[[], None]

    def check_cancelled(self) -> None:
        """Raise `SnapshotFailed` if the store needs the reader to close this view."""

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
    """A point-in-time view held by a SQLite read transaction, which pins the write-ahead log.

    `held` has the changes after entry `last` that `rows` includes, but `connection` does not.
    """

    connection: apsw.Connection
    hold: FlushHold
    held: ledger_tables.Changes = {}

    def check_cancelled(self) -> None:
        """Raise `SnapshotFailed` if the store needs the reader to close this view."""
        self.hold.check()

    def with_changes(self, held: ledger_tables.Changes) -> ReadView:
        """Return this view with unflushed changes laid over its rows."""
        rows = ledger_tables.PendingRows(self.rows, held)
        return msgspec.structs.replace(self, rows=rows, held=held)


def freeze(
    file: Path, vfs: str | None, *, readonly: bool = True, hold: FlushHold | None = None
) -> ReadView:
    """Open a point-in-time view of the committed log and ledger.

    Its connection can write to an attached file only if `readonly` is false. `hold` is released
    when the view is closed or dropped, or cannot be opened.
    Raises `apsw.Error`, `StoreDamaged`, `SnapshotFailed`.
    """
    hold = hold or FlushHold(ViewKind.LONG, lambda released: None)
    with contextlib.ExitStack() as opened:
        opened.callback(hold.release)
        try:
            connection = connect(file, vfs, cache_kib=8192, readonly=readonly)
            opened.callback(connection.close)
            connection.execute("BEGIN").fetchall()
            meta = read_meta(connection)
        except apsw.CantOpenError as problem:
            # No file descriptor left, say. The disk is as good as it was: ask again.
            raise SnapshotFailed(f"the ledger cannot be opened: {problem}") from problem
        last = log_table.entry_at(connection, meta, meta.applied_index)
        close = opened.pop_all().close
    weakref.finalize(connection, hold.release)  # a generator that never started closes nothing
    count = last.index - meta.prune_index
    entries = partial(log_table.log_after, connection, meta.prune_index, count)
    rows = ledger_tables.ReadRows(connection)
    return ReadView(meta, last, rows, entries, close, connection, hold)


def release(file: IO[bytes]) -> None:
    """Free a deleted snapshot file's disk space by truncating it in steps, then close it.

    The file must be writable.

    Freeing it all at once would stall the log's syncs.
    """
    with file, contextlib.suppress(OSError):
        for size in reversed(range(0, file.seek(0, os.SEEK_END), _FREE_BYTES)):
            file.truncate(size)
            os.fsync(file)


def list_stale_downloads(disk: Path, applied: int) -> list[Path]:
    """List the downloads that are of no use to a ledger at index `applied`."""
    return [
        file
        for file in disk.glob(f"{FOLDER}/*.part")
        if (found := _PART.fullmatch(file.name)) and int(found[1]) <= applied
    ]


def delete_leftovers(disk: Path, applied: int | None = None) -> None:
    """Delete leftover snapshot files, optionally keeping partial downloads still needed.

    If `applied` is given, partial downloads beyond that index are kept.
    """
    for file in disk.glob(f"{FOLDER}/*"):
        found = _PART.fullmatch(file.name)
        if applied is None or found is None or int(found[1]) <= applied:
            errors.delete_quietly(file)


def check(file: Path, offer: Offer, cluster_id: str, check_open: Callable[[], None]) -> int:
    """Verify a downloaded snapshot and return its CRC, or raise `SnapshotDamaged`.

    Checks its size, pages, cluster id, index, epoch, chain hash, row checksums and tallies.
    `check_open` raises when the store is being closed.
    """

    def abort_if_closed() -> bool:
        """Raise if the store has closed; otherwise return False, so that SQLite continues."""
        check_open()
        return False

    try:
        crc = _file_crc(file)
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
    except (apsw.Error, StoreDamaged, ValueError) as problem:
        raise SnapshotDamaged(f"{file}: {problem}") from problem
    except OSError as problem:
        raise SnapshotDamaged(f"{file}: cannot be read: {problem.strerror}") from problem
    return crc


def check_unchanged(file: Path, crc: int) -> None:
    """Delete a downloaded snapshot and raise `SnapshotDamaged`, unless it still has this CRC."""
    try:
        if _file_crc(file) == crc:
            return
        problem = "has changed since it was verified"
    except OSError as error:
        problem = f"cannot be read: {error.strerror}"
    errors.delete_quietly(file)
    raise SnapshotDamaged(f"the downloaded snapshot {file} {problem}")


def _file_crc(file: Path) -> int:
    """Return the CRC-32 of a whole file. Raises `OSError`."""
    crc = 0
    with file.open("rb") as stream:
        while chunk := stream.read(_FREE_BYTES):
            crc = zlib.crc32(chunk, crc)
    return crc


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


def replace(
    connection: apsw.Connection,
    install: Install,
    file: Path,
    meta: Meta,
    check_file: Callable[[], None],
) -> Meta:
    """Atomically replaces the ledger and log with a snapshot, and returns the new meta row.

    Checked once more inside the transaction: the file is the one offered, and each of its rows
    arrived. Raises `StoreDamaged`, `apsw.Error`; nothing is changed then. `check_file` is called
    before the commit and after an error, so that a fault of the file is not blamed on the ledger.
    """
    try:
        connection.execute("ATTACH ? AS fetched", (str(file),)).fetchall()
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
        check_file()
        connection.execute("COMMIT").fetchall()
    except BaseException as problem:
        # Where this fails, too, SQLite rolls back when the file is opened next.
        with contextlib.suppress(apsw.Error):
            connection.execute("ROLLBACK").fetchall()
        if not isinstance(problem, SnapshotDamaged):
            check_file()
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
        last_rowid=0,
    )
