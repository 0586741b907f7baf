"""Reads one merchant's business day from a replica, for the sales site.

Keys start with terminal and business date, so the existing index finds a terminal's day and
payments maintain no further one. Only the merchants' terminals have to be discovered, by scanning
each requested day once: any record of a terminal may belong to another merchant.
The scan runs in slices, so that it neither blocks other reads nor pins the write-ahead log.
"""

import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

import apsw
import msgspec

from node.ledger.tables import DELETED, LedgerStorage, Table, terminal_of
from node.storage.errors import SnapshotFailed, StoreClosed, StoreFailed
from node.storage.ledger_tables import identify_rowid, last_rowid, read_prefix, rowid_ranges
from node.storage.schema import TABLE_NUMBER
from node.storage.snapshot import ReadView
from node.storage.store import Store

READ_ERRORS: Final = (SnapshotFailed, StoreClosed, StoreFailed)

_CATCH_UP_ROWS: Final = 1_000_000
"""Up to this many new rows are always read, instead of scanning the requested day again."""

_SLICE_S: Final = 2.0

_BATCH_ROWS: Final = 1000
"""Rows per statement. Each returns one row, for the reason given in `ledger_tables`."""

_AS_ARRAY: Final = "unhex(printf('DD%08X%s', count(*), group_concat(hex(value), '')))"
"""Aggregates the selected records into one MessagePack array."""

_ADDED: Final = f"""SELECT {_AS_ARRAY} FROM ledger NOT INDEXED
WHERE rowid > :after AND rowid <= :last AND tab = :record"""

# A day's next records in key order, by a skip scan over the terminals: CROSS JOIN fixes the order
# of the loops. "/" is the character after ".".
_NEXT: Final = """SELECT substr(key, 1, instr(key, '.') - 1) FROM ledger
    WHERE tab = :record AND key > {} ORDER BY key LIMIT 1"""
_DAY: Final = f"""
WITH RECURSIVE terminal (id) AS (
    SELECT ({_NEXT.format(":after")})
    UNION
    SELECT ({_NEXT.format("id || '/'")}) FROM terminal
)
SELECT max(key), {_AS_ARRAY} FROM (
    SELECT key, value FROM terminal CROSS JOIN ledger INDEXED BY ledger_key WHERE tab = :record
    AND key > max(:after, id || '.' || :day || '.') AND key < id || '.' || :day || '/' LIMIT :rows
)
"""


class _ReceiptStart(msgspec.Struct, array_like=True, gc=False):
    """The first field of a `Receipt`."""

    key: str


class _RecordStart(msgspec.Struct, array_like=True, gc=False):
    """The first fields of a `Record`, which decode faster than the whole."""

    receipt: _ReceiptStart
    merchant: str


_decode_record = msgspec.msgpack.Decoder(_RecordStart).decode
_decode_records = msgspec.msgpack.Decoder(list[_RecordStart]).decode


class MerchantDay(NamedTuple):
    """A consistent view of the ledger, and the rows of table RECORD that may be the merchant's.

    `may_be_behind`: the view is of a PostgreSQL standby that no primary has confirmed as current.
    """

    ledger: LedgerStorage
    as_of_ms: int
    records: Iterator[tuple[str, bytes]]
    may_be_behind: bool = False


class ScanUnfinished(Exception):
    """The merchant's terminals are not all known yet. Opening the day again continues the scan."""


@dataclass(slots=True)
class _DayScan:
    """The progress of one day's scan. `after` is the last key read, or None once it is complete."""

    after: str | None = ""
    records: int = 0


OpenDay = Callable[[str, int], AbstractContextManager[MerchantDay]]
"""Opens a merchant's business date (YYYYMMDD). It blocks, and may raise `ScanUnfinished`."""


