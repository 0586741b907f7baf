"""The SQLite schema, connection settings and metadata row.

`log` is the log. `ledger` holds all rows of the ledger: in order of arrival, with an index by key,
because terminals' keys are scattered and rows kept in key order would dirty a whole page each
(measured: less than half the processor time and half the bytes). `meta` is one row of JSON.
"""

import struct
import zlib
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Final

import apsw
import msgspec

from node.ledger.tables import Table
from node.replication.log import GENESIS_HASH, Entry
from node.storage import pages
from node.storage.errors import StoreDamaged, check_format

APPLICATION_ID: Final = 0x4B455353  # "KESS"
SNAPSHOT_APPLICATION_ID: Final = 0x4B45534E  # "KESN": never taken for a disk
FORMAT_VERSION: Final = 1
"""Of the tables and what is in their rows, also in a snapshot: raised with every change of them.

A new `Table` is versioned by the log format that first writes to it.
"""

WAL_BYTES_KEPT: Final = 64 * 1024 * 1024
"""How large the file of the write-ahead log stays once its content is in the database."""

TABLE_NUMBER: Final = {table: number for number, table in enumerate(Table, 1)}
"""How `ledger.tab` names the ledger's tables."""

LEDGER_INDEX: Final = "CREATE UNIQUE INDEX ledger_key ON ledger (tab, key)"
"""Without it, a key that is there might not be found."""

_MAGIC: Final = b"SQLite format 3\0"
_HEADER: Final = struct.Struct(">16s44xI4xI")
"""Magic, user version, application id."""
_USER_VERSION: Final = slice(60, 64)

_LOG: Final = """log (
    idx INTEGER PRIMARY KEY, epoch INTEGER NOT NULL, payload BLOB NOT NULL, hash BLOB NOT NULL
) STRICT"""
_LEDGER: Final = """ledger (
    tab INTEGER NOT NULL, key TEXT NOT NULL, value BLOB NOT NULL, crc INTEGER NOT NULL
) STRICT"""
_META: Final = """meta (
    one INTEGER PRIMARY KEY CHECK (one = 1), state TEXT NOT NULL, crc INTEGER NOT NULL
) STRICT"""
_TABLES: Final = f"""
CREATE TABLE {_LOG};
CREATE TABLE {_LEDGER};
{LEDGER_INDEX};
CREATE TABLE {_META};
PRAGMA application_id = {APPLICATION_ID};
PRAGMA user_version = {FORMAT_VERSION};
"""

SNAPSHOT_TO_DISK: Final = (
    f"CREATE TABLE {_LOG}; {LEDGER_INDEX}; PRAGMA application_id = {APPLICATION_ID}"
)
"""Statements that convert a snapshot into a replica's database."""


class Tally(msgspec.Struct, frozen=True):
    """A ledger table's row count and sum of row checksums modulo 2**64.

    It detects stale and missing rows, which per-row checksums cannot.
    """

    rows: int = 0
    crc_sum: int = 0


class Meta(msgspec.Struct, frozen=True):
    """A replica's stored ids, promise and indices, updated atomically with log and ledger (D1).

    `last_rowid` is kept only with retention, where the tallies do not imply it. 0 means unknown.
    """

    disk_id: str
    cluster_id: str = ""
    promised: int = 0
    configuration_revision: int = 0
    applied_index: int = 0
    prune_index: int = 0
    prune_epoch: int = 0
    prune_hash: str = GENESIS_HASH.hex()
    prune_stamp_ms: int = 0
    tallies: dict[str, Tally] = {}
    last_rowid: int = 0

    @property
    def row_count(self) -> int:
        """The number of rows in all ledger tables."""
        return sum(tally.rows for tally in self.tallies.values())

    @property
    def base(self) -> Entry:
        """Return the last pruned log entry, without its payload."""
        return Entry(self.prune_index, self.prune_epoch, b"", bytes.fromhex(self.prune_hash))

    def with_prune_point(self, last: Entry, stamp_ms: int) -> Meta:
        """Return a copy whose prune point is entry `last`, with the timestamp `stamp_ms`."""
        return msgspec.structs.replace(
            self,
            prune_index=last.index,
            prune_epoch=last.epoch,
            prune_hash=last.hash.hex(),
            prune_stamp_ms=stamp_ms,
        )

    def update(self) -> tuple[str, tuple[str, int]]:
        """Return the SQL statement and bindings that store this meta row."""
        return "UPDATE main.meta SET state = ?, crc = ? WHERE one = 1", pack_meta(self)


def row_crc(table: Table, key: str, value: bytes) -> int:
    """CRC-32 over table, key and value, so that a row cannot pass for another."""
    return zlib.crc32(value, zlib.crc32(key.encode(), TABLE_NUMBER[table]))


