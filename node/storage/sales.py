"""Reads one merchant's business day from a replica, for the sales site.

Keys start with terminal and business date, so the existing index finds a terminal's day and
payments maintain no further one. Only the merchants' terminals have to be discovered.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager
from typing import Any, Final, NamedTuple

import apsw
import msgspec

from node.ledger.tables import LedgerStorage, Record, Table, decode_record, decode_text, terminal_of
from node.storage.errors import SnapshotFailed, StoreClosed, StoreFailed
from node.storage.ledger_tables import last_rowid, read_prefix
from node.storage.schema import TABLE_NUMBER
from node.storage.store import Store

READ_ERRORS: Final = (SnapshotFailed, StoreClosed, StoreFailed)

_CATCH_UP_ROWS: Final = 100_000
"""With more new rows than this, probing each terminal again is cheaper than reading them."""

_BATCH_ROWS: Final = 1000
"""Rows per statement. Each returns one row, for the reason given in `ledger_tables`."""

_TABLES: Final = {"record": TABLE_NUMBER[Table.RECORD], "owner": TABLE_NUMBER[Table.OWNER]}

# The records in a range of rowids, as one MessagePack array.
_ADDED: Final = """
SELECT unhex(printf('DD%08X%s', count(*), group_concat(hex(value), ''))) FROM ledger NOT INDEXED
WHERE rowid > :after AND rowid <= :after + :rows AND tab = :record
"""

# A skip scan over the terminals. "/" is the character after ".".
_DAY: Final = """SELECT value FROM ledger WHERE tab = :record
    AND key > id || '.' || :day || '.' AND key < id || '.' || :day || '/'"""
_NEXT: Final = """SELECT substr(key, 1, instr(key, '.') - 1) FROM ledger
    WHERE tab = :record AND key > {} ORDER BY key LIMIT 1"""
_PROBE: Final = f"""
WITH RECURSIVE terminal (id) AS (
    SELECT ({_NEXT.format(":after")})
    UNION
    SELECT ({_NEXT.format("id || '/'")}) FROM terminal LIMIT :rows
)
SELECT max(id || '/'), json_group_array(json_array(
    id, hex(({_DAY} ORDER BY key LIMIT 1)), hex(({_DAY} ORDER BY key DESC LIMIT 1)),
    hex((SELECT value FROM ledger WHERE tab = :owner AND key = id))
)) FILTER (WHERE EXISTS ({_DAY})) FROM terminal
"""

_decode_records = msgspec.msgpack.Decoder(list[Record]).decode


class MerchantDay(NamedTuple):
    """A consistent view of the ledger, and the rows of table RECORD that may be the merchant's."""

    ledger: LedgerStorage
    as_of_ms: int
    records: Iterator[tuple[str, bytes]]


OpenDay = Callable[[str, int], AbstractContextManager[MerchantDay]]
"""Opens a merchant's business date (YYYYMMDD). It blocks."""


class SalesReader:
    """Caches the terminals that each merchant has used. Use it from one thread."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._terminals: dict[str, set[str]] = defaultdict(set)
        self._probed_days: set[int] = set()
        self._last_rowid = 0
        self._last_row: object = None

    @contextmanager
    def open_day(self, merchant: str, day: int) -> Iterator[MerchantDay]:
        """Open a consistent view of a merchant's business day. Raises one of `READ_ERRORS`."""
        view, as_of_ms = self._store.open_view().result()
        with closing(view), self._store.guard():
            self._index_new_rows(view.connection)
            if day not in self._probed_days:
                self._discover_terminals(view.connection, day)
            records = (
                row
                for terminal in sorted(self._terminals.get(merchant, ()))
                for row in read_prefix(view.connection, Table.RECORD, f"{terminal}.{day}.")
            )
            # Installing a snapshot advances only the second of these times.
            yield MerchantDay(view.rows, max(as_of_ms, view.meta.prune_stamp_ms), records)

    def _index_new_rows(self, connection: apsw.Connection) -> None:
        """Map the terminals of newly added rows to merchants, or reset after a snapshot."""
        last = last_rowid(connection)
        renumbered = _key_at_rowid(connection, self._last_rowid) != self._last_row
        if renumbered or last - self._last_rowid > _CATCH_UP_ROWS:
            self._probed_days.clear()
        else:
            for after in range(self._last_rowid, last, _BATCH_ROWS):
                self._remember_terminals(
                    _decode_records(_query_batch(connection, _ADDED, after=after)[0])
                )
        self._last_rowid, self._last_row = last, _key_at_rowid(connection, last)

    def _discover_terminals(self, connection: apsw.Connection, day: int) -> None:
        """Find the merchants that used each terminal on `day`.

        A terminal's whole day is read only if its first record, last record and owner disagree.
        """
        for terminal, *ends, owner in _terminals_of_day(connection, day):
            merchants = {decode_record(bytes.fromhex(end)).merchant for end in ends}
            if owner:
                merchants.add(decode_text(bytes.fromhex(owner)))
            if len(merchants) == 1:
                self._terminals[merchants.pop()].add(terminal)
            else:
                rows = read_prefix(connection, Table.RECORD, f"{terminal}.{day}.")
                self._remember_terminals(decode_record(value) for _, value in rows)
        self._probed_days.add(day)

    def _remember_terminals(self, records: Iterable[Record]) -> None:
        """Add each record's terminal to the known terminals of its merchant."""
        for record in records:
            self._terminals[record.merchant].add(terminal_of(record.receipt.key))


def _terminals_of_day(connection: apsw.Connection, day: int) -> Iterator[list[str]]:
    """Each terminal used on `day`, with its first record, last record and owner in hexadecimal."""
    after: str | None = ""
    while after is not None:
        after, found = _query_batch(connection, _PROBE, after=after, day=day)
        yield from msgspec.json.decode(found)


def _query_batch(
    connection: apsw.Connection, query: str, **arguments: int | str
) -> tuple[Any, ...]:
    """Run a query with the batch size and table numbers bound, and return its first row."""
    return connection.execute(query, {"rows": _BATCH_ROWS, **_TABLES, **arguments}).fetchall()[0]


def _key_at_rowid(connection: apsw.Connection, rowid: int) -> object:
    """Look up the table and key of the ledger row with this SQLite rowid."""
    return connection.execute("SELECT tab, key FROM ledger WHERE rowid = ?", (rowid,)).fetchall()
