"""Finds a replica's records by time and by RRN without an index, for `node.storage.selection`.

Rows keep their rowid, and each flush appends its new records in key order. Wherever a key is lower
than the one before it, a flush has therefore begun, and no earlier record has a higher log index
than any later one. A search bisects the rowids, and reads outwards up to such a place. A ledger
that was moved from PostgreSQL counts as one flush.

Two searches read far. An RRN that the ledger lacks costs about 200,000 records. A merchant without
a record in the period costs all records since its last one.
"""

from collections.abc import Collection, Iterator, Sequence
from contextlib import closing, contextmanager
from itertools import pairwise
from typing import Final

import apsw
import msgspec

from node.ledger.tables import LedgerStorage, Record, Table, decode_record
from node.storage import ledger_tables, selection
from node.storage.errors import SnapshotFailed
from node.storage.schema import TABLE_NUMBER, read_meta, read_transaction
from node.storage.selection import Pages, Rank, RankOf, copy_to_memory, locate_ranks
from node.storage.store import Store

# Each statement returns one row, for the reason given in `ledger_tables`.
_IS_RECORD: Final = f"tab = {TABLE_NUMBER[Table.RECORD]}"
_PAGE: Final = f"""SELECT json_group_array(json_array(id, key, hex(value), crc))
FROM (SELECT rowid AS id, * FROM ledger NOT INDEXED WHERE {_IS_RECORD} AND {{}})"""
_FORWARDS: Final = _PAGE.format("rowid > ? ORDER BY rowid LIMIT ?")
_BACKWARDS: Final = _PAGE.format("rowid > ? AND rowid <= ? ORDER BY rowid DESC LIMIT ?")
_CONTAINING: Final = _PAGE.format("rowid > ? AND rowid <= ? AND instr(value, ?)")
_NEXT_TERMINAL: Final = f"""SELECT substr(key, 1, instr(key || '.', '.') - 1) FROM ledger
    WHERE {_IS_RECORD} AND key > {{}} ORDER BY key LIMIT 1"""
_TERMINALS: Final = f"""
WITH RECURSIVE terminal (id) AS (
    SELECT ({_NEXT_TERMINAL.format("?1")})
    UNION SELECT ({_NEXT_TERMINAL.format("id || '/'")}) FROM terminal LIMIT ?3
)
SELECT json_group_array(json_array(id, EXISTS (SELECT 1 FROM ledger WHERE {_IS_RECORD}
    AND key > id || '.' || ?2 || '.' AND key < id || '.' || ?2 || '/')))
FROM terminal WHERE id IS NOT NULL"""

_decode_page = msgspec.json.Decoder(list[tuple[int, str, str, int]]).decode
_decode_terminals = msgspec.json.Decoder(list[tuple[str, bool]], strict=False).decode


