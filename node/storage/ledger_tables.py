"""Implements `LedgerStorage` on SQLite.

Every statement releases the GIL, and reacquiring it from a busy event loop takes longer than the
statement. Reads therefore return many keys in one row, writes are batched, and hot rows are cached.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Final

import apsw
import msgspec

from node.ledger.tables import LedgerStorage, Table, mask_key
from node.storage.errors import StoreDamaged
from node.storage.schema import TABLE_NUMBER, Tally, row_crc

Changes = dict[Table, dict[str, bytes]]
"""Rows that are changed but not on disk yet, and that readers must see already."""

ChangedKeys = dict[Table, set[str]]

_SELECT: Final = (
    "SELECT json_group_array(json_array(key, hex(value), crc)) FROM ledger "
    "WHERE tab = ? AND key IN (SELECT CAST(value AS TEXT) FROM carray(?))"
)
_RANGE: Final = (
    "SELECT json_group_array(json_array(key, hex(value), crc)) FROM "
    "(SELECT * FROM ledger WHERE tab = ? AND key > ? AND key < ? ORDER BY key LIMIT ?)"
)
_RANGE_ROWS: Final = 500
_SCAN: Final = "SELECT key, value, crc FROM ledger WHERE tab = ? ORDER BY key"
_PART: Final = "SELECT tab, key, value, crc FROM ledger NOT INDEXED WHERE rowid > ? AND rowid <= ?"
_UNFOUND: Final = """SELECT count(*) - count(found.rowid) FROM ledger AS there NOT INDEXED
LEFT JOIN ledger AS found INDEXED BY ledger_key
ON found.tab = there.tab AND found.key = there.key AND found.rowid = there.rowid
WHERE there.rowid > ? AND there.rowid <= ?"""
_TABLE: Final = {number: table for table, number in TABLE_NUMBER.items()}
# In the order of the table, since by the index it would be read row by scattered row; and without
# GROUP BY, which would sort them all, in a file once they do not fit into memory.
_TALLIES: Final = "SELECT count(*), {} FROM ledger NOT INDEXED".format(
    ", ".join(
        f"count(*) FILTER (WHERE tab = {number}), sum(crc) FILTER (WHERE tab = {number})"
        for number in _TABLE
    )
)
_CHUNK: Final = 128
_CACHED: Final = (Table.BALANCE, Table.TOTAL, Table.OWNER)
_CACHE_ROWS: Final = 50_000

_decode = msgspec.json.Decoder(list[tuple[str, str, int]]).decode


def fetch(
    connection: apsw.Connection, table: Table, keys: Collection[str]
) -> dict[str, tuple[bytes, int]]:
    """Return the verified value and checksum of each ledger row that exists among `keys`.

    Raises `StoreDamaged`, `apsw.Error`.
    """
    if not keys:
        return {}
    # As bytes: an array of text cannot hold a key with a NUL, which a hostile request may name.
    bindings = (TABLE_NUMBER[table], apsw.carray(tuple(key.encode() for key in keys)))
    found: dict[str, tuple[bytes, int]] = {}
    for (answer,) in connection.execute(_SELECT, bindings):
        for key, text, crc in _decode(str(answer)):
            value = bytes.fromhex(text)
            _verify_row(table, key, value, crc)
            found[key] = (value, crc)
    return found


def _verify_row(table: Table, key: object, value: object, crc: object) -> tuple[str, bytes]:
    """Verify a row's types and checksum, and return its key and value. Raises `StoreDamaged`."""
    if not (isinstance(key, str) and isinstance(value, bytes)):
        raise StoreDamaged(f"ledger {table}: a row has values of the wrong type")
    if row_crc(table, key, value) != crc:
        shown = mask_key(table, key)
        raise StoreDamaged(f"ledger {table}: the checksum of row {shown!r} does not match")
    return key, value


def last_rowid(connection: apsw.Connection) -> int:
    """The newest row's id. Rows are never deleted, so it is also the number of rows."""
    ((last,),) = connection.execute("SELECT max(rowid) FROM main.ledger")
    return last if isinstance(last, int) else 0


