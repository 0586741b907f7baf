"""Pre-populates a local PostgreSQL cluster with a large ledger, for `kessai bench --settled`.

The real ledger rules produce the rows, which are streamed into COPY.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final

import msgspec

from deploy.clusters.clock import Clock
from deploy.local.postgres.patroni import SUPERUSER
from deploy.topology import Topology
from loadtest.runs.preload import log
from loadtest.stress.closed_loop import BenchError
from node.ledger.apply import apply_payload
from node.ledger.tables import MemoryStorage, Table
from node.postgres.connection import Connection, connect
from node.postgres.errors import DatabaseError
from node.postgres.payments import Payment, to_payment
from node.postgres.schema import HAS_META, exclusive_transaction, migrate
from node.postgres.transfer import LOAD_IDLE_S

# FREEZE saves vacuum from rewriting every page during the measurements.
_COPY: Final = f"COPY payments ({', '.join(Payment.__struct_fields__)}) FROM STDIN (FREEZE)"
_REPLAY_TIMEOUT_S: Final = 1800.0
_PATIENT: Final = "connect_timeout=60"  # the servers are busy
_REPORT_EVERY: Final = 1_000_000
_INDEXES: Final = """
SELECT coalesce('ALTER TABLE payments DROP CONSTRAINT ' || conname,
        'DROP INDEX ' || indexrelid::regclass),
    coalesce('ALTER TABLE payments ADD ' || pg_get_constraintdef(oid), pg_get_indexdef(indexrelid))
FROM pg_index LEFT JOIN pg_constraint ON conindid = indexrelid WHERE indrelid = 'payments'::regclass
"""


def fill_cluster(topology: Topology, payments: int, report: Callable[[str], None]) -> None:
    """Preload a new Patroni cluster's ledger, and wait until every server has written it."""
    try:
        fill(f"{topology.database_dsn} {_PATIENT}", topology.cluster, payments, report)
        report("waiting for the standbys and checkpoints")
        for server in topology.database_servers:
            _checkpoint(f"{topology.local_dsn(server, user=SUPERUSER)} {_PATIENT}")
    except DatabaseError as problem:
        raise BenchError(f"cannot write {payments:,} payments: {problem}") from problem


def fill(dsn: str, cluster: str, payments: int, report: Callable[[str], None]) -> None:
    """Preload an empty PostgreSQL database with a ledger of `payments` generated sales."""
    with exclusive_transaction(dsn, LOAD_IDLE_S) as connection:
        migrate(connection, cluster)  # COPY FREEZE refuses a table that existed before
        # Gigabytes of unwritten pages would stall etcd's fsyncs at the next checkpoint.
        connection.execute("SET backend_flush_after = '2MB'; SET maintenance_work_mem = '256MB'")
        with _without_indexes(connection), connection.cursor().copy(_COPY.encode()) as copy:
            rows, written = _StreamedRecords(copy.write_row), 0
            for entry in log(payments):
                written += len(apply_payload(rows, entry.index, entry.payload))
                if written % _REPORT_EVERY == 0:
                    report(f"preloaded {written:,} of {payments:,} payments")
        with connection.cursor().copy("COPY ledger (tab, key, value) FROM STDIN") as copy:
            for table in Table:
                for key, value in rows.scan(table):
                    copy.write_row((table.value, key, value))
        connection.execute("INSERT INTO writer VALUES ('', %s, 0, 0)", (entry.index,))
        connection.execute("SELECT setval('batch_index', %s)", (entry.index,))
    with connect(dsn) as connection:
        connection.execute("VACUUM ANALYZE payments, ledger")


@contextmanager
def _without_indexes(connection: Connection) -> Iterator[None]:
    """Drop the indexes during a bulk load, since rebuilding them is cheaper than updating them."""
    statements = connection.execute(_INDEXES).fetchall()
    for drop, _ in statements:
        connection.execute(drop)
    yield
    for _, create in statements:
        connection.execute(create)


def _checkpoint(dsn: str) -> None:
    """Wait until the ledger's tables reach a PostgreSQL server, then run CHECKPOINT on it."""
    with connect(dsn, primary=False) as connection:
        if not Clock().wait(
            lambda: connection.execute(HAS_META).fetchone() == (True,), _REPLAY_TIMEOUT_S, 0.5
        ):
            raise BenchError("a standby did not replay the preloaded ledger")
        connection.execute("CHECKPOINT")


class _StreamedRecords(MemoryStorage):
    """Keeps the small tables in memory. Records are written out and never read."""

    def __init__(self, write_row: Callable[[Sequence[object]], None]) -> None:
        super().__init__()
        self._write_row = write_row

    def put(self, table: Table, rows: Sequence[tuple[str, bytes]]) -> None:
        """Stream payment records to the database, and keep other rows in memory."""
        if table is not Table.RECORD:
            super().put(table, rows)
            return
        for key, value in rows:
            self._write_row(msgspec.structs.astuple(to_payment(key, value)))
