"""Rows of a CSV file by column, so that a check or a parser runs once for each distinct value."""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Final

Columns = Sequence[Sequence[str]]
"""The cells of several rows: one sequence for each position."""

_CACHED_VALUES: Final = 32_768


@dataclass(frozen=True)
class Chunk:
    """Data rows in the order of the file. `values` and `cells` are those of `Row`, by column."""

    lines: Sequence[int]
    values: Columns
    cells: Mapping[str, Sequence[str]]

    def __getitem__(self, column: str) -> Sequence[str]:
        """A column's texts; empty ones if the file lacks the column."""
        return self.cells.get(column) or [""] * len(self.lines)

    def part(self, start: int, end: int) -> Chunk:
        """Return the rows from index `start` up to `end`."""
        return Chunk(
            lines=self.lines[start:end],
            values=[each[start:end] for each in self.values],
            cells={name: each[start:end] for name, each in self.cells.items()},
        )


def find_rows(column: Sequence[str], test: Callable[[str], object]) -> list[int]:
    """Return the indexes of the cells that pass a test, which runs once for each distinct text."""
    return locate_texts(column, set(filter(test, set(column))))


def locate_texts(column: Sequence[str], texts: Collection[str]) -> list[int]:
    """Return the indexes of the cells that have one of `texts`."""
    if not texts:
        return []
    return [index for index, text in enumerate(column) if text in texts]


def parse_column[Cell, T](parser: Callable[[Cell], T], column: Sequence[Cell]) -> list[T | None]:
    """Parse each distinct cell once. None stands for a cell that the parser refuses."""
    results: dict[Cell, T | None] = dict.fromkeys(column)
    for cell in results:
        try:
            results[cell] = parser(cell)
        except ValueError:
            continue
    return [results[cell] for cell in column]


def find_unparsed(*columns: Sequence[object]) -> Iterator[int]:
    """Yield the index of each None in some columns."""
    for column in columns:
        if not all(column):
            yield from [index for index, each in enumerate(column) if each is None]


def once_per_value[T](parser: Callable[..., T]) -> Callable[..., T | None]:
    """Cache a parser across chunks, and make it return None for what it refuses."""

    @lru_cache(maxsize=_CACHED_VALUES)
    def parse(*cells: object) -> T | None:
        """Call the parser."""
        try:
            return parser(*cells)
        except ValueError:
            return None

    return parse
