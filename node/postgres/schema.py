"""Creates and migrates the `kessai` schema, and checks its `meta` row."""

import uuid
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final, Literal

import msgspec
from psycopg.errors import InsufficientPrivilege, LockNotAvailable

from coordinator.runtime.clocks import wall_ms
from node.ledger.commands import newest_format
from node.postgres.connection import Connection, confirmed_commit, connect
from node.postgres.errors import DatabaseError
from node.postgres.locks import LEDGER_LOCK
from node.postgres.numbering import INCARNATION, Marker

MIGRATIONS: Final = sorted((Path(__file__).parent / "migrations").glob("*.sql"))
"""The Nth file produces schema version N. A released file never changes."""

IDLE_S: Final = 10
WAIT_S: Final = 30
"""How long a command waits for the ledger lock, and for the standbys at its commit."""

HAS_META: Final = b"SELECT to_regclass('kessai.meta') IS NOT NULL"
READ_META: Final = b"SELECT to_json(meta)::text FROM kessai.meta"
NOT_INITIALISED: Final = (
    "the database has no Kessai schema: check the DSN or, for a new ledger, run `kessai init`"
)

_KEEP_EMPTY_PAGES: Final = b"ALTER TABLE payments SET (vacuum_truncate = false)"
"""Retention empties the end of the table, and truncating it would lock payments out.

It is not a migration, because a new schema version stops the nodes of the previous release.
"""

LedgerState = Literal["ready", "importing", "retired"]

_NOT_READY: Final = {
    "importing": "an import into this database is unfinished: run `kessai database import` again",
    "retired": "this ledger was retired by `kessai database dump`, and takes no more payments",
}


class _Version(msgspec.Struct, frozen=True):
    """The one column of `meta` that every future schema must keep."""

    schema_version: int


class DatabaseMeta(_Version, frozen=True):
    """The `meta` row: whose ledger this is, and which rules apply to it."""

    cluster: str
    cluster_id: str
    log_format: int
    state: LedgerState

    def check_owner(self, cluster: str) -> None:
        """Raise `DatabaseError` if the ledger is another cluster's."""
        if self.cluster != cluster:
            raise DatabaseError(
                f"the database belongs to cluster {self.cluster!r}, not {cluster!r}: check the DSN"
            )

    def check_ready(self) -> None:
        """Raise `DatabaseError` unless the ledger may take payments."""
        if self.state != "ready":
            raise DatabaseError(_NOT_READY[self.state])


def decode_meta(text: bytes | str) -> DatabaseMeta:
    """Decode the result of `READ_META`. Raises `DatabaseError` if this release cannot use it."""
    if (version := _supported_schema_version(text)) < len(MIGRATIONS):
        raise DatabaseError(
            f"the database has schema version {version}, and this release needs "
            f"{len(MIGRATIONS)}: run `kessai init` to migrate it"
        )
    meta = msgspec.json.decode(text, type=DatabaseMeta)
    if meta.log_format > newest_format():
        raise DatabaseError(
            f"the ledger has log format {meta.log_format}, and this release supports up to "
            f"{newest_format()}: upgrade Kessai"
        )
    return meta


def _supported_schema_version(text: bytes | str) -> int:
    """Return the `meta` row's schema version. Raises `DatabaseError` if it is absent or too new."""
    try:
        version = msgspec.json.decode(text, type=_Version).schema_version
    except msgspec.MsgspecError:
        raise DatabaseError("kessai.meta has no schema version: restore it from a backup") from None
    if version > len(MIGRATIONS):
        raise DatabaseError(
            f"the database has schema version {version}, and this release supports up to "
            f"{len(MIGRATIONS)}: upgrade Kessai"
        )
    return version


def _read_meta_json(connection: Connection) -> str | None:
    """Return the `meta` row as JSON text: "null" without the row, None without its table."""
    if connection.execute(HAS_META).fetchone() != (True,):
        return None
    row = connection.execute(READ_META).fetchone()
    return str(row[0]) if row else "null"


def read_meta(connection: Connection) -> DatabaseMeta:
    """Read the `meta` row. Raises `DatabaseError` if the schema is missing or another version."""
    if (text := _read_meta_json(connection)) is None:
        raise DatabaseError(NOT_INITIALISED)
    return decode_meta(text)


@contextmanager
def exclusive_transaction(dsn: str, patience_s: int = 0) -> Iterator[Connection]:
    """Open a transaction that waits for the batches in flight, and holds back new ones.

    The server ends it if the caller is silent for `IDLE_S`, so that payments can resume. A bulk
    load passes a longer `patience_s`, which also gives the standbys time to receive it.
    """
    with connect(dsn) as connection, _with_exclusive_lock(connection, patience_s):
        yield connection


