"""Pre-populates a local PostgreSQL cluster with a large ledger, for `kessai bench --settled`.

The real ledger rules produce the rows, which are streamed into COPY.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import Final

import msgspec

from deploy.local.postgres.patroni import SUPERUSER
from deploy.topology import Topology
from loadtest.bench.ledger import log
from loadtest.stress.closed_loop import BenchError
from node.ledger.apply import apply_payload
from node.ledger.tables import MemoryStorage, Table
from node.postgres.connection import connect
from node.postgres.errors import DatabaseError
from node.postgres.payments import Payment, to_payment
from node.postgres.schema import HAS_META, exclusive_transaction, migrate

# FREEZE saves vacuum from rewriting every page during the measurements.
_COPY: Final = f"COPY payments ({', '.join(Payment.__struct_fields__)}) FROM STDIN (FREEZE)"
_REPLAY_TIMEOUT_S: Final = 1800.0


def fill_cluster(topology: Topology, payments: int) -> None:
    """Fills a new Patroni cluster, and waits until every server has finished writing."""
    try:
        fill(topology.database_dsn, topology.cluster, payments)
        for server in topology.database_servers:
            _checkpoint(topology.local_dsn(server, user=SUPERUSER))
    except DatabaseError as problem:
        raise BenchError(f"cannot write {payments:,} payments: {problem}") from problem


def fill(dsn: str, cluster: str, payments: int) -> None:
    """Writes the ledger of `log(payments)` to an empty database."""
    with exclusive_transaction(dsn) as connection:
        migrate(connection, cluster)  # COPY FREEZE refuses a table that existed before
        with connection.cursor().copy(_COPY.encode()) as copy:
            rows = _StreamedRecords(copy.write_row)
            for entry in log(payments):
                apply_payload(rows, entry.index, entry.payload)
        with connection.cursor().copy("COPY ledger (tab, key, value) FROM STDIN") as copy:
            for table in Table:
                for key, value in rows.scan(table):
                    copy.write_row((table.value, key, value))
        connection.execute("INSERT INTO writer VALUES ('', %s, 0, 0)", (entry.index,))
        connection.execute("SELECT setval('batch_index', %s)", (entry.index,))
    with connect(dsn) as connection:
        connection.execute("VACUUM ANALYZE payments, ledger")


def _checkpoint(dsn: str) -> None:
    deadline = time.monotonic() + _REPLAY_TIMEOUT_S
    with connect(dsn, primary=False) as connection:
        while connection.execute(HAS_META).fetchone() != (True,):
            if time.monotonic() > deadline:
                raise BenchError("a standby did not replay the preloaded ledger")
            time.sleep(0.5)
        connection.execute("CHECKPOINT")


class _StreamedRecords(MemoryStorage):
    """Keeps the small tables in memory. Records are written out and never read."""

    def __init__(self, write_row: Callable[[Sequence[object]], None]) -> None:
        super().__init__()
        self._write_row = write_row

    def put(self, table: Table, rows: Sequence[tuple[str, bytes]]) -> None:
        if table is not Table.RECORD:
            super().put(table, rows)
            return
        for key, value in rows:
            self._write_row(msgspec.structs.astuple(to_payment(key, value)))
