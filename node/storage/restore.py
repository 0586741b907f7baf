"""Turns a snapshot, and optionally the log after it, into the disks of a new cluster.

A restored disk has epoch 0, because a new etcd counts revisions from 1, and a new cluster id, so
that no replica of the old cluster can join. `coordinator.bootstrap` accepts identical ones.
"""

import os
import secrets
import shutil
from collections.abc import Iterable
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import IO, Final

import apsw
import msgspec

from coordinator.runtime.atomic_files import (
    sync_folder,
)
from node.ledger.acquired import lacks_payment_times
from node.ledger.apply import apply_payload
from node.ledger.clock import entry_stamp
from node.ledger.commands import PayloadError, decode_batch
from node.ledger.horizon import Horizon, read_horizon
from node.ledger.references import RESTORE_GAP, SERIAL_LIMIT, restore_index
from node.ledger.retention_policy import decode_objects
from node.ledger.tables import Table
from node.replication.log import Entry, chain_hash
from node.storage import hard_state, ledger_tables, log_table, pages, schema, snapshot
from node.storage.audit import AuditReport, Progress
from node.storage.database import DATABASE, HIGH_WATER
from node.storage.errors import AuditFailed, StoreDamaged, StoreRefused, as_store_refused
from node.storage.ledger_tables import PendingRows, WriteRows
from node.storage.migration import copy_with_checksums
from node.storage.recovery import DISK, Lock
from node.storage.routine_audit import audit_changes
from node.storage.snapshot_check import check_contents

_CACHE_KIB: Final = 32_768
_FLUSH_ROWS: Final = 20_000


class LedgerImage:
    """A scratch copy of a snapshot that is converted in place into a replica's database.

    Methods raise `StoreRefused`, or `StoreFull` for a full disk; the file is unusable afterwards.
    """

    def __init__(self, file: Path) -> None:
        """Checks every row of the snapshot in `file`, and indexes the rows by key."""
        self.file = file
        with as_store_refused(file, "cannot be restored"), ExitStack() as opened:
            schema.check_header(file, schema.SNAPSHOT_APPLICATION_ID)
            snapshot.check_size(file)
            self._connection = connection = schema.connect(file, None, _CACHE_KIB)
            opened.callback(self.close)
            connection.pragma("journal_mode", "off")
            connection.pragma("synchronous", "off")
            schema.check_pages(connection)
            self.meta = schema.read_meta(connection)
            check_contents(connection)
            # All keys are sorted on disk, and /tmp may be in memory. The setting is process-wide.
            connection.pragma("temp_store_directory", str(file.parent))
            try:
                connection.execute(schema.SNAPSHOT_TO_DISK).fetchall()
            finally:
                connection.pragma("temp_store_directory", "")
            opened.pop_all()
        self._rows = WriteRows(connection, self.meta.tallies)

    def replay(self, entries: Iterable[Entry]) -> None:
        """Applies the entries that follow `meta.applied_index`, checking their hash chain."""
        pending, last, stamp_ms = PendingRows(self._rows), self.meta.base, self.meta.prune_stamp_ms
        with as_store_refused(self.file, "cannot be restored"):
            for last in log_table.verify_chain(entries, self.meta.base):
                try:
                    receipts = apply_payload(pending, last.index, last.payload)
                except PayloadError as problem:
                    raise StoreDamaged(f"log: entry {last.index}: {problem}") from problem
                stamp_ms = entry_stamp(receipts) or stamp_ms
                if pending.pending >= _FLUSH_ROWS:
                    self._flush(pending.changes, last, stamp_ms)
                    pending = PendingRows(self._rows)
            self._flush(pending.changes, last, stamp_ms)

    def audit(self) -> AuditReport:
        """Recomputes every total and balance, keeping the running sums on disk beside `file`."""
        with (
            as_store_refused(self.file, "cannot be audited"),
            closing(snapshot.freeze(self.file, None)) as view,
        ):
            try:
                return audit_changes(view, Progress())
            except AuditFailed as problem:
                raise StoreRefused(self.file, str(problem)) from problem

    def horizon(self) -> Horizon:
        """Returns the business date before which records may have been deleted."""
        with as_store_refused(self.file, "cannot be read"):
            return read_horizon(self._rows)

    def archive_objects(self) -> dict[str, int]:
        """Return how many deleted records each archive object holds."""
        with as_store_refused(self.file, "cannot be read"):
            return decode_objects(self._rows.scan(Table.ARCHIVED))

    def lacks_payment_times(self) -> bool:
        """Whether acquirers have approved payments, and all of them before log format 7."""
        with as_store_refused(self.file, "cannot be read"):
            return lacks_payment_times(self._rows)

    def fork(self, highest_index: int = 0, age_ms: int = 0) -> None:
        """Give the restored ledger a new cluster id and a higher log index, and close its file.

        The file is then ready for `install_disk`.
        `highest_index` is the highest serial that any cluster with this ledger is known to have
        used, and `age_ms` the age of the restore's source (node/ledger/references.py).
        """
        index = restore_index(max(highest_index, self.meta.applied_index), age_ms)
        if index + RESTORE_GAP > SERIAL_LIMIT:
            raise StoreRefused(self.file, f"no unused reference numbers are left at index {index}")
        cluster_id = secrets.token_hex(8)
        base = Entry(index, 0, b"", chain_hash(self.meta.base.hash, index, 0, cluster_id.encode()))
        stamp_ms, self.meta = self.meta.prune_stamp_ms, schema.Meta("", cluster_id)
        with as_store_refused(self.file, "cannot be restored"):
            self._flush({}, base, stamp_ms)
            self.close()
            copy = self.file.with_name(f"{self.file.name}.new")
            try:
                copy_with_checksums(self.file, copy)
                copy.replace(self.file)
            finally:
                copy.unlink(missing_ok=True)

    def close(self) -> None:
        """Closes the file."""
        self._connection.close()

    def _flush(self, changes: ledger_tables.Changes, last: Entry, stamp_ms: int) -> None:
        """Write changed rows, and advance the meta row to entry `last`, in one transaction."""
        self._connection.execute("BEGIN").fetchall()
        self._rows.write(changes)
        self.meta = msgspec.structs.replace(
            self.meta.with_prune_point(last, stamp_ms),
            applied_index=last.index,
            tallies=dict(self._rows.tallies),
        )
        self._connection.execute(*self.meta.update()).fetchall()
        self._connection.execute("COMMIT").fetchall()


