"""Implements `LedgerStorage` on SQLite.

Every statement releases the GIL, and reacquiring it from a busy event loop takes longer than the
statement. Reads therefore return many keys in one row, and writes are batched.
"""

from array import array
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Final

import apsw
import msgspec

from node.ledger.horizon import HORIZON_KEY
from node.ledger.tables import DELETED, LedgerStorage, Table, mask_key
from node.storage.errors import StoreDamaged
from node.storage.schema import TABLE_NUMBER, Tally, row_crc

Changes = dict[Table, dict[str, bytes]]
"""Rows that are changed or `DELETED` but not on disk yet, and that readers must see already."""

_BY_KEYS: Final = "FROM ledger WHERE tab = ? AND key IN (SELECT CAST(value AS TEXT) FROM carray(?))"
_SELECT: Final = f"SELECT json_group_array(json_array(key, hex(value), crc)) {_BY_KEYS}"
_ROWIDS: Final = f"SELECT json_group_array(rowid) {_BY_KEYS}"
_DELETE: Final = "DELETE FROM ledger WHERE rowid IN (SELECT value FROM carray(?))"
_NTH_ROWID: Final = "SELECT rowid FROM main.ledger WHERE rowid > ? ORDER BY rowid LIMIT 1 OFFSET ?"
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

_decode = msgspec.json.Decoder(list[tuple[str, str, int]]).decode


class Flushed(msgspec.Struct):
    """What some flushes have changed on disk."""

    keys: dict[Table, set[str]] = {}
    deleted_rowids: list[int] = []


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
            verify_row(table, key, value, crc)
            found[key] = (value, crc)
    return found


def verify_row(table: Table, key: object, value: object, crc: object) -> tuple[str, bytes]:
    """Verify a row's types and checksum, and return its key and value. Raises `StoreDamaged`."""
    if not (isinstance(key, str) and isinstance(value, bytes)):
        raise StoreDamaged(f"ledger {table}: a row has values of the wrong type")
    if row_crc(table, key, value) != crc:
        shown = mask_key(table, key)
        raise StoreDamaged(f"ledger {table}: the checksum of row {shown!r} does not match")
    return key, value


def last_rowid(connection: apsw.Connection) -> int:
    """Return the newest row's id.

    A row keeps its id, and a new row gets the one after this. Deletions therefore leave gaps, and
    an id is used again only after all rows from there on were deleted.
    """
    ((last,),) = connection.execute("SELECT max(rowid) FROM main.ledger")
    return last if isinstance(last, int) else 0


def identify_rowid(connection: apsw.Connection, rowid: int) -> str:
    """Return a string that stays the same for as long as all rows added from now on follow `rowid`.

    It changes if that row is deleted, or if installing a snapshot renumbers the rows.
    """
    row = connection.execute("SELECT tab, key FROM ledger WHERE rowid = ?", (rowid,)).fetchall()
    return f"{connection.pragma('schema_version')} {row}"


def rowid_ranges(
    connection: apsw.Connection, rows: int, after: int = 0
) -> Iterator[tuple[int, int]]:
    """Divide the rows after a rowid into ranges of `rows` rows, each as `after` and `last`."""
    end = last_rowid(connection)
    while after < end:
        found = connection.execute(_NTH_ROWID, (after, rows - 1))
        last = min([end, *(rowid for (rowid,) in found)])
        if last <= after:
            raise StoreDamaged("ledger: the rows are out of order")
        yield after, last
        after = last


def read_range(
    connection: apsw.Connection, after: int, last: int = 2**63 - 1
) -> Iterator[tuple[Table, tuple[str, bytes]]]:
    """The rows in a range of rowids. Raises `StoreDamaged` on a checksum mismatch."""
    for number, key, value, crc in connection.execute(_PART, (after, last)):
        table = _TABLE.get(number)
        if table is None:
            shown = mask_key(Table.BALANCE, str(key))  # it may be an account
            raise StoreDamaged(f"ledger: row {shown!r} has an unknown table number")
        yield table, verify_row(table, key, value, crc)


def read_prefix(
    connection: apsw.Connection, table: Table, prefix: str
) -> Iterator[tuple[str, bytes]]:
    """Yield a ledger table's verified rows whose keys extend a prefix, in key order.

    Raises `StoreDamaged`.
    """
    after, end = prefix, prefix + "\U0010ffff"
    while True:
        rows = read_keys_between(connection, table, after, end, _RANGE_ROWS)
        yield from rows
        if len(rows) < _RANGE_ROWS:
            return
        after = rows[-1][0]


def read_keys_between(
    connection: apsw.Connection, table: Table, after: str, end: str, limit: int
) -> list[tuple[str, bytes]]:
    """Return a table's first `limit` verified rows with `after` < key < `end`, in key order."""
    ((answer,),) = connection.execute(_RANGE, (TABLE_NUMBER[table], after, end, limit))
    rows = sorted(_decode(str(answer)))
    return [verify_row(table, key, bytes.fromhex(text), crc) for key, text, crc in rows]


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
            yield verify_row(table, key, value, crc)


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
        for key, value in newer.items():
            if value != DELETED:
                found[key] = value
        return found

    def put(self, table: Table, rows: Sequence[tuple[str, bytes]]) -> None:
        """Buffer changed rows in memory until the next flush."""
        self.changes[table].update(rows)

    def scan(self, table: Table) -> Iterator[tuple[str, bytes]]:
        """Yield a table's rows in key order, merging unflushed changes with the rows on disk."""
        changed = self.changes[table].copy()
        added = sorted((row for row in changed.items() if row[1] != DELETED), reverse=True)
        for key, value in self._below.scan(table):
            while added and added[-1][0] < key:
                yield added.pop()
            if key not in changed:  # else its newer value comes from `added`
                yield key, value
        yield from reversed(added)


