"""Reads the whole ledger from one consistent snapshot of a primary or a standby."""

from collections.abc import Collection, Generator, Iterator, Sequence
from contextlib import closing, contextmanager
from itertools import count, islice
from typing import Final

import msgspec

from node.ledger.audit import digest
from node.ledger.tables import Table
from node.postgres.connection import Connection, connect, database_errors
from node.postgres.damage import DECODE_ERRORS, unreadable_keys
from node.postgres.errors import DatabaseError, DataDamaged
from node.postgres.numbering import READ_MARKER, Marker
from node.postgres.payments import is_payment, to_payment
from node.postgres.schema import read_meta
from node.replication.log import Entry
from node.storage.audit import AuditReport, Progress, audit_ledger, summarise
from node.storage.export import export_lines
from node.storage.schema import Meta
from node.storage.snapshot import FrozenLedger

_AUDIT_PASSES: Final = 5
_FETCH_ROWS: Final = 2000
_EDITED_COLUMNS: Final = """
SELECT derived.key, string_agg(field.key, ', ')
FROM json_populate_recordset(NULL::payments, %s) derived,
    LATERAL (SELECT p FROM payments p WHERE p.key = derived.key AND p <> derived LIMIT 1) stored,
    jsonb_each(to_jsonb(stored.p)) field
WHERE field.value <> to_jsonb(derived) -> field.key GROUP BY 1
"""
_UNINDEXED: Final = """
SELECT 'record', key FROM payments stored
WHERE ARRAY[ctid] <> ARRAY(SELECT ctid FROM payments WHERE key = stored.key)
UNION ALL
SELECT tab, key FROM ledger stored
WHERE ARRAY[ctid] <> ARRAY(SELECT ctid FROM ledger WHERE tab = stored.tab AND key = stored.key)
LIMIT 5
"""
_ROWS: Final = """
SELECT key, value FROM (
    SELECT key, value FROM ledger WHERE tab = %(table)s
    UNION ALL
    SELECT key, record FROM payments WHERE %(table)s = 'record'
) stored
"""
_RANGE: Final = """
(SELECT key, value FROM ledger WHERE tab = %(table)s AND key > %(after)s AND key < %(end)s
    ORDER BY key LIMIT %(rows)s)
UNION ALL
(SELECT key, record FROM payments WHERE %(table)s = 'record' AND key > %(after)s AND key < %(end)s
    ORDER BY key LIMIT %(rows)s)
ORDER BY key LIMIT %(rows)s
"""