class StoredRecords:
    """The `RecordSource` of one export. It reads the disk, and raises the errors of a view."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._schema_version: int | None = None

    def copy_tables(self, tables: Collection[Table]) -> tuple[int, LedgerStorage]:
        """Return the index on disk and these tables. For the messages, wait for a flush first."""
        if Table.OUTBOX in tables:
            with (
                closing(self._store.open_flushed_view().result()) as view,
                self._store.guard_view(),
            ):
                return view.last.index, copy_to_memory(view.rows, tables)
        with self._store.borrow_reader() as connection, read_transaction(connection):
            rows = ledger_tables.ReadRows(connection)
            return read_meta(connection).applied_index, copy_to_memory(rows, tables)

    def get(self, keys: Collection[str]) -> list[Record]:
        """Return the records that exist among `keys`."""
        with self._store.borrow_reader() as connection:
            rows = ledger_tables.fetch(connection, Table.RECORD, keys)
        return [decode_record(value) for value, _ in rows.values()]

    def read_range(self, after: str, end: str) -> list[Record]:
        """Return a page of the records with `after` < key < `end`."""
        limit = selection.PAGE_ROWS
        with self._store.borrow_reader() as connection:
            rows = ledger_tables.read_keys_between(connection, Table.RECORD, after, end, limit)
        return [decode_record(value) for _, value in rows]

    def list_terminals(self, after: str, date: str) -> list[tuple[str, bool]]:
        """List the next terminals by a skip scan, and whether each has used `date`."""
        with self._store.borrow_reader() as connection:
            ((found,),) = connection.execute(_TERMINALS, (after, date, selection.PAGE_ROWS))
        return _decode_terminals(str(found))

    def scan_ranks(
        self, rank_of: RankOf, ranges: Sequence[tuple[Rank, Rank]], margin_rows: int = 0
    ) -> Pages:
        """Yield the flushes that have these ranks, or that are within `margin_rows` of them."""

        def rank_after(rowid: int) -> Rank | None:
            """Return the rank of the next record."""
            return next(map(rank_of, self._read_page(_FORWARDS, rowid, 1).values()), None)

        end = self._read_last_rowid()
        read_to = 0
        flush_end = 0  # the newest record read that is known to be the last of its flush
        for first, last in locate_ranks(rank_after, end, ranges):
            start, stop = max(first - margin_rows, read_to), last + margin_rows
            yield from self._scan_to_start_of_flush(read_to, start)
            read_to = start
            previous: dict[int, Record] = {}
            while flush_end <= stop:
                page = self._read_page(_FORWARDS, read_to, selection.PAGE_ROWS)
                if not page or read_to >= end:
                    return
                yield list(page.values())
                flush_end = max(_find_flush_ends(previous | page), default=flush_end)
                previous = page
                read_to = max(page)

    def scan_rrns(self, ranges: Sequence[tuple[str, str]]) -> Pages:
        """Look for each single RRN where it should be, and for all else in a wider margin."""
        missing = {first for first, last in ranges if first == last}
        nearby = [(_rank_rrn(rrn), _rank_rrn(rrn)) for rrn in sorted(missing)]
        for page in self.scan_ranks(_rank_by_rrn, nearby):
            missing.difference_update(record.receipt.rrn for record in page)
            yield page
        rest = [(_rank_rrn(a), _rank_rrn(b)) for a, b in ranges if a != b or a in missing]
        yield from self.scan_ranks(_rank_by_rrn, rest, selection.PENDING_ROWS_MAX)

    def scan_merchant(self, merchant: str) -> Pages:
        """Yield the records in whose bytes a merchant's id occurs, newest first."""
        needle = msgspec.msgpack.encode(merchant)
        for last in range(self._read_last_rowid(), 0, -selection.PAGE_ROWS):
            page = self._read_page(_CONTAINING, last - selection.PAGE_ROWS, last, needle)
            yield list(page.values())

    def _scan_to_start_of_flush(self, after: int, last: int) -> Pages:
        """Read backwards from rowid `last` to the start of a flush, or at most to rowid `after`."""
        following: dict[int, Record] = {}
        while after < last and (
            page := self._read_page(_BACKWARDS, after, last, selection.PAGE_ROWS)
        ):
            yield list(page.values())
            if _find_flush_ends(page | following):
                return
            following = page
            last = min(page) - 1

    def _read_page(self, query: str, *values: int | bytes) -> dict[int, Record]:
        """Return a query's verified records, by ascending rowid."""
        with self._reading_rowids() as connection:
            ((found,),) = connection.execute(query, values)
            rows = {
                rowid: ledger_tables.verify_row(Table.RECORD, key, bytes.fromhex(text), crc)[1]
                for rowid, key, text, crc in sorted(_decode_page(str(found)))
            }
        return {rowid: decode_record(value) for rowid, value in rows.items()}

    def _read_last_rowid(self) -> int:
        """Return the newest row's id."""
        with self._reading_rowids() as connection:
            return ledger_tables.last_rowid(connection)

    @contextmanager
    def _reading_rowids(self) -> Iterator[apsw.Connection]:
        """Lend a connection. Raises `SnapshotFailed` if the rows have been renumbered meanwhile."""
        with self._store.borrow_reader() as connection:
            if self._schema_version is None:
                self._schema_version = connection.pragma("schema_version")
            yield connection
            is_renumbered = connection.pragma("schema_version") != self._schema_version
        if is_renumbered:
            raise SnapshotFailed("the ledger was replaced by a snapshot")


def _find_flush_ends(records: dict[int, Record]) -> list[int]:
    """Return the rowids of those of some consecutive records that a lower key follows."""
    pairs = pairwise(records.items())
    return [rowid for (rowid, a), (_, b) in pairs if a.receipt.key > b.receipt.key]


def _rank_rrn(rrn: str) -> Rank:
    """Return an RRN as a rank."""
    return (int(rrn, 16),)


def _rank_by_rrn(record: Record) -> Rank:
    """Return a record's RRN as a rank."""
    return _rank_rrn(record.receipt.rrn)
