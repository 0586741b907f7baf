"""The writer's changed ledger rows, kept in generations while a view delays their flush."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Sequence
from typing import NamedTuple

from node.ledger.tables import LedgerStorage, Table
from node.storage.ledger_tables import Changes, PendingRows


class Generation(NamedTuple):
    """The changes that take the ledger from the previous generation to log index `applied`."""

    applied: int
    changes: Changes


class UnflushedRows(PendingRows):
    """Changed rows that can be flushed in several transactions, each ending at a log index.

    `changes` has the newest value of every row. The `sealed` generations, oldest first, never
    change. Later changes form the open generation.
    """

    def __init__(self, below: LedgerStorage) -> None:
        super().__init__(below)
        self.sealed: deque[Generation] = deque()
        self.sealed_rows = 0
        self.open = self.changes
        # For each key that is in several generations, how many of them are not its last.
        self._outdated: dict[Table, Counter[str]] = {}

    @property
    def open_rows(self) -> int:
        """The number of rows in the open generation."""
        return _count_rows(self.open)

    def put(self, table: Table, rows: Sequence[tuple[str, bytes]]) -> None:
        """Add changed rows to the open generation."""
        if self.open is not self.changes:
            newest, opened = self.changes[table], self.open[table]
            self._outdated[table].update(
                {key for key, _ in rows if key in newest and key not in opened}
            )
            opened.update(rows)
        self.changes[table].update(rows)

    def seal(self, applied: int) -> None:
        """End the open generation at log index `applied`, and begin another."""
        if self.open is self.changes:
            self.open = self.copy_open()
            self._outdated = {table: Counter() for table in Table}
        self.sealed.append(Generation(applied, self.open))
        self.sealed_rows += self.open_rows
        self.open = {table: {} for table in Table}

    def copy_open(self) -> Changes:
        """Return a copy of the open generation."""
        return {table: rows.copy() for table, rows in self.open.items()}

    def drop_oldest(self) -> None:
        """Forget the oldest generation, which must be on disk by now."""
        flushed = self.sealed.popleft().changes
        self.sealed_rows -= _count_rows(flushed)
        for table, rows in flushed.items():
            newest, outdated = self.changes[table], self._outdated[table]
            for key in rows:
                if later := outdated.pop(key, 0):
                    if later > 1:
                        outdated[key] = later - 1
                else:
                    del newest[key]

    def compacted(self) -> UnflushedRows:
        """Return the same rows in less memory. No generation may be sealed."""
        rows = UnflushedRows(self._below)
        rows.changes.update(self.open)
        return rows


def merge(generations: Sequence[Changes]) -> Changes:
    """Return the newest value of each row in `generations`, which are given oldest first."""
    merged: Changes = {table: {} for table in Table}
    for changes in generations:
        for table, rows in changes.items():
            merged[table].update(rows)
    return merged


def _count_rows(changes: Changes) -> int:
    """Count the rows of all tables."""
    return sum(map(len, changes.values()))
