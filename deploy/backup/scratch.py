"""Temporary SQLite databases for rows that may not fit into memory."""

import tempfile
from collections.abc import Collection, Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Final

import apsw

from deploy.backup import BackupError
from node.ledger.commands import Type
from node.ledger.horizon import Horizon
from node.ledger.retention import is_follow_up
from node.ledger.retention_plan import LAST_KEY
from node.ledger.tables import DELETED, Table, decode_closing, decode_record
from node.storage.errors import check_room

_RESERVE_BYTES: Final = 256 * 1024 * 1024
"""Left free for a node that shares the disk."""


@contextmanager
def scratch_database(folder: Path) -> Iterator[apsw.Connection]:
    """Yield an empty database in `folder`. Its errors become `BackupError`.

    It holds card tokens, so its file is private and is unlinked at once. Even a process that is
    killed leaves nothing behind.
    """
    try:
        folder.mkdir(parents=True, exist_ok=True)
        with tempfile.NamedTemporaryFile(prefix="archive-", dir=folder) as file:
            connection = apsw.Connection(file.name)
            connection.pragma("journal_mode", "off")
            connection.pragma("synchronous", "off")
            connection.pragma("cache_size", -32_768)
        with closing(connection):
            connection.execute("BEGIN")
            yield connection
    except (apsw.Error, OSError) as problem:
        raise BackupError(f"cannot use {folder}: {problem}; see --scratch") from problem


class OldRows:
    """A `LedgerStorage` for the rows that `horizon` may delete, in a `scratch_database`.

    A *family* is a payment with its follow-ups, or a close with its closings. `scan` sees only the
    families of the current part (see `parts`), which bounds the memory that planning needs.
    """

    def __init__(self, connection: apsw.Connection, folder: Path, horizon: Horizon) -> None:
        self._connection = connection
        self._folder = folder
        self._horizon = horizon
        self._part = ("", LAST_KEY)
        connection.execute(
            "CREATE TABLE rows (tab, key, family, value, PRIMARY KEY (tab, key)) WITHOUT ROWID;"
            "CREATE INDEX by_family ON rows (family) WHERE family <> ''"
        )

    def get(self, table: Table, keys: Collection[str]) -> dict[str, bytes]:
        """Return the rows that exist among `keys`, whatever their family."""
        query = "SELECT key, value FROM rows WHERE tab = ? AND key = ?"
        return dict(self._connection.executemany(query, [(table.value, key) for key in keys]))

    def put(self, table: Table, rows: Sequence[tuple[str, bytes]]) -> None:
        """Insert, replace or delete rows. Raises `OSError` before the disk is full."""
        added, deleted = [], []
        for key, row in rows:
            if row == DELETED:
                deleted.append((table.value, key))
            elif (family := self._family_of(table, key, row)) is not None:
                added.append((table.value, key, family, row))
        if added:
            check_room(self._folder, _RESERVE_BYTES, "archiving")
        self._connection.executemany("DELETE FROM rows WHERE tab = ? AND key = ?", deleted)
        self._connection.executemany("REPLACE INTO rows VALUES (?, ?, ?, ?)", added)

    def scan(self, table: Table) -> Iterator[tuple[str, bytes]]:
        """Yield the current part's records or closings by key, as they were at the call."""
        query = (
            "SELECT key, value FROM rows INDEXED BY by_family "
            "WHERE family <> '' AND family > ? AND family <= ? AND tab = ?"
        )
        return iter(sorted(self._connection.execute(query, (*self._part, table.value))))

    def parts(self, rows: int) -> Iterator[None]:
        """Select one part of about `rows` rows after another. Closes follow all payments."""
        query = (
            "SELECT family FROM rows WHERE family <> '' AND family > ? "
            "ORDER BY family LIMIT 1 OFFSET ?"
        )
        last = ""
        while last != LAST_KEY:
            after, last = last, self._connection.execute(query, (last, rows - 1)).get or LAST_KEY
            self._part = after, last
            yield

    def _family_of(self, table: Table, key: str, row: bytes) -> str | None:
        """Return a row's family, "" if it has none, or None for a closing that is too recent."""
        if table is Table.CLOSING:
            found = decode_closing(row)
            return f"2{found.key}" if found.settled_at_ms < self._horizon.start_ms else None
        if table is not Table.RECORD:
            return ""
        record = decode_record(row)
        if record.type == Type.CLOSE:
            return f"2{key}"
        return f"1{record.original_key if is_follow_up(record) else key}"
