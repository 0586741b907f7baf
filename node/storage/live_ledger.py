"""The ledger as of the last applied entry: the rows on disk, and newer ones in memory.

Entries are applied here, on the caller's thread, so that no receipt waits for the disk. An entry's
changes then go to the writer, which flushes them later. A row stays here until that has happened.
"""

import threading
from collections.abc import Collection, Iterator, Sequence
from contextlib import AbstractContextManager
from typing import Final

from node.ledger.apply import apply_payload
from node.ledger.clock import entry_stamp
from node.ledger.commands import Receipt
from node.ledger.tables import DELETED, LedgerStorage, Table
from node.replication.log import Entry
from node.storage.errors import InvalidWrite
from node.storage.ledger_tables import Changes
from node.storage.log_table import newest_stamp
from node.storage.requests import AppliedEntry

Receipts = list[tuple[int, tuple[Receipt, ...]]]
"""Index and receipts of each entry that was applied."""

_CACHED: Final = (Table.BALANCE, Table.TOTAL, Table.OWNER)
"""The tables whose rows many entries read again."""
_CACHE_ROWS: Final = 50_000


class LiveLedger:
    """The rows that entries up to `applied` have changed, and that may not be on disk yet.

    `stamp_ms` is the newest timestamp among the applied entries. Hold `changing` to call a method,
    or to read several attributes consistently. Any thread may read `changes` without it, provided
    that it reads the disk afterwards.
    """

    def __init__(self, applied: int, stamp_ms: int) -> None:
        self.changing: AbstractContextManager[object] = threading.Lock()
        self.reset(applied, stamp_ms)

    def reset(self, applied: int, stamp_ms: int) -> None:
        """Start from a disk that has the whole ledger as of entry `applied`."""
        self.applied = applied
        self.stamp_ms = stamp_ms
        self.changes: Changes = {table: {} for table in Table}
        self._changed_at: dict[Table, dict[str, int]] = {table: {} for table in Table}
        self._cache: Changes = {table: {} for table in _CACHED}

    def apply(self, entry: Entry, rows: LedgerStorage) -> tuple[tuple[Receipt, ...], AppliedEntry]:
        """Apply the next entry, and return its receipts and what the writer must store.

        `rows` must lay `changes` over the disk. Raises `InvalidWrite` for any other entry.
        """
        if entry.index != self.applied + 1:
            raise InvalidWrite(
                f"entry {entry.index} does not follow {self.applied}, the applied one"
            )
        entry_rows = _EntryRows(rows, self._cache)
        receipts = apply_payload(entry_rows, entry.index, entry.payload)
        for table, changed in entry_rows.changes.items():
            self._changed_at[table].update(dict.fromkeys(changed, entry.index))
        self.applied = entry.index
        self.stamp_ms = entry_stamp(receipts) or newest_stamp([entry], self.stamp_ms)
        return receipts, AppliedEntry(entry.index, self.stamp_ms, entry_rows.changes)

    def forget(self, index: int, flushed: Changes) -> None:
        """Drop the rows of a flush up to entry `index`, unless a later entry has changed them."""
        for table, rows in flushed.items():
            newest, changed_at = self.changes[table], self._changed_at[table]
            for key in rows:
                if changed_at[key] <= index:
                    del newest[key], changed_at[key]
            # A dictionary keeps its size after deletions, and a long view makes these large.
            if len(newest) <= len(rows):
                self.changes[table], self._changed_at[table] = dict(newest), dict(changed_at)


class _EntryRows:
    """One entry's access to the ledger. It notes the entry's changes, and caches hot rows."""

    def __init__(self, rows: LedgerStorage, cache: Changes) -> None:
        self.changes: Changes = {}
        self._rows = rows
        self._cache = cache

    def get(self, table: Table, keys: Collection[str]) -> dict[str, bytes]:
        """Return the rows that exist among `keys`."""
        cache = self._cache.get(table)
        if cache is None:
            return self._rows.get(table, keys)
        if len(cache) > _CACHE_ROWS:
            cache.clear()
        if missing := [key for key in keys if key not in cache]:
            cache.update(self._rows.get(table, missing))
        return {key: cache[key] for key in keys if cache.get(key, DELETED) != DELETED}

    def put(self, table: Table, rows: Sequence[tuple[str, bytes]]) -> None:
        """Change rows in memory."""
        self._rows.put(table, rows)
        self.changes.setdefault(table, {}).update(rows)
        if table in self._cache:
            self._cache[table].update(rows)

    def scan(self, table: Table) -> Iterator[tuple[str, bytes]]:
        """Yield a table's rows in key order."""
        return self._rows.scan(table)
