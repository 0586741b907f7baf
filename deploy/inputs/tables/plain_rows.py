"""Separates the plain rows of a CSV file from those that must be read one at a time.

A row is plain if it is certainly data, and causes no warning and no error. Nothing here decides
what any other row means, so a test may reject too many rows, but never too few.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import compress
from typing import Final, cast

from deploy.inputs.tables import totals
from deploy.inputs.tables.applied_mapping import AppliedMapping
from deploy.inputs.tables.chunks import Chunk, Columns, find_rows, find_unparsed, locate_texts
from deploy.inputs.tables.header import Column
from deploy.inputs.tables.records import (
    DITTO_MARKS,
    LOST_CHARACTER,
    Batch,
    CsvSource,
    Record,
    clean_cells,
)
from deploy.inputs.tables.row_kinds import RowKinds
from deploy.inputs.tables.split_numbers import find_split_rows

type ChunkParser[T] = Callable[[Chunk], Iterable[T | None]]
"""Returns a result for each row, or None for one that must be read by itself.

It runs ahead of the rows that are read by themselves, so it must have no side effects, and may
rely only on what no later row can change.
"""

_MAX_CELL_CHARS: Final = 100
"""This bounds the memory of the parsers' caches."""


@dataclass(frozen=True, kw_only=True)
class PlainRows:
    """The tests for one pass over a table.

    `positions` has the columns that are read, and `unnamed` those to the right of the headings.
    """

    source: CsvSource
    header_line: int
    width: int
    positions: Sequence[tuple[Column, int]]
    unnamed: Sequence[int]
    kinds: RowKinds
    rules: AppliedMapping

    def read[T](
        self, parse: ChunkParser[T], accept: Callable[[Chunk], None]
    ) -> Iterator[Record | list[T]]:
        """Yield the results for each run of plain rows, and the other records between the runs.

        `accept` is called with the rows of each run.
        """
        for batch in self.source.batches(self.header_line):
            chunk = self._select(batch)
            results = list(parse(chunk)) if chunk.lines else []
            others = set(batch.lines).difference(chunk.lines, [self.header_line])
            others.update(chunk.lines[index] for index in find_unparsed(results))
            start = 0
            for line in sorted(others):
                if (end := bisect_left(chunk.lines, line)) > start:
                    run = chunk.part(start, end)
                    self.kinds.note_data(run.values[0])
                    self.rules.note_kept(run.values)
                    accept(run)
                    yield cast("list[T]", results[start:end])
                start = bisect_right(chunk.lines, line)
                if line < batch.lines[-1]:
                    yield self.source.record_at(batch, bisect_left(batch.lines, line))

    def _select(self, batch: Batch) -> Chunk:
        """Return the rows that are plain for every reader."""
        width = self.width
        known_lines = {self.header_line, *self.kinds.known_lines.keys() & batch.lines}
        is_regular = [
            len(cells) == width and following == line + 1 and line not in known_lines
            for cells, line, following in zip(
                batch.rows, batch.lines, batch.lines[1:], strict=False
            )
        ]
        if not any(is_regular):
            return Chunk([], [], {})
        values = list(map(clean_cells, zip(*compress(batch.rows, is_regular), strict=True)))
        lines = list(compress(batch.lines, is_regular))
        if odd := set(self._find_odd_rows(values)):
            is_plain = [index not in odd for index in range(len(lines))]
            lines = list(compress(lines, is_plain))
            values = [list(compress(each, is_plain)) for each in values]
        return Chunk(lines, values, self.rules.translate_columns(values))

    def _find_odd_rows(self, values: Columns) -> Iterator[int]:
        """Yield the index of each row that a check of the table may skip, warn of or refuse."""
        yield from self.kinds.find_doubtful_rows(values)
        yield from self.rules.find_filtered_rows(values)
        for at in self.unnamed:
            yield from find_rows(values[at], bool)
        for column, at in self.positions:
            if column.numeric:
                yield from find_split_rows(values, at)
        read = {at for _, at in self.positions}
        for at, cells in enumerate(values):
            texts = list(set(cells))
            labels = (texts[index] for index in totals.find_labels(texts))
            odd = {each for each in labels if not self.rules.is_translated(each, at)}
            if LOST_CHARACTER in "".join(texts):
                odd.update(each for each in texts if LOST_CHARACTER in each)
            if at in read and max(map(len, texts)) > _MAX_CELL_CHARS:
                odd.update(each for each in texts if len(each) > _MAX_CELL_CHARS)
            yield from locate_texts(cells, odd | DITTO_MARKS.intersection(texts))