def snapshot_cluster_id(file: Path) -> str:
    """Return the id of the ledger in a snapshot file; "" if the file is unreadable."""
    with (
        suppress(StoreRefused, OSError),
        as_store_refused(file, "cannot be read"),
        closing(schema.connect(file, None, 64, readonly=True)) as connection,
    ):
        return schema.read_meta(connection).cluster_id
    return ""


def check_unused(folder: Path) -> None:
    """Raises `StoreRefused` if the data directory has a disk that was ever part of a cluster.

    The disks of an interrupted restore are unused, so the restore can be repeated.
    """
    file = folder / DISK / DATABASE
    with as_store_refused(file, "may hold data, so move its directory aside first"):
        if not file.parent.exists():
            return
        with closing(schema.connect(file, None, 64, readonly=True)) as connection:
            meta = schema.read_meta(connection)
            if meta.promised or meta.prune_epoch or list(log_table.log_after(connection, 0, 1)):
                raise StoreRefused(folder, "holds a cluster's data: move it aside first")


def highest_serial(folder: Path) -> int:
    """Return the highest sequence number that a stopped node's log can have put on a receipt.

    See node/ledger/references.py.
    A restore often replaces damaged disks, so this reads up to the first damage and ignores it.
    """
    file, index, offset = folder / DISK / DATABASE, 0, 0
    with (
        suppress(StoreRefused, PayloadError, OSError),
        as_store_refused(file, "cannot be read"),
        closing(schema.connect(file, None, _CACHE_KIB, readonly=True)) as connection,
    ):
        base = schema.read_meta(connection).base
        index = base.index
        for entry in log_table.verify_chain(log_table.log_after(connection, index), base):
            index = entry.index
            if entry.payload:
                offset = decode_batch(entry.payload).reference_offset
    return index + offset


def install_disk(image: IO[bytes], folder: Path) -> None:
    """Create a stopped node's data files from a ledger image restored from a backup.

    The image is a forked `LedgerImage`. Raises `StoreRefused`.
    """
    unfinished = folder / "disk.new"
    with ExitStack() as cleanup:
        cleanup.callback(Lock(folder).release)
        check_unused(folder)
        cleanup.callback(shutil.rmtree, unfinished, ignore_errors=True)
        with as_store_refused(folder, "cannot create the data files"):
            shutil.rmtree(unfinished, ignore_errors=True)
            unfinished.mkdir()
            with (unfinished / DATABASE).open("wb") as file:
                shutil.copyfileobj(image, file, 1 << 20)
                file.flush()
                os.fsync(file.fileno())
            _assign_disk_id(unfinished)
            sync_folder(unfinished)
            shutil.rmtree(folder / DISK, ignore_errors=True)
            unfinished.rename(folder / DISK)
            sync_folder(folder)


def _assign_disk_id(disk: Path) -> None:
    """Give a restored database a random disk id, and create its high-water file."""
    schema.check_header(disk / DATABASE, schema.APPLICATION_ID)
    snapshot.check_size(disk / DATABASE)
    with closing(apsw.Connection(str(disk / DATABASE))) as connection:
        meta = msgspec.structs.replace(schema.read_meta(connection), disk_id=secrets.token_hex(16))
        connection.execute(*meta.update()).fetchall()
        connection.pragma("journal_mode", "wal")
        has_checksums = pages.has_checksums(connection)  # an earlier release's image has none
    mark = hard_state.Mark(meta.disk_id, 0, meta.applied_index, meta.base.hash)
    # The image was checked in full, so the node may start at once and scrub in the background.
    hard_state.create(disk / HIGH_WATER, mark, hard_state.CLOSED, has_checksums=has_checksums)
