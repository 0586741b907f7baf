"""The changed ledger rows that the writer has yet to flush, in generations."""

from collections import deque
from collections.abc import Sequence
from typing import NamedTuple

from node.ledger.tables import Table
from node.storage.ledger_tables import Changes


class Generation(NamedTuple):
    """The changes that take the ledger from the previous generation to log index `applied`."""

    applied: int
    changes: Changes


class UnflushedRows:
    """Changed rows that can be flushed in several transactions, each ending at a log index.

    The `sealed` generations, oldest first, never change. Later changes form the `open` one.
    """

    def __init__(self) -> None:
        self.sealed: deque[Generation] = deque()
        self.sealed_rows = 0
        self.open: Changes = {table: {} for table in Table}

    @property
    def open_rows(self) -> int:
        """The number of rows in the open generation."""
        return _count_rows(self.open)

    def add(self, changes: Changes) -> None:
        """Add an entry's changes to the open generation."""
        for table, rows in changes.items():
            self.open[table].update(rows)

    def seal(self, applied: int) -> None:
        """End the open generation at log index `applied`, and begin another."""
        self.sealed.append(Generation(applied, self.open))
        self.sealed_rows += self.open_rows
        self.open = {table: {} for table in Table}

    def copy_open(self) -> Changes:
        """Return a copy of the open generation."""
        return {table: rows.copy() for table, rows in self.open.items()}

    def drop_oldest(self) -> None:
        """Forget the oldest generation, which must be on disk by now."""
        self.sealed_rows -= _count_rows(self.sealed.popleft().changes)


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
