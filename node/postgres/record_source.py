"""Finds records through the indexes by key and by RRN, for `node.storage.selection`.

Each page is a statement of its own. A long snapshot would delay the cleanup of totals and balances,
or be cancelled by a standby's replay.
"""

from collections.abc import Collection, Generator, Sequence
from typing import Final, LiteralString

from kessai_wire.services import ACQUIRED_SERVICES
from node.ledger.commands import Service
from node.ledger.tables import LedgerStorage, Record, Table, decode_record
from node.postgres.connection import USE_INDEX_ORDER, Connection
from node.postgres.damage import DECODE_ERRORS
from node.postgres.errors import DatabaseError
from node.postgres.snapshot import snapshot_on
from node.postgres.standby import connect_for_reading
from node.storage import selection
from node.storage.selection import Pages, Rank, RankOf, Selection

_LAST_RRN: Final = 16**12 - 1
_BY_KEYS: Final = "SELECT record FROM payments WHERE key = ANY (%s)"
_KEY_RANGE: Final = """SELECT record FROM (
    (SELECT key, record FROM payments WHERE key > %s AND key < %s ORDER BY key LIMIT %s)
    UNION ALL SELECT key, value FROM ledger WHERE tab = 'record' AND key > %s AND key < %s
) found ORDER BY key LIMIT %s"""
# A tombstone has the RRN of its reversal.
_RRN_RANGE: Final = """SELECT record FROM payments WHERE rrn > %s AND rrn <= %s
ORDER BY rrn FETCH FIRST (%s) ROWS WITH TIES"""
_WIDEN: Final = """SELECT
    (SELECT rrn FROM payments WHERE rrn <= %s ORDER BY rrn DESC LIMIT 1 OFFSET %s),
    (SELECT rrn FROM payments WHERE rrn > %s ORDER BY rrn LIMIT 1 OFFSET %s)"""
_OF_MERCHANT: Final = """SELECT record FROM payments
WHERE merchant = %s AND service = ANY (%s) AND type = ANY (%s)
ORDER BY business_date DESC LIMIT 1"""
_TERMINALS: Final = """
WITH RECURSIVE found (id) AS (
    (SELECT terminal FROM payments WHERE key > %(after)s ORDER BY key LIMIT 1)
    UNION ALL SELECT (SELECT terminal FROM payments WHERE key > id || '/' ORDER BY key LIMIT 1)
    FROM found WHERE id IS NOT NULL
)
SELECT id, (SELECT key FROM payments WHERE key > id || '.' || %(date)s || '.'
    AND key < id || '.' || %(date)s || '/' ORDER BY key LIMIT 1) IS NOT NULL
FROM found WHERE id IS NOT NULL LIMIT %(rows)s"""


def export_selection(
    dsn: str, primary_dsn: str, wanted: Selection, node: str
) -> Generator[list[str]]:
    """Export from a standby that is current, or else from the primary. Raises `DatabaseError`."""
    with connect_for_reading(dsn, primary_dsn) as (connection, may_be_behind):
        if may_be_behind:
            raise DatabaseError("no primary responds, so the standby's ledger may be behind")
        try:
            yield from selection.export_selection(DatabaseRecords(connection), wanted, node)
        except DECODE_ERRORS as problem:
            raise DatabaseError(f"a ledger row is damaged: {problem}") from problem


class DatabaseRecords:
    """The `RecordSource` of one export. A record's position is its RRN."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        connection.execute(USE_INDEX_ORDER)

    def copy_tables(self, tables: Collection[Table]) -> tuple[int, LedgerStorage]:
        """Return the newest batch index and these tables, from one snapshot."""
        with snapshot_on(self._connection) as snapshot:
            return snapshot.index, selection.copy_to_memory(snapshot, tables)

    def get(self, keys: Collection[str]) -> list[Record]:
        """Return the records that exist among `keys`."""
        return self._read_page(_BY_KEYS, list(keys))

    def read_range(self, after: str, end: str) -> list[Record]:
        """Return a page of the records with `after` < key < `end`."""
        values = (after, end, selection.PAGE_ROWS)
        return self._read_page(_KEY_RANGE, *values, *values)

    def list_terminals(self, after: str, date: str) -> list[tuple[str, bool]]:
        """List the next terminals by a skip scan, and whether each has used `date`."""
        values = {"after": after, "date": date, "rows": selection.PAGE_ROWS}
        return self._connection.execute(_TERMINALS, values).fetchall()

    def scan_ranks(self, rank_of: RankOf, ranges: Sequence[tuple[Rank, Rank]]) -> Pages:
        """Yield the records with these ranks, and a margin for those that were long pending."""

        def rank_after(position: int) -> Rank | None:
            """Return the rank of the next record."""
            page = self._read_page(_RRN_RANGE, _to_rrn(position), _to_rrn(_LAST_RRN), 1)
            return rank_of(page[0]) if page else None

        margin = selection.PENDING_ROWS_MAX
        read_to = ""
        for first, last in selection.locate_ranks(rank_after, _LAST_RRN, ranges):
            values = (_to_rrn(first), margin, _to_rrn(last), margin)
            ((start, stop),) = self._connection.execute(_WIDEN, values)
            stop = max(stop or _to_rrn(_LAST_RRN), read_to)
            yield from self._scan_after(max(start or "", read_to), stop)
            read_to = stop

    def scan_rrns(self, ranges: Sequence[tuple[str, str]]) -> Pages:
        """Yield the records in these ranges of RRNs."""
        for first, last in ranges:
            yield from self._scan_after(_to_rrn(int(first, 16) - 1), last)

    def scan_merchant(self, merchant: str) -> Pages:
        """Yield one card record of a merchant."""
        services = [Service(each).name for each in ACQUIRED_SERVICES]
        types = [each.name for each in selection.CARD_TYPES]
        yield self._read_page(_OF_MERCHANT, merchant, services, types)

    def _scan_after(self, after: str, last: str) -> Pages:
        """Yield the records with `after` < RRN <= `last`."""
        limit = selection.PAGE_ROWS
        while len(page := self._read_page(_RRN_RANGE, after, last, limit)) >= limit:
            yield page
            after = page[-1].receipt.rrn
        yield page

    def _read_page(self, query: LiteralString, *values: object) -> list[Record]:
        """Return a query's records."""
        rows = self._connection.execute(query, values, binary=True).fetchall()
        return [decode_record(value) for (value,) in rows]


def _to_rrn(position: int) -> str:
    """Return the RRN that is nearest to a position."""
    return f"{max(0, min(position, _LAST_RRN)):012X}"
