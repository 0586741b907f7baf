"""Moves a ledger between the engines, so that at most one of them can take payments."""

import secrets
import tempfile
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path

import msgspec

from coordinator.configuration import Configuration, ReplicaId
from coordinator.runtime.atomic_files import (
    sync_folder,
)
from coordinator.runtime.installation import doc_path
from node.ledger.audit import digest
from node.ledger.references import failover_offset
from node.postgres import schema, transfer
from node.postgres.binding import bind
from node.postgres.connection import Connection, connect
from node.postgres.errors import DatabaseError
from node.postgres.snapshot import Snapshot, snapshot_on
from node.replication.log import Entry
from node.storage import offline
from node.storage.errors import StoreRefused, as_store_refused
from node.storage.recovery import DISK, IMPORTED, Lock


class Moved(msgspec.Struct, frozen=True):
    """The ledger that was moved. `digest` is that of a full audit, in hexadecimal."""

    index: int
    digest: str


def import_ledger(
    folders: Mapping[str, Path], configuration: Configuration, dsn: str, cluster: str
) -> Moved:
    """Import the stopped nodes' embedded ledger into PostgreSQL, and set their disks aside.

    Can be repeated after an interruption at any point. Raises `DatabaseError`, `StoreRefused`.
    """
    resuming = transfer.reserve(dsn, cluster) == configuration.cluster_id
    with ExitStack() as locks:
        for folder in filter(Path.exists, folders.values()):
            locks.callback(Lock(folder).release)
        # Every acknowledged entry is in the most recent log of the active site's in-sync set.
        ends = dict(
            _find_disk(folders[each.node], each, resuming) for each in configuration.active_set
        )
        newest = max(ends, key=lambda disk: (ends[disk].epoch, ends[disk].index))
        with offline.ledger_at_end_of_log(newest) as source:
            # The database adds no offset to its indexes, so they continue after the last serial.
            skipped = configuration.reference_base + failover_offset(len(configuration.given_up))
            index = source.last.index + skipped
            last = msgspec.structs.replace(source.last, index=index)
            ledger = msgspec.structs.replace(source, last=last)
            stamp_ms = ledger.meta.prune_stamp_ms
            copied = transfer.load(dsn, cluster, ledger, configuration.log_format, stamp_ms)
        for folder in folders.values():
            _mark_disk_imported(folder, ledger.meta.cluster_id)
    transfer.finish(dsn, ledger.meta.cluster_id, ledger.last.index)
    return Moved(ledger.last.index, copied.hex())


def _find_disk(folder: Path, replica: ReplicaId, resuming: bool) -> tuple[Path, Entry]:
    """Find an in-sync replica's disk directory, and return it with its last log entry.

    A disk that was set aside is stale, unless the import that did so never finished.
    """
    for disk in (*folder.glob(DISK), *(folder.glob(f"{IMPORTED}*") if resuming else ())):
        recovered = offline.inspect_disk(disk)
        if recovered.meta.disk_id == replica.disk:
            return disk, recovered.end
    raise StoreRefused(folder, f"the in-sync disk {replica} is missing, or was already imported")


def _mark_disk_imported(folder: Path, cluster_id: str) -> None:
    """Rename a node's `disk` folder to `imported-*` after its ledger has moved to PostgreSQL.

    The data directory also records the ledger's id, so that its node serves no other ledger.
    """
    with as_store_refused(folder, "cannot set the disk aside"):
        if (folder / DISK).exists():
            bind(folder, cluster_id)
            (folder / DISK).rename(folder / f"{IMPORTED}{secrets.token_hex(4)}")
            sync_folder(folder)


def dump_ledger(dsn: str, cluster: str, file: Path, *, retire: bool = False) -> Moved:
    """Audit the PostgreSQL ledger and export it to a new snapshot file.

    `retire` first stops all payments on the database for good.

    Raises `DatabaseError`, also if the ledger fails its audit, and `StoreRefused`.
    """
    with as_store_refused(file, "cannot be written"):
        if file.exists():
            raise StoreRefused(file, "already exists")
        with tempfile.TemporaryDirectory(prefix=".dump-", dir=file.parent) as scratch:
            part = Path(scratch) / file.name
            part.touch(0o600)
            # One connection: a second one could reach a deposed primary, whose ledger is stale.
            with connect(dsn) as connection:
                if retire:
                    with snapshot_on(connection) as snapshot:  # fail while payments continue
                        _require_intact(snapshot, cluster)
                    schema.retire(connection, cluster)
                moved = _write_dump(connection, cluster, part)
            part.rename(file)
        sync_folder(file.parent)
    return moved


def _write_dump(connection: Connection, cluster: str, file: Path) -> Moved:
    """Audit the PostgreSQL ledger, and write it to a snapshot file."""
    with snapshot_on(connection) as snapshot:
        _require_intact(snapshot, cluster)
        ledger = snapshot.to_frozen_ledger(digest(snapshot), snapshot.highest_index())
        offline.write_snapshot(ledger, file)
    return Moved(ledger.last.index, ledger.last.hash.hex())


def _require_intact(snapshot: Snapshot, cluster: str) -> None:
    """Raise `DatabaseError` unless the ledger is this cluster's and passes its audit.

    A dump gives every row a new checksum, so replicas would trust a damaged one.
    """
    snapshot.meta.check_owner(cluster)
    if snapshot.meta.state != "retired":
        snapshot.meta.check_ready()
    if problem := snapshot.audit().problem:
        raise DatabaseError(
            f"the ledger fails its audit, so no dump was written: {problem}; "
            f"see {doc_path('operations/database.md')}"
        )