def read_range(
    connection: apsw.Connection, after: int, last: int = 2**63 - 1
) -> Iterator[tuple[Table, tuple[str, bytes]]]:
    """The rows in a range of rowids. Raises `StoreDamaged` on a checksum mismatch."""
    for number, key, value, crc in connection.execute(_PART, (after, last)):
        table = _TABLE.get(number)
        if table is None:
            shown = mask_key(Table.BALANCE, str(key))  # it may be an account
            raise StoreDamaged(f"ledger: row {shown!r} has an unknown table number")
        yield table, _verify_row(table, key, value, crc)


def read_prefix(
    connection: apsw.Connection, table: Table, prefix: str
) -> Iterator[tuple[str, bytes]]:
    """Yield a ledger table's verified rows whose keys extend a prefix, in key order.

    Raises `StoreDamaged`.
    """
    after, end = prefix, prefix + "\U0010ffff"
    while True:
        ((answer,),) = connection.execute(_RANGE, (TABLE_NUMBER[table], after, end, _RANGE_ROWS))
        rows = sorted(_decode(str(answer)))
        for after, text, crc in rows:
            yield _verify_row(table, after, bytes.fromhex(text), crc)
        if len(rows) < _RANGE_ROWS:
            return


def check_rows(connection: apsw.Connection, after: int = 0, last: int = 2**63 - 1) -> None:
    """Raises `StoreDamaged` unless every row in this range of rowids matches its checksum."""
    for _ in read_range(connection, after, last):
        pass


def check_index(connection: apsw.Connection, after: int, last: int) -> None:
    """Raises `StoreDamaged` unless every row in this range of rowids is found by its key."""
    ((unfound,),) = connection.execute(_UNFOUND, (after, last))
    if unfound:
        raise StoreDamaged(f"ledger: {unfound} rows are missing from the index")


def check_tallies(connection: apsw.Connection, tallies: Mapping[str, Tally]) -> None:
    """Raise `StoreDamaged` unless each table has its expected row count and sum of checksums."""
    ((rows, *found),) = connection.execute(_TALLIES)
    if rows != sum(found[::2]):
        raise StoreDamaged("ledger: some rows have an unknown table number")
    for table, count, crc_sum in zip(_TABLE.values(), found[::2], found[1::2], strict=True):
        there, stored = Tally(count, (crc_sum or 0) % 2**64), tallies.get(table, Tally())
        if there != stored:
            raise StoreDamaged(
                f"ledger {table}: {there.rows} rows with checksum sum {there.crc_sum}, but "
                f"{stored.rows} with {stored.crc_sum} were written: a row is missing or stale"
            )


class ReadRows:
    """Read-only access to the ledger rows in SQLite, with checksum verification."""

    def __init__(self, connection: apsw.Connection) -> None:
        self._connection = connection

    def get(self, table: Table, keys: Collection[str]) -> dict[str, bytes]:
        """Return the verified rows of a ledger table that exist among `keys`."""
        return {key: value for key, (value, _) in fetch(self._connection, table, keys).items()}

    def put(self, table: Table, rows: Sequence[tuple[str, bytes]]) -> None:
        """Raise `TypeError`. Changes must go through `PendingRows`."""
        raise TypeError("these rows are for reading")

    def scan(self, table: Table) -> Iterator[tuple[str, bytes]]:
        """Yield every row of a ledger table, verifying its checksum."""
        for key, value, crc in self._connection.execute(_SCAN, (TABLE_NUMBER[table],)):
            yield _verify_row(table, key, value, crc)


class PendingRows:
    """An in-memory overlay of unflushed ledger changes on the rows on disk.

    Other threads may call `get` during updates, because a row leaves `changes` only once it is on
    disk.
    """

    def __init__(self, below: LedgerStorage, changes: Changes | None = None) -> None:
        self.changes = {table: {} for table in Table} if changes is None else changes
        self._below = below

    @property
    def pending(self) -> int:
        """How many changed rows wait to be written."""
        return sum(map(len, self.changes.values()))

    def get(self, table: Table, keys: Collection[str]) -> dict[str, bytes]:
        """Return the rows among `keys`, preferring unflushed changes to the rows on disk."""
        changed = self.changes[table]
        newer = {key: value for key in keys if (value := changed.get(key)) is not None}
        found = self._below.get(table, [key for key in keys if key not in newer])
        found.update(newer)
        return found

    def put(self, table: Table, rows: Sequence[tuple[str, bytes]]) -> None:
        """Buffer changed rows in memory until the next flush."""
        self.changes[table].update(rows)

    def scan(self, table: Table) -> Iterator[tuple[str, bytes]]:
        """Yield a table's rows in key order, merging unflushed changes with the rows on disk."""
        changed = self.changes[table].copy()
        added = sorted(changed.items(), reverse=True)
        for key, value in self._below.scan(table):
            while added and added[-1][0] < key:
                yield added.pop()
            if key not in changed:  # else its newer value comes from `added`
                yield key, value
        yield from reversed(added)