class SalesReader:
    """Caches the terminals that each merchant has used. Use it from one thread."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._terminals: dict[str, set[str]] = defaultdict(set)
        self._scans: dict[int, _DayScan] = defaultdict(_DayScan)
        self._last_rowid = 0
        self._last_row = ""

    @contextmanager
    def open_day(self, merchant: str, day: int) -> Iterator[MerchantDay]:
        """Open a consistent view of a merchant's business day.

        Raises `ScanUnfinished` or one of `READ_ERRORS`.
        """
        view, as_of_ms = self._store.open_view().result()
        with closing(view), self._store.guard_view():
            deadline = time.monotonic() + _SLICE_S
            self._index_new_rows(view.connection, deadline)
            self._discover_terminals(view.connection, day, deadline)
            records = self._read_records(view, merchant, day)
            yield MerchantDay(view.rows, as_of_ms, records)

    def _read_records(self, view: ReadView, merchant: str, day: int) -> Iterator[tuple[str, bytes]]:
        """Yield the day's records at the merchant's terminals, including those not yet flushed."""
        terminals, date = set(self._terminals.get(merchant, ())), f".{day}."
        held: dict[str, dict[str, bytes]] = defaultdict(dict)
        for key, value in view.held.get(Table.RECORD, {}).items():
            if date in key and key.startswith((terminal := terminal_of(key)) + date):
                held[terminal][key] = value
                if value != DELETED and _decode_record(value).merchant == merchant:
                    terminals.add(terminal)
        for terminal in sorted(terminals):
            rows: Iterable[tuple[str, bytes]]
            rows = read_prefix(view.connection, Table.RECORD, terminal + date)
            if terminal in held:
                rows = sorted(r for r in (dict(rows) | held[terminal]).items() if r[1] != DELETED)
            for row in rows:
                view.check_cancelled()
                yield row

    def _index_new_rows(self, connection: apsw.Connection, deadline: float) -> None:
        """Update the cache of each merchant's terminals from the rows added since the last call.

        The scans start over if rowids may have been used again, or if that is less work.
        Raises `ScanUnfinished` after `deadline`.
        """
        last = last_rowid(connection)
        is_stale = identify_rowid(connection, self._last_rowid) != self._last_row
        rescan_rows = max([_CATCH_UP_ROWS, *(scan.records for scan in self._scans.values())])
        if is_stale or last - self._last_rowid > rescan_rows:
            self._scans.clear()
        if not self._scans:
            self._advance_to(connection, last)
        for after, end in rowid_ranges(connection, _BATCH_ROWS, self._last_rowid):
            self._remember_terminals(_query_batch(connection, _ADDED, after=after, last=end)[0])
            self._advance_to(connection, end)
            if self._last_rowid < last and time.monotonic() >= deadline:
                raise ScanUnfinished

    def _advance_to(self, connection: apsw.Connection, rowid: int) -> None:
        """Note that the cache has seen the rows up to `rowid`."""
        self._last_rowid, self._last_row = rowid, identify_rowid(connection, rowid)

    def _discover_terminals(self, connection: apsw.Connection, day: int, deadline: float) -> None:
        """Start or continue finding the merchants that used each terminal on `day`.

        Raises `ScanUnfinished` after `deadline`.
        """
        scan = self._scans[day]
        while scan.after is not None:
            after, records = _query_batch(connection, _DAY, after=scan.after, day=day)
            scan.records += self._remember_terminals(records)
            scan.after = after
            if after is not None and time.monotonic() >= deadline:
                raise ScanUnfinished

    def _remember_terminals(self, encoded: bytes) -> int:
        """Add the terminal of each record in an array to those of its merchant, and count them."""
        records = _decode_records(encoded)
        for record in records:
            self._terminals[record.merchant].add(terminal_of(record.receipt.key))
        return len(records)


def _query_batch(
    connection: apsw.Connection, query: str, **arguments: int | str
) -> tuple[Any, ...]:
    """Run an SQL query over one batch of payment records, and return its first result row.

    The parameters `rows` (batch size) and `record` (table number) are bound automatically.
    """
    bindings = {"rows": _BATCH_ROWS, "record": TABLE_NUMBER[Table.RECORD], **arguments}
    return connection.execute(query, bindings).fetchall()[0]