def connect(
    file: Path, vfs: str | None, cache_kib: int, *, readonly: bool = False
) -> apsw.Connection:
    """Open a SQLite connection with the store's durability settings. Raises `apsw.Error`.

    Memory mapping stays off: a failing read of a mapped page is a SIGBUS, not an error. The log is
    checkpointed by the writer, when it has time.
    """
    flags = apsw.SQLITE_OPEN_READONLY if readonly else apsw.SQLITE_OPEN_READWRITE
    connection = apsw.Connection(str(file.absolute()), flags=flags | apsw.SQLITE_OPEN_URI, vfs=vfs)
    connection.set_busy_timeout(5000)
    # Closing a refused or failed database must leave its write-ahead log untouched.
    connection.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1)
    connection.execute("PRAGMA synchronous = FULL").fetchall()
    connection.execute("PRAGMA wal_autocheckpoint = 0").fetchall()
    connection.execute("PRAGMA mmap_size = 0").fetchall()
    # Shrink the write-ahead log after a long read or a snapshot installation.
    connection.execute(f"PRAGMA journal_size_limit = {WAL_BYTES_KEPT}").fetchall()
    connection.execute(f"PRAGMA cache_size = -{cache_kib}").fetchall()
    return connection


@contextmanager
def read_transaction(connection: apsw.Connection) -> Iterator[None]:
    """Hold a read transaction open, so that several reads see one consistent view.

    SQLite ends a transaction at a read error. `with connection` would then fail to roll it back,
    and raise that in place of the cause.
    """
    connection.execute("BEGIN").fetchall()
    try:
        yield
    finally:
        if connection.in_transaction:
            connection.execute("COMMIT").fetchall()


def create(file: Path, disk_id: str) -> None:
    """Create and sync an empty replica database for `disk_id`."""
    connection = apsw.Connection(str(file))
    try:
        pages.reserve_checksums(connection)
        connection.execute("PRAGMA journal_mode = WAL").fetchall()
        connection.execute("PRAGMA synchronous = FULL").fetchall()
        with connection:
            connection.execute(_TABLES).fetchall()
            state, crc = pack_meta(Meta(disk_id))
            connection.execute("INSERT INTO meta VALUES (1, ?, ?)", (state, crc)).fetchall()
    finally:
        connection.close()


def snapshot_tables(schema: str) -> str:
    """Return the SQL that creates a snapshot's tables in the attached database `schema`.

    Rows are copied in their order, and their order by key is the receiver's to make.
    """
    return (
        f"CREATE TABLE {schema}.{_LEDGER}; CREATE TABLE {schema}.{_META}; "
        f"PRAGMA {schema}.application_id = {SNAPSHOT_APPLICATION_ID}; "
        f"PRAGMA {schema}.user_version = {FORMAT_VERSION}"
    )


def pack_meta(meta: Meta) -> tuple[str, int]:
    """Encode the meta row as its JSON text and checksum."""
    state = msgspec.json.encode(meta)
    return state.decode(), zlib.crc32(state)


def read_meta(connection: apsw.Connection, schema: str = "main") -> Meta:
    """Read the meta row. Raises `StoreDamaged` if it is missing or its checksum is wrong."""
    for state, crc in connection.execute(f"SELECT state, crc FROM {schema}.meta WHERE one = 1"):
        if isinstance(state, str) and zlib.crc32(state.encode()) == crc:
            return msgspec.json.decode(state, type=Meta)
        raise StoreDamaged("table meta: the checksum of its row does not match")
    raise StoreDamaged("table meta has no row")


def check_header(file: Path, application_id: int) -> None:
    """Checks the file type and format version before SQLite opens and possibly modifies it.

    Raises `StoreDamaged`, `OSError`.
    """
    with file.open("rb") as stream:
        header = stream.read(pages.PAGE_BYTES)
    if len(header) < _HEADER.size or not header.startswith(_MAGIC):
        raise StoreDamaged("page 1: this is not the header of a SQLite database")
    _, version, application = _HEADER.unpack_from(header)
    if application != application_id:
        raise StoreDamaged(f"application id {application}, not {application_id}: wrong file type")
    if version != FORMAT_VERSION and _was_written_in_this_format(header):
        raise StoreDamaged("page 1: the format version does not match the page's checksum")
    check_format(version, FORMAT_VERSION)


def _was_written_in_this_format(first_page: bytes) -> bool:
    """Whether a database has the current format, even if its version field is corrupt.

    The first page's checksum is tested with that field set to `FORMAT_VERSION`.
    """
    page = bytearray(first_page)
    page[_USER_VERSION] = FORMAT_VERSION.to_bytes(4, "big")
    with closing(apsw.Connection(":memory:")) as connection:
        return len(page) == pages.PAGE_BYTES and not pages.find_mismatches(
            connection, [bytes(page)]
        )


def check_pages(connection: apsw.Connection, *, with_index: bool = False) -> None:
    """Run SQLite's `quick_check`. Raises `StoreDamaged` if it finds a problem.

    Only the slower check `with_index` sees that a row stands under another key in the index.
    """
    check = "integrity_check" if with_index else "quick_check"
    problems = [str(row[0]) for row in connection.execute(f"PRAGMA {check}(3)")]
    if problems != ["ok"]:
        raise StoreDamaged("SQLite's integrity check: " + "; ".join(problems))
