"""Loads the rows of a large input into a temporary SQLite table."""

import itertools
from collections.abc import Iterable, Sequence
from typing import Any, Final

import apsw

_ROWS_PER_STATEMENT: Final = 64


def insert_rows(database: apsw.Connection, table: str, rows: Iterable[Sequence[Any]]) -> None:
    """Insert rows of equal length, several to a statement, which is faster than `executemany`."""
    remaining = iter(rows)
    while batch := list(itertools.islice(remaining, _ROWS_PER_STATEMENT)):
        row = f"({','.join('?' * len(batch[0]))})"
        statement = f"INSERT OR FAIL INTO {table} VALUES {','.join([row] * len(batch))}"
        database.execute(statement, list(itertools.chain.from_iterable(batch)))