class LiveRows(PendingRows):
    """Access to the current rows, while other threads apply entries and flush.

    `horizon_row` returns the newest horizon, or None if it must be read from the disk.
    `changes` cannot tell: after a flush it is older than the deletions on the disk.
    """

    def __init__(
        self, connection: apsw.Connection, changes: Changes, horizon_row: Callable[[], bytes | None]
    ) -> None:
        super().__init__(ReadRows(connection), changes)
        self._connection = connection
        self._horizon_row = horizon_row

    def get(self, table: Table, keys: Collection[str]) -> dict[str, bytes]:
        """Return the rows among `keys`, and the horizon without a statement."""
        if table is Table.HORIZON and (row := self._horizon_row()) is not None:
            return _select_horizon(row, keys)
        return super().get(table, keys)

    def read_range(self, table: Table, after: str, end: str, limit: int) -> dict[str, bytes]:
        """Return the first `limit` rows with `after` < key < `end`, in key order."""
        changed = {key: row for key, row in self.changes[table].copy().items() if after < key < end}
        hidden = sum(row == DELETED for row in changed.values())
        # Enough that `limit` rows remain, even if all the deleted ones are among them.
        rows = dict(read_keys_between(self._connection, table, after, end, limit + hidden))
        return dict(sorted(row for row in (rows | changed).items() if row[1] != DELETED)[:limit])


def _select_horizon(row: bytes, keys: Collection[str]) -> dict[str, bytes]:
    """Return what reading `keys` finds in table HORIZON, whose only row is `row`."""
    return {HORIZON_KEY: row} if row != DELETED and HORIZON_KEY in keys else {}


class WriteRows(ReadRows):
    """The writer's access to the ledger rows in SQLite.

    `tallies` covers all rows as of the last `write`. So does `horizon_row`, which other threads may
    read: it is `DELETED` if there is no such row, and None while that is unknown.
    """

    def __init__(self, connection: apsw.Connection, tallies: Mapping[str, Tally]) -> None:
        super().__init__(connection)
        self.forget(tallies)

    def forget(self, tallies: Mapping[str, Tally]) -> None:
        """Reset the per-table counts and checksums after all rows changed."""
        self.tallies = dict(tallies)
        self.horizon_row: bytes | None = None

    def load_horizon(self) -> bytes:
        """Return `horizon_row`, after reading it if necessary. Raises `StoreDamaged`."""
        row = self.horizon_row
        if row is None:
            row = super().get(Table.HORIZON, [HORIZON_KEY]).get(HORIZON_KEY, DELETED)
            self._keep_horizon(row)
        return row

    def _keep_horizon(self, row: bytes) -> None:
        """Remember the horizon. With retention, have SQLite zero every page that it frees.

        That includes the log's pages, which hold card tokens too. Without retention only what
        costs no further write is zeroed.
        """
        self.horizon_row = row
        self._connection.pragma("secure_delete", "fast" if row == DELETED else "on")

    def write(self, changes: Changes) -> list[int]:
        """Write changed rows into the open transaction, and return the rowids of deleted ones."""
        if (horizon := changes.get(Table.HORIZON, {}).get(HORIZON_KEY)) is not None:
            self._keep_horizon(horizon)
        deleted_rowids: list[int] = []
        for table, changed in changes.items():
            if not changed:
                continue
            before = fetch(self._connection, table, changed)
            number = TABLE_NUMBER[table]
            tally = self.tallies.get(table, Tally())
            rows, crc_sum = tally.rows, tally.crc_sum
            bindings: list[int | str | bytes] = []
            deleted: list[str] = []
            # In order of key, so that the index is walked once from left to right.
            for key, value in sorted(changed.items()):
                _, old = before.get(key, (DELETED, None))
                if value == DELETED:
                    if old is not None:  # otherwise it never reached the disk
                        deleted.append(key)
                        rows -= 1
                        crc_sum -= old
                    continue
                crc = row_crc(table, key, value)
                rows += old is None
                crc_sum += crc - (old or 0)
                bindings += (number, key, value, crc)
            if deleted:
                deleted_rowids += self._delete(table, deleted)
            for at in range(0, len(bindings), 4 * _CHUNK):
                self._upsert(bindings[at : at + 4 * _CHUNK])
            self.tallies[table] = Tally(rows, crc_sum % 2**64)
        return deleted_rowids

    def _delete(self, table: Table, keys: Sequence[str]) -> list[int]:
        """Delete rows that exist, and return their rowids. Raises `StoreDamaged`."""
        bindings = (TABLE_NUMBER[table], apsw.carray(tuple(key.encode() for key in keys)))
        ((answer,),) = self._connection.execute(_ROWIDS, bindings)
        rowids = msgspec.json.decode(str(answer), type=list[int])
        if len(rowids) != len(keys):
            raise StoreDamaged(f"ledger {table}: a row that was just read is missing")
        self._connection.execute(_DELETE, (apsw.carray(array("q", rowids)),)).fetchall()
        return rowids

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
