"""Compares a column that is read with another that may hold the same thing."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from typing import Final

from deploy.inputs.tables.column_batch import ColumnBatch, RowKind, read_number
from deploy.inputs.tables.mapping import normalise
from deploy.inputs.tables.summary import Lines
from deploy.inputs.values import quote

_TRIAL_CELLS: Final = 1000
_SAMPLE_ROWS: Final = 100


class RivalHeading:
    """Compares the column at `read` with the one at `position`, whose heading names it too.

    `example` has the first line in which they disagree, with its two cells.
    """

    def __init__(self, read: int, position: int) -> None:
        self.read, self.position = read, position
        self.example: tuple[int, str, str] | None = None
        self._distinct: dict[int, set[str]] = {read: set(), position: set()}

    @property
    def only_rival_varies(self) -> bool:
        """Whether the column that is read has one value in all rows, and the other has several."""
        return len(self._distinct[self.read]) == 1 < len(self._distinct[self.position])

    def add(self, batch: ColumnBatch) -> None:
        """Compare some more rows."""
        for at, distinct in self._distinct.items():
            if len(distinct) < 2:
                distinct.update(batch.values[at])
        ours, theirs = batch.values[self.read], batch.values[self.position]
        if self.example is None and ours != theirs:
            rows = zip(batch.lines, ours, theirs, strict=True)
            self.example = next((row for row in rows if not _agree(*row[1:])), None)


class SecondAmount:
    """Finds the rows that differ in a column which repeats the amount of at least half the sales.

    Signs are disregarded, and so is a 0 in a type of row that never has its amount there. A column
    is dropped once the sales with another value outnumber the equal ones by `_TRIAL_CELLS`.
    The columns at `others` may explain the differences.
    """

    def __init__(self, read: int, position: int, others: Sequence[int]) -> None:
        self._read, self.position = read, position
        self._equal: Counter[RowKind] = Counter()
        self._differing: defaultdict[tuple[RowKind, bool], Lines] = defaultdict(Lines)
        """The other rows, by their kind and whether the cell is 0."""
        self._examples: dict[tuple[RowKind, bool], str] = {}
        self._equal_sales = self._other_sales = 0
        self._others = others
        self._usual: Mapping[int, str] | None = None
        """The value of each other column that has only one in all the equal sales."""
        self._differing_sales: list[Sequence[str]] = []

    def add(self, batch: ColumnBatch) -> None:
        """Compare some more rows, with the amount both as it is written and as rules convert it."""
        theirs, written = batch.values[self.position], batch.values[self._read]
        if self._is_dropped() or not any(theirs):
            return
        rows = zip(batch.lines, batch.kinds, theirs, written, batch["amount"], strict=True)
        equal_sales = []
        for index, (line, kind, text, cell, amount) in enumerate(rows):
            if not (text and kind.type and kind.is_approved):
                continue
            if text == cell or _is_same_number(text, amount) or _is_same_number(text, cell):
                self._equal[kind] += 1
                if kind.is_sale:
                    self._equal_sales += 1
                    equal_sales.append(index)
                continue
            self._other_sales += kind.is_sale
            if self._is_dropped():
                return
            if (number := read_number(text)) is not None:
                key = kind, number == 0
                self._differing[key].add(line)
                if key not in self._examples:
                    self._examples[key] = f"{quote(text)} beside {quote(amount)}"
                if kind.is_sale and len(self._differing_sales) < _SAMPLE_ROWS:
                    self._differing_sales.append(batch.rows[index])
        if equal_sales:
            self._narrow_usual(batch, equal_sales)

    def find_explanation(self) -> int | None:
        """Return the position of a column that sets the differing sales apart, as a tip does.

        It has one value in all the equal sales, and in none of the first differing ones.
        """
        if self._usual and self._equal_sales > 1 and self._differing_sales:
            for at, usual in self._usual.items():
                if at != self.position and all(row[at] != usual for row in self._differing_sales):
                    return at
        return None

    def describe_differences(self) -> str:
        """Name the lines that differ; empty if there are none, or if this is no second amount."""
        if self._equal_sales < max(1, self._other_sales):
            return ""
        return ", ".join(
            f"{lines} ({self._examples[kind, is_zero]})"
            for (kind, is_zero), lines in self._differing.items()
            if self._equal[kind] or not is_zero
        )

    def _narrow_usual(self, batch: ColumnBatch, equal_sales: Sequence[int]) -> None:
        """Forget the other columns that vary among the rows at these indexes."""
        if self._usual is None:
            self._usual = {at: batch.values[at][equal_sales[0]] for at in self._others}
        self._usual = {
            at: usual
            for at, usual in self._usual.items()
            if set(map(batch.values[at].__getitem__, equal_sales)) == {usual}
        }

    def _is_dropped(self) -> bool:
        """Whether the column has shown that it holds something else."""
        return self._other_sales - self._equal_sales >= _TRIAL_CELLS


def _is_same_number(first: str, second: str) -> bool:
    """Whether two cells hold one number, apart from its sign and format."""
    one, other = read_number(first), read_number(second)
    return one is not None and other is not None and abs(one) == abs(other)


def _agree(ours: str, theirs: str) -> bool:
    """Whether a rival's cell is empty, or says the same. A time may lack the date or seconds."""
    if theirs in ("", ours) or (":" in theirs and theirs in ours):
        return True
    return _is_same_number(ours, theirs) or normalise(ours) == normalise(theirs)
