"""`audit.db`: how far routine audits have verified a disk, and their running sums.

Only audits use this file. It is derived from the ledger: if it is missing, damaged or in another
format, the next routine audit rebuilds it by reading every row.
"""

import time
import zlib
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any, Final

import apsw

from node.storage import errors, pages
from node.storage.errors import AuditFailed

FILE: Final = "audit.db"

_BATCH_KEYS: Final = 2000
_SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS sums (
    kind TEXT, key TEXT, value BLOB, crc INTEGER, changed INTEGER, PRIMARY KEY (kind, key)
) STRICT, WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS changed_sums ON sums (kind, key) WHERE changed
"""
_GET: Final = "SELECT key, value, crc FROM sums WHERE kind = ? AND key = ?"
_CHANGED: Final = (
    "SELECT key FROM sums INDEXED BY changed_sums WHERE changed AND kind = ? AND key > ? "
    "ORDER BY key LIMIT ?"
)


class CheckpointDamaged(AuditFailed):
    """The checkpoint is corrupt. This says nothing about the ledger."""


class Checkpoint:
    """The routine audit's running sums in `audit.db`; changes are rolled back without `commit`."""

    def __init__(self, connection: apsw.Connection, poll: Callable[[], None]) -> None:
        self._connection = connection
        self._poll = poll

    def get(self, kind: str, keys: Collection[str]) -> dict[str, bytes]:
        """Return the saved audit sums of `keys`. Raises `CheckpointDamaged` on a bad checksum."""
        rows = self._execute_sql(_GET, [(kind, key) for key in keys])
        for key, value, crc in rows:
            if not isinstance(value, bytes) or zlib.crc32(value) != crc:
                raise CheckpointDamaged(f"{FILE}: checksum mismatch in {kind} {key}")
        return {key: value for key, value, _ in rows}

    def put(self, kind: str, values: Mapping[str, bytes]) -> None:
        """Store sums with their checksums, and mark them as changed in this audit."""
        rows = [(kind, key, value, zlib.crc32(value)) for key, value in values.items()]
        self._execute_sql("REPLACE INTO sums VALUES (?, ?, ?, ?, 1)", rows)

    def changed(self, kind: str) -> Iterator[list[str]]:
        """Yield the keys that this audit has changed, in batches."""
        keys = [""]
        while keys := [
            key for (key,) in self._execute_sql(_CHANGED, [(kind, keys[-1], _BATCH_KEYS)])
        ]:
            yield keys

    def clear(self) -> None:
        """Delete the running sums that earlier audits saved."""
        self._execute_sql("DELETE FROM sums", [()])

    def commit(self) -> None:
        """Makes this audit the starting point of the next one."""
        self._execute_sql("UPDATE sums INDEXED BY changed_sums SET changed = 0 WHERE changed", [()])
        self._execute_sql("COMMIT", [()])

    def _execute_sql(self, statement: str, bindings: Collection[tuple[Any, ...]]) -> list[Any]:
        """Run an SQL statement on the audit's checkpoint database once per set of bindings."""
        self._poll()
        with _checkpoint_errors():
            return list(self._connection.executemany(statement, bindings))


@contextmanager
def open_checkpoint(folder: Path, poll: Callable[[], None]) -> Iterator[Checkpoint]:
    """Open and lock the routine audit's checkpoint database, waiting for any other audit.

    `poll` is called often and may raise.
    Raises `AuditFailed`. After `CheckpointDamaged` the file is gone.
    """

    def wait_for_lock(attempts: int) -> bool:
        """Pause while another audit has the database locked, and tell SQLite to retry."""
        poll()
        time.sleep(0.05)
        return True

    with _checkpoint_errors():
        connection = apsw.Connection(str(folder / FILE))
    try:
        with closing(connection):
            connection.set_busy_handler(wait_for_lock)
            with _checkpoint_errors():
                pages.reserve_checksums(connection)
                connection.execute(f"{_SCHEMA}; BEGIN IMMEDIATE").fetchall()
                connection.pragma("cache_size", -32768)
            yield Checkpoint(connection, poll)
    except CheckpointDamaged:
        (folder / FILE).unlink(missing_ok=True)
        raise


@contextmanager
def _checkpoint_errors() -> Iterator[None]:
    """Convert SQLite errors in `audit.db` to audit failures, which do not halt the node."""
    try:
        yield
    except (apsw.Error, UnicodeDecodeError) as problem:
        if errors.is_damage(problem) or isinstance(problem, apsw.SQLError | UnicodeDecodeError):
            raise CheckpointDamaged(f"{FILE}: {errors.describe(problem)}") from problem
        raise AuditFailed(f"cannot update {FILE}: {problem}") from problem