@contextmanager
def _with_exclusive_lock(connection: Connection, patience_s: int = 0) -> Iterator[None]:
    """Run a transaction under the exclusive ledger lock, and confirm its commit."""
    with ExitStack() as around_commit, connection.transaction():
        connection.execute(b"SET LOCAL lock_timeout = '%ds'" % WAIT_S)
        idle_s = max(IDLE_S, patience_s)
        connection.execute(b"SET LOCAL idle_in_transaction_session_timeout = '%ds'" % idle_s)
        connection.execute("SELECT pg_advisory_xact_lock(%s)", (LEDGER_LOCK,))
        yield
        around_commit.enter_context(confirmed_commit(connection, max(WAIT_S, patience_s)))


def initialise(dsn: str, cluster: str, reference_base: int = 0) -> str:
    """Create or migrate the schema in one transaction, and return the cluster id.

    A new ledger's reference numbers start above `reference_base` (N5).
    Safe to repeat, also while nodes run. Raises `DatabaseError`.
    """
    with exclusive_transaction(dsn) as connection:
        meta = migrate(connection, cluster, reference_base)
    _keep_empty_pages(dsn)
    return meta.cluster_id


def _keep_empty_pages(dsn: str) -> None:
    """Turn truncation off in an older schema, if the role owns it and no long vacuum is running.

    It may wait for a vacuum, so the caller must not hold the ledger lock.
    """
    with connect(dsn) as connection, suppress(InsufficientPrivilege, LockNotAvailable):
        connection.execute(b"SET lock_timeout = '%ds'" % IDLE_S)
        connection.execute(b"SET synchronous_commit = local")
        connection.execute(_KEEP_EMPTY_PAGES)


def migrate(connection: Connection, cluster: str, reference_base: int = 0) -> DatabaseMeta:
    """Apply the missing migrations. Requires an `exclusive_transaction`."""
    text = _read_meta_json(connection)
    version = 0 if text is None else _supported_schema_version(text)
    # IF NOT EXISTS would need the CREATE privilege even if an administrator has made the schema.
    if connection.execute("SELECT to_regnamespace('kessai')").fetchone() == (None,):
        connection.execute("CREATE SCHEMA kessai")
    for migration in MIGRATIONS[version:]:
        connection.execute(migration.read_bytes())
    if text is None:
        connection.execute(
            "INSERT INTO meta (schema_version, cluster, cluster_id, log_format, state) "
            "VALUES (%s, %s, %s, %s, 'ready')",
            (len(MIGRATIONS), cluster, uuid.uuid4().hex, newest_format()),
        )
        start_numbering(connection, reference_base)
        connection.execute(_KEEP_EMPTY_PAGES)
    elif version < len(MIGRATIONS):
        connection.execute("UPDATE meta SET schema_version = %s", (len(MIGRATIONS),))
    meta = read_meta(connection)
    meta.check_owner(cluster)
    return meta


def start_numbering(connection: Connection, index: int) -> None:
    """Set the PostgreSQL sequence for batch numbers so that the next batch gets `index` + 1.

    Also store a marker, so that the new or imported ledger is not mistaken for a restored one.
    """
    connection.execute("SELECT setval('batch_index', %s, false)", (index + 1,))
    ((incarnation,),) = connection.execute(b"SELECT " + INCARNATION)
    connection.execute(Marker(incarnation, index, index, wall_ms()).to_sql())


def retire(connection: Connection, cluster: str) -> None:
    """Mark the PostgreSQL ledger as retired, so that no node accepts payments on it.

    Raises `DatabaseError`.
    """
    with _with_exclusive_lock(connection):
        read_meta(connection).check_owner(cluster)
        # A repetition writes too, so that it also waits for the standbys.
        connection.execute("UPDATE meta SET state = 'retired' WHERE state <> 'importing'")


def raise_log_format(dsn: str, nodes: Sequence[str]) -> list[str]:
    """Enable this release's newest log format, or return the `nodes` that prevent it (E6)."""
    newest = newest_format()
    with exclusive_transaction(dsn) as connection:
        able = connection.execute("SELECT node FROM writer WHERE log_format_max >= %s", (newest,))
        behind = sorted(set(nodes) - {node for (node,) in able})
        if not behind:
            connection.execute("UPDATE meta SET log_format = greatest(log_format, %s)", (newest,))
    _keep_empty_pages(dsn)
    return behind
