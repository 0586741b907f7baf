"""Reads a stopped replica's ledger, and writes any ledger as a snapshot file."""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import apsw
import msgspec

from node.ledger.apply import apply_payload
from node.ledger.commands import PayloadError
from node.ledger.tables import Table
from node.storage import log_table, recovery, schema
from node.storage.database import Database
from node.storage.errors import StoreDamaged, as_store_refused
from node.storage.ledger_tables import PendingRows, ReadRows
from node.storage.scrub import verify_database
from node.storage.snapshot import FrozenLedger


@contextmanager
def _open_and_verify(disk: Path) -> Iterator[tuple[Database, recovery.Recovered]]:
    """Open a stopped node's database, and yield it with the result of the startup checks."""
    database = Database(disk, None)
    try:
        with as_store_refused(database.file, "SQLite cannot read it"):
            yield database, recovery.verify(database, 1)
    finally:
        database.close(tidy=False)


def inspect_disk(disk: Path) -> recovery.Recovered:
    """Read a stopped node's disk id, cluster id and end of log.

    Requires the disk's `Lock`. Raises `StoreRefused`.
    """
    with _open_and_verify(disk) as (_, recovered):
        return recovered


@contextmanager
def ledger_at_end_of_log(disk: Path) -> Iterator[FrozenLedger]:
    """Yield a stopped node's verified ledger, with its unapplied entries applied in memory.

    The view does not include the log.
    Requires the disk's `Lock`. Raises `StoreRefused`.
    """
    with _open_and_verify(disk) as (database, recovered):
        meta, last = recovered.meta, recovered.end
        verify_database(database.connection)
        rows = PendingRows(ReadRows(database.connection))
        try:
            for entry in log_table.log_after(database.connection, meta.applied_index):
                apply_payload(rows, entry.index, entry.payload)
        except PayloadError as problem:
            raise StoreDamaged(str(problem)) from problem
        stamp_ms = log_table.stamp_at(database.connection, meta, last.index)
        yield FrozenLedger(
            meta.with_prune_point(last, stamp_ms), last, rows, lambda: iter(()), lambda: None
        )


def write_snapshot(ledger: FrozenLedger, file: Path) -> None:
    """Write all rows of a ledger, with checksums, to a new SQLite snapshot file.

    The file must be empty, and the ledger must have no log. Raises `StoreRefused`.
    """
    tallies: dict[str, schema.Tally] = {}

    def checksummed_rows(table: Table) -> Iterator[tuple[int, str, bytes, int]]:
        """Yield a table's rows with their checksums, and record its row count and checksum sum."""
        count = crc_sum = 0
        for key, value in ledger.rows.scan(table):
            crc = schema.row_crc(table, key, value)
            count, crc_sum = count + 1, crc_sum + crc
            yield schema.TABLE_NUMBER[table], key, value, crc
        if count:
            tallies[table] = schema.Tally(count, crc_sum % 2**64)

    with (
        as_store_refused(file, "cannot be written"),
        closing(apsw.Connection(str(file))) as connection,
    ):
        connection.pragma("journal_mode", "memory")
        with connection:
            connection.execute(schema.snapshot_tables("main")).fetchall()
            for table in Table:
                connection.executemany(
                    "INSERT INTO ledger VALUES (?, ?, ?, ?)", checksummed_rows(table)
                )
            meta = msgspec.structs.replace(ledger.meta, tallies=tallies)
            connection.execute("INSERT INTO meta VALUES (1, ?, ?)", schema.pack_meta(meta))
