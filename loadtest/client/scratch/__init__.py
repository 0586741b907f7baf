"""Working storage for computations over every request of a run.

Figures and checkers are written once, against `Scratch`. This one keeps its rows in memory, and
`disk.DiskScratch` gives the same results from temporary files. `kind` is the type of a row, which
must be one that msgspec can decode.
"""

from collections.abc import Callable, Container, Iterable, Sequence
from typing import Any, Final


class Scratch:
    """Stores, sorts, partitions and joins rows in memory."""

    def store[T](self, rows: Iterable[T], kind: object) -> Sequence[T]:
        """Keep rows, so that they can be read more than once."""
        return tuple(rows)

    def sort[T](
        self,
        rows: Iterable[T],
        kind: object,
        key: Callable[[T], Any] | None = None,
        *,
        reverse: bool = False,
    ) -> Sequence[T]:
        """Sort rows. Those with equal keys keep their order."""
        ordered = list(rows)
        ordered.sort(key=key, reverse=reverse)
        return ordered

    def partition[T](
        self, rows: Iterable[T], kind: object, key: Callable[[T], str]
    ) -> Sequence[Sequence[T]]:
        """Divide rows into partitions with so few keys that a dict of them fits into memory.

        Rows keep their order within a partition. A key gets the same partition in every call, so
        `zip` brings together the rows of several tables.
        """
        return [tuple(rows)]

    def look_up[T](
        self, keys: Iterable[str], table: Iterable[tuple[str, T]], kind: object
    ) -> Sequence[T | None]:
        """Return, for each key in turn, the last value that `table` has for it, or None."""
        return tuple(map(dict(table).get, keys))

    def to_set[T](self, rows: Iterable[T], kind: object) -> Container[T]:
        """Keep rows for membership tests, which are fastest in ascending order."""
        return frozenset(rows)


IN_MEMORY: Final = Scratch()