class Snapshot:
    """A read-only `LedgerStorage` over a transaction in which the ledger does not change."""

    def __init__(self, connection: Connection) -> None:
        self.meta = read_meta(connection)
        ((self.index, self.stamp_ms),) = connection.execute(
            "SELECT coalesce(max(batch_index), 0), coalesce(max(stamp_ms), 0) FROM writer"
        )
        self._connection = connection
        self._cursors = count()

    def get(self, table: Table, keys: Collection[str]) -> dict[str, bytes]:
        """Return the rows of a ledger table that exist among `keys`."""
        arguments = {"table": table.value, "keys": list(keys)}
        found = self._connection.execute(_ROWS + "WHERE key = ANY (%(keys)s)", arguments)
        return dict(found.fetchall())

    def put(self, table: Table, rows: Sequence[tuple[str, bytes]]) -> None:
        """Raise `TypeError`, because a snapshot is read-only."""
        raise TypeError("a snapshot is read-only")

    def scan(self, table: Table) -> Generator[tuple[str, bytes]]:
        """Yield every row of a ledger table in key order."""
        return self._stream_query_rows(_ROWS + "ORDER BY key", table=table.value)

    def read_range(self, table: Table, after: str, end: str) -> dict[str, bytes]:
        """Return the first rows with `after` < key < `end`. Set `USE_INDEX_ORDER` beforehand."""
        arguments = {"table": table.value, "after": after, "end": end, "rows": _FETCH_ROWS}
        return dict(self._connection.execute(_RANGE, arguments, binary=True).fetchall())

    def payments_of(self, merchant: str, day: int) -> Generator[tuple[str, bytes]]:
        """Yield a merchant's encoded payment records for one business date (YYYYMMDD)."""
        return self._stream_query_rows(
            "SELECT key, record FROM payments "
            "WHERE merchant = %(merchant)s AND business_date = %(day)s::date ORDER BY key",
            merchant=merchant,
            day=str(day),
        )

    def _stream_query_rows(self, query: str, **arguments: str) -> Generator[tuple[str, bytes]]:
        """Yield a query's rows from a server-side cursor, fetching them in chunks."""
        with self._connection.cursor(f"scan_{next(self._cursors)}", binary=True) as cursor:
            cursor.execute(query, arguments)
            while rows := cursor.fetchmany(_FETCH_ROWS):
                yield from rows

    def count_rows(self) -> int:
        """The total number of rows in the `ledger` and `payments` tables."""
        ((rows,),) = self._connection.execute(
            "SELECT (SELECT count(*) FROM ledger) + (SELECT count(*) FROM payments)"
        )
        return int(rows)

    def edited_payments(self, progress: Progress) -> list[str]:
        """Describe the first rows of `payments` whose typed columns differ from their record."""
        with closing(self.scan(Table.RECORD)) as records:
            while rows := list(islice(records, _FETCH_ROWS)):
                progress.advance(len(rows))
                derived = [to_payment(*row) for row in rows if is_payment(Table.RECORD, row[0])]
                text = msgspec.json.encode(derived).decode()
                if found := self._connection.execute(_EDITED_COLUMNS, (text,)).fetchall():
                    return [
                        f"payments {key}: {names} edited outside Kessai" for key, names in found
                    ]
        return []

    def unindexed_rows(self) -> list[str]:
        """Describe the first rows that a lookup by key does not find, or finds twice."""
        with self._connection.transaction(force_rollback=True):
            self._connection.execute("SET LOCAL enable_seqscan = off")  # lookups must use the index
            found = self._connection.execute(_UNINDEXED).fetchall()
        return [f"{table} {key}: the primary key's index is damaged" for table, key in found]

    def unreadable_rows(self) -> list[str]:
        """Describe the first rows of each table that cannot be decoded."""
        found: list[str] = []
        for table in Table:
            with closing(self.scan(table)) as rows:
                keys = islice(unreadable_keys(table, rows), 5)
                found += (f"{table} {key}: cannot be read" for key in keys)
        return found

    def audit(self, progress: Progress | None = None) -> AuditReport:
        """Check the indexes, and the totals, balances and typed columns against the records.

        Damage becomes the report's problem. A damaged page also aborts the transaction.
        """
        progress = progress or Progress()
        report = AuditReport(self.index, b"", b"", "{}", 0, "")
        try:
            with database_errors():
                progress.total = _AUDIT_PASSES * self.count_rows()
                problems = self.unindexed_rows()
                try:
                    report = audit_ledger(self.to_frozen_ledger(b""), progress)
                    problems += [report.problem] if report.problem else []
                    problems = problems or self.edited_payments(progress)
                except DECODE_ERRORS as problem:
                    problems += self.unreadable_rows() or [f"a ledger row is damaged: {problem!r}"]
        except DataDamaged as problem:
            problems = [str(problem)]
        return msgspec.structs.replace(
            report, chain_hash=report.ledger_digest, problem=summarise(problems)
        )

    def highest_index(self) -> int:
        """Return the last batch number used, or the number that numbering jumped to if higher.

        A copy of the ledger must continue above it.
        """
        ((marker,),) = self._connection.execute(b"SELECT " + READ_MARKER)
        return int(max(self.index, Marker.decode(marker).floor))

    def to_frozen_ledger(self, chain_hash: bytes, index: int = 0) -> FrozenLedger:
        """Return this snapshot as a `FrozenLedger`, the read-only view that the SQLite code uses.

        The `FrozenLedger` has an empty log that ends at `index`.
        """
        last = Entry(index or self.index, 0, b"", chain_hash)
        meta = Meta("", cluster_id=self.meta.cluster_id, applied_index=last.index)
        return FrozenLedger(
            meta.with_prune_point(last, self.stamp_ms), last, self, lambda: iter(()), lambda: None
        )


@contextmanager
def open_snapshot(dsn: str) -> Iterator[Snapshot]:
    """Open a read-only ledger snapshot on the server that `dsn` selects. Raises `DatabaseError`."""
    with connect(dsn, primary=False) as connection, snapshot_on(connection) as snapshot:
        yield snapshot


@contextmanager
def snapshot_on(connection: Connection) -> Iterator[Snapshot]:
    """Open a read-only ledger snapshot in a new transaction of an existing connection."""
    with connection.transaction():
        connection.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ, READ ONLY")
        # An abandoned snapshot would keep vacuum from removing old row versions.
        connection.execute("SET LOCAL idle_in_transaction_session_timeout = '5min'")
        try:
            yield Snapshot(connection)
        except msgspec.MsgspecError as problem:
            raise DatabaseError(f"a ledger row is damaged: {problem}") from problem


def audit(dsn: str, progress: Progress | None = None) -> AuditReport:
    """Audit the ledger on whichever server `dsn` selects. Raises `DatabaseError`."""
    with open_snapshot(dsn) as snapshot:
        return snapshot.audit(progress)


def export(dsn: str, name: str) -> Generator[str]:
    """Yield the ledger as JSON lines (`node.storage.export`), labelled as replica `name`."""
    with open_snapshot(dsn) as snapshot:
        yield from export_lines(snapshot.to_frozen_ledger(digest(snapshot)), name)
