"""Reads one merchant's business day from a replica, for the sales site.

Keys start with terminal and business date, so the existing index finds a terminal's day and
payments maintain no further one. Only the merchants' terminals have to be discovered.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager
from typing import Final, NamedTuple

import apsw

from node.ledger.tables import LedgerStorage, Table, decode_record, decode_text, terminal_of
from node.storage.errors import SnapshotFailed, StoreClosed, StoreFailed
from node.storage.ledger_tables import last_rowid, read_prefix, read_range
from node.storage.schema import TABLE_NUMBER
from node.storage.store import Store

READ_ERRORS: Final = (SnapshotFailed, StoreClosed, StoreFailed)

_CATCH_UP_ROWS: Final = 100_000
"""With more new rows than this, probing each terminal again is cheaper than reading them."""

# A skip scan over the terminals. "/" is the character after ".".
_DAY: Final = """SELECT value FROM ledger WHERE tab = :record
    AND key > id || '.' || :day || '.' AND key < id || '.' || :day || '/'"""
_PROBE: Final = f"""
WITH RECURSIVE terminal (id) AS (
    SELECT NULL
    UNION
    SELECT (
        SELECT substr(key, 1, instr(key, '.') - 1) FROM ledger
        WHERE tab = :record AND key > coalesce(id || '/', '') ORDER BY key LIMIT 1
    ) FROM terminal
)
SELECT id, ({_DAY} ORDER BY key LIMIT 1) AS first, ({_DAY} ORDER BY key DESC LIMIT 1),
    (SELECT value FROM ledger WHERE tab = :owner AND key = id)
FROM terminal WHERE first IS NOT NULL
"""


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
        """An `OpenDay`. Raises one of `READ_ERRORS`."""
        view, as_of_ms = self._store.open_view().result()
        with closing(view), self._store.guard():
            self._catch_up(view.connection)
            if day not in self._probed_days:
                self._probe(view.connection, day)
            records = (
                row
                for terminal in sorted(self._terminals.get(merchant, ()))
                for row in read_prefix(view.connection, Table.RECORD, f"{terminal}.{day}.")
            )
            yield MerchantDay(view.rows, as_of_ms, records)

    def _catch_up(self, connection: apsw.Connection) -> None:
        """Learn from the rows added since the last call, unless a snapshot has renumbered them."""
        last = last_rowid(connection)
        renumbered = _row_key(connection, self._last_rowid) != self._last_row
        if renumbered or last - self._last_rowid > _CATCH_UP_ROWS:
            self._probed_days.clear()
        else:
            added = read_range(connection, self._last_rowid)
            self._learn(row for table, row in added if table is Table.RECORD)
        self._last_rowid, self._last_row = last, _row_key(connection, last)

    def _probe(self, connection: apsw.Connection, day: int) -> None:
        """Read a terminal's whole day only if its ends and its owner differ in their merchant."""
        tables = {"record": TABLE_NUMBER[Table.RECORD], "owner": TABLE_NUMBER[Table.OWNER]}
        for terminal, first, last, owner in connection.execute(_PROBE, {"day": day, **tables}):
            merchants = {decode_record(first).merchant, decode_record(last).merchant}
            if owner is not None:
                merchants.add(decode_text(owner))
            if len(merchants) == 1:
                self._terminals[merchants.pop()].add(terminal)
            else:
                self._learn(read_prefix(connection, Table.RECORD, f"{terminal}.{day}."))
        self._probed_days.add(day)

    def _learn(self, records: Iterable[tuple[str, bytes]]) -> None:
        for key, value in records:
            self._terminals[decode_record(value).merchant].add(terminal_of(key))


def _row_key(connection: apsw.Connection, rowid: int) -> object:
    return connection.execute("SELECT tab, key FROM ledger WHERE rowid = ?", (rowid,)).fetchall()
