"""Compares a column that is read with another that may hold the same thing."""

from __future__ import annotations

import math
import re
from collections import Counter, defaultdict
from typing import Final

from deploy.inputs.tables.column_batch import ColumnBatch, RowKind, read_number
from deploy.inputs.tables.mapping import normalise
from deploy.inputs.tables.summary import Lines
from deploy.inputs.values import quote

_FOREIGN: Final = re.compile("(?!jpy|yen|392)[a-z0-9]{3}", re.IGNORECASE)
_TRIAL_CELLS: Final = 1000
_LEAST_NET_SHARE: Final = 0.5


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

    If the heading says that it `is_settled`, an empty cell counts as 0. Such a column may instead
    be net of fees throughout, but then it cannot be more than the sales, or less than half.
    One that does not vary with the sales is no amount of theirs, but a flag, a date or a total.
    """

    def __init__(
        self, read: int, position: int, currencies: list[int], tip: int | None, *, is_settled: bool
    ) -> None:
        self._tip = None if is_settled else tip
        self._currencies = [] if is_settled else currencies
        self._read, self.position, self.is_settled = read, position, is_settled
        self._equal: Counter[RowKind] = Counter()
        self._differing: defaultdict[tuple[RowKind, bool], Lines] = defaultdict(Lines)
        """The other rows, by their kind and whether the cell is 0."""
        self._examples: dict[tuple[RowKind, bool], str] = {}
        self._equal_sales = self._other_sales = self._implausible_sales = 0
        self._implausible_numbers: dict[str, float] = {}
        """Some numbers that no fee explains, by the sale's amount."""
        self.is_unconverted = False
        """Whether it repeats the amount as it is written, where a rule converts that."""
        self._exceeds_written = self._exceeds_converted = False

    @property
    def exceeds_amount(self) -> bool:
        """Whether a row has more than its amount. Less may be due to a refund or a currency."""
        return self._exceeds_written if self.is_unconverted else self._exceeds_converted

    def add(self, batch: ColumnBatch) -> None:
        """Compare some more rows, with the amount both as it is written and as rules convert it."""
        theirs, written = batch.values[self.position], batch.values[self._read]
        if self._is_dropped() or not (self.is_settled or any(theirs)):
            return
        for at in self._currencies:  # a bill in the cardholder's currency cannot be compared
            bills = zip(theirs, batch.values[at], strict=True)
            theirs = ["" if _FOREIGN.fullmatch(unit) else text for text, unit in bills]
        if self._tip is not None:
            theirs = list(map(_without_tip, theirs, written, batch.values[self._tip]))
        rows = zip(batch.lines, batch.kinds, theirs, written, batch["amount"], strict=True)
        for line, kind, text, cell, amount in rows:
            if not ((text or self.is_settled) and kind.type and kind.is_approved):
                continue
            if text == cell or _is_same_number(text, amount) or _is_same_number(text, cell):
                self._equal[kind] += 1
                self._equal_sales += kind.is_sale
                if cell != amount and kind.is_sale:
                    self.is_unconverted |= read_number(text) != read_number(amount)
                continue
            self._other_sales += kind.is_sale
            if self._is_dropped():
                return
            if (number := read_number(text or "0")) is not None:
                if kind.is_sale or number < 0:  # a refund's row may show its sale
                    self._exceeds_written |= abs(number) > abs(read_number(cell) or 0)
                    self._exceeds_converted |= abs(number) > abs(read_number(amount) or 0)
                key = kind, number == 0
                self._differing[key].add(line)
                if key not in self._examples:
                    self._examples[key] = f"{quote(text)} beside {quote(amount)}"
                is_settled_sale = self.is_settled and kind.is_sale
                if is_settled_sale and number and not _may_be_net(number, cell, amount):
                    self._implausible_sales += 1
                    if len(self._implausible_numbers) < _TRIAL_CELLS:
                        self._implausible_numbers[amount] = number

    def describe_differences(self) -> str:
        """Name the lines that differ; empty if there are none, or if this is no second amount."""
        lines = ", ".join(
            f"{lines} ({self._examples[kind, is_zero]})"
            for (kind, is_zero), lines in self._differing.items()
            if self._equal[kind] or not is_zero
        )
        if lines and self._equal_sales >= max(1, self._other_sales):
            return f"repeats the amount, except in {lines}"
        numbers = self._implausible_numbers.values()
        varies = 2 * len(set(numbers)) > len(numbers)
        if varies and 2 * self._implausible_sales > self._other_sales:
            return f"differs from the amount by more than a fee, in {lines}"
        return ""

    def _is_dropped(self) -> bool:
        return self._other_sales - self._equal_sales >= _TRIAL_CELLS


def _is_same_number(first: str, second: str) -> bool:
    """Whether two cells hold one number, apart from its sign and format."""
    one, other = read_number(first), read_number(second)
    return one is not None and other is not None and abs(one) == abs(other)


def _without_tip(total: str, amount: str, tip: str) -> str:
    paid, price, extra = (abs(read_number(cell) or 0) for cell in (total, amount, tip))
    return amount if extra and math.isclose(paid, price + extra) else total


def _may_be_net(number: float, *amounts: str) -> bool:
    gross = (abs(read_number(each) or 0) for each in amounts)
    return any(_LEAST_NET_SHARE * each <= abs(number) <= each for each in gross)


def _agree(ours: str, theirs: str) -> bool:
    """Whether a rival's cell is empty, or says the same. A time may lack the date or seconds."""
    if theirs in ("", ours) or (":" in theirs and theirs in ours):
        return True
    return _is_same_number(ours, theirs) or normalise(ours) == normalise(theirs)
