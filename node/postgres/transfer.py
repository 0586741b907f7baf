"""Bulk-loads an embedded ledger into PostgreSQL."""

from typing import Final

import msgspec

from node.ledger.audit import digest
from node.ledger.tables import LedgerStorage, Table
from node.postgres.connection import Connection
from node.postgres.errors import DatabaseError
from node.postgres.payments import Payment, is_payment, to_payment
from node.postgres.schema import exclusive_transaction, migrate, read_meta, start_numbering
from node.postgres.snapshot import Snapshot
from node.storage.snapshot import FrozenLedger

LOAD_IDLE_S: Final = 600
"""No payments wait for a bulk load, so it may pause for longer than other transactions."""

_COPY_PAYMENTS: Final = f"COPY payments ({', '.join(Payment.__struct_fields__)}) FROM STDIN"


def reserve(dsn: str, cluster: str) -> str:
    """Create the schema if necessary, and keep nodes from using it until an import is finished.

    Returns its cluster id. Raises `DatabaseError` if it holds a ledger that has been in use.
    """
    with exclusive_transaction(dsn) as connection:
        _mark_importing(connection, cluster)
        return read_meta(connection).cluster_id


def _mark_importing(connection: Connection, cluster: str) -> None:
    """Set up the schema and set its state to "importing"; raise if it already holds a ledger."""
    if migrate(connection, cluster).state != "importing" and Snapshot(connection).index:
        raise DatabaseError("the database already holds a ledger: import into an empty database")
    connection.execute("UPDATE meta SET state = 'importing'")


def load(dsn: str, cluster: str, source: FrozenLedger, log_format: int, stamp_ms: int) -> bytes:
    """Copy a ledger into PostgreSQL in one transaction, verify the copy, and return its digest.

    Replaces an unfinished import. Nodes serve only after `finish`.
    Raises `DatabaseError`.
    """
    expected, index = digest(source.rows), source.last.index
    with exclusive_transaction(dsn, LOAD_IDLE_S) as connection:
        _mark_importing(connection, cluster)
        connection.execute("TRUNCATE ledger, payments, writer")
        _copy(connection, source.rows)
        connection.execute("INSERT INTO writer VALUES ('', %s, %s, 0)", (index, stamp_ms))
        start_numbering(connection, index)
        connection.execute(
            "UPDATE meta SET cluster_id = %s, log_format = %s", (source.meta.cluster_id, log_format)
        )
        connection.execute("ANALYZE ledger, payments")
        if digest(Snapshot(connection)) != expected:
            raise DatabaseError("the copy's digest differs from the source's: nothing was imported")
    return expected


def finish(dsn: str, cluster_id: str, index: int) -> None:
    """Complete an import: check that the copied ledger is still there, and mark it ready.

    Nodes may then serve it. Raises `DatabaseError` if the copy is gone.
    """
    with exclusive_transaction(dsn) as connection:
        found = Snapshot(connection)
        if (found.meta.cluster_id, found.index) != (cluster_id, index):
            raise DatabaseError(
                "the database has lost the copy, as after a failover to an asynchronous standby: "
                "rename each node's imported-* directory to disk, and import again"
            )
        connection.execute("UPDATE meta SET state = 'ready'")


def _copy(connection: Connection, rows: LedgerStorage) -> None:
    """Bulk-load all ledger rows into the `payments` and `ledger` tables with COPY."""
    with connection.cursor().copy(_COPY_PAYMENTS.encode()) as copy:
        for key, value in rows.scan(Table.RECORD):
            if is_payment(Table.RECORD, key):
                copy.write_row(msgspec.structs.astuple(to_payment(key, value)))
    with connection.cursor().copy("COPY ledger (tab, key, value) FROM STDIN") as copy:
        for table in Table:
            for key, value in rows.scan(table):
                if not is_payment(table, key):
                    copy.write_row((table.value, key, value))