class WriteRows(ReadRows):
    """The writer's access to the ledger rows in SQLite, with a cache of hot rows.

    `tallies` covers all rows as of the last `write`.
    """

    def __init__(self, connection: apsw.Connection, tallies: Mapping[str, Tally]) -> None:
        super().__init__(connection)
        self.forget(tallies)

    def forget(self, tallies: Mapping[str, Tally]) -> None:
        """Reset the row cache and the per-table counts and checksums after all rows changed."""
        self.tallies = dict(tallies)
        self._cache: dict[str, dict[str, tuple[bytes, int]]] = {table: {} for table in _CACHED}
        # The checksum that each row read since the last `write` has; None where there is no row.
        self._before: dict[Table, dict[str, int | None]] = {table: {} for table in Table}

    def get(self, table: Table, keys: Collection[str]) -> dict[str, bytes]:
        """Return the ledger rows that exist among `keys`, from the cache where possible."""
        before = self._before[table]
        cache = self._cache.get(table, {})
        found: dict[str, bytes] = {}
        missing = []
        for key in keys:
            row = cache.get(key)
            if row is None:
                missing.append(key)
            else:
                found[key], before[key] = row
        if missing:
            rows = fetch(self._connection, table, missing)
            before.update(dict.fromkeys(missing))
            for key, (value, crc) in rows.items():
                found[key], before[key] = value, crc
            if table in self._cache:
                cache.update(rows)
        return found

    def write(self, changes: Changes) -> None:
        """Writes changed rows into the open transaction."""
        for table, changed in changes.items():
            if not changed:
                continue
            before = self._before[table]
            self.get(table, [key for key in changed if key not in before])
            number = TABLE_NUMBER[table]
            tally = self.tallies.get(table, Tally())
            rows, crc_sum = tally.rows, tally.crc_sum
            bindings: list[int | str | bytes] = []
            cache = self._cache.get(table)
            # In order of key, so that the index is walked once from left to right.
            for key, value in sorted(changed.items()):
                crc = row_crc(table, key, value)
                old = before[key]
                rows += old is None
                crc_sum += crc - (old or 0)
                bindings += (number, key, value, crc)
                if cache is not None:
                    cache[key] = (value, crc)
            if cache is not None and len(cache) > _CACHE_ROWS:
                cache.clear()
            for at in range(0, len(bindings), 4 * _CHUNK):
                self._upsert(bindings[at : at + 4 * _CHUNK])
            self.tallies[table] = Tally(rows, crc_sum % 2**64)
        self._before = {table: {} for table in Table}

    def _upsert(self, bindings: list[int | str | bytes]) -> None:
        """Insert or update up to `_CHUNK` rows with one statement.

        SQLite prepares a statement for each number of rows; to keep these few, larger numbers are
        filled up to a multiple of eight by writing the last row again, which changes nothing.
        """
        count = len(bindings) // 4
        if count > 8 and count % 8:
            fill = 8 - count % 8
            bindings = bindings + bindings[-4:] * fill
            count += fill
        self._connection.execute(_UPSERTS[count], bindings).fetchall()


_UPSERTS: Final = {
    count: "INSERT INTO ledger (tab, key, value, crc) VALUES "
    + ",".join(["(?,?,?,?)"] * count)
    + " ON CONFLICT (tab, key) DO UPDATE SET value = excluded.value, crc = excluded.crc"
    for count in (*range(1, 9), *range(16, _CHUNK + 1, 8))
}
