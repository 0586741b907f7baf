"""Proposes `expect` and `same` rules from the values of one clean day. Headings play no part.

A proposed rule should hold on every clean day, so the values must suggest a reason for it: the
column repeats another one, or it has a few values that recur. Rules are first found for the
commonest kind of sale. Another kind of row gets a `when` rule only if it breaks them.
"""

from __future__ import annotations

import math
import re
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final

from deploy.inputs.tables.column_batch import ColumnBatch, RowKind, read_number
from deploy.inputs.tables.declared_columns import Source, comparable, name_as_written, select_cells
from deploy.inputs.tables.mapping import Declaration, normalise
from deploy.inputs.tables.vocabulary import YEN_WORDS
from deploy.inputs.values import WEEKDAYS

_FEES: Final = RowKind("", is_approved=True).name
_MAX_VALUES: Final = 12
_MAX_VALUE_CHARS: Final = 40
_SERIAL_OR_DATE: Final = re.compile(
    r"\d{3}|\d[-/:年月時]\d|\d\.\d\d?\.\d|\d[- ]?[A-Za-z]{3}[- ]?\d|[A-Za-z]{3} \d\d?, \d"
)
_WEEKDAY: Final = "|".join(f"{day[0]}(曜日?)?|{day[1:]}(.*day)?" for day in WEEKDAYS)
_SHORT_CODE: Final = re.compile(r"\d{3,4}")

Proposal = dict[Declaration, list[str]]
"""The rules for one column, as in `TableMapping.declared`."""


@dataclass(slots=True)
class _Profile:
    """What one column holds in one kind of row."""

    counts: Counter[str] = field(default_factory=Counter)
    """The rows with each value. Counting stops once there are too many values."""
    digest: int = 0
    """A hash of all cells in order, so that equal columns are found without comparing each pair."""
    sign: float = 0.0
    """The sign of the first credit. As for a `same` rule, the others count relative to it."""

    def add(self, cells: list[str], *, is_credit: bool) -> None:
        """Note some more cells."""
        if len(self.counts) <= _MAX_VALUES:
            self.counts.update(cells)
        values = map(comparable, cells)
        if is_credit:
            values = map(self._orient, values)
        self.digest = hash((self.digest, *map(str, values)))

    def _orient(self, value: float | str) -> float | str:
        """Return a number as if the column's first were positive, or a text as it is."""
        if isinstance(value, str):
            return value
        if not value:
            return 0.0
        self.sign = self.sign or math.copysign(1, value)
        return value * self.sign

    @property
    def is_closed(self) -> bool:
        """Whether the values seem to be all that there are.

        The share of values that occur once estimates the chance of a new one (Good-Turing).
        Empty cells are left out, or a column of rare remarks would seem closed.
        """
        if len(self.counts) > _MAX_VALUES or max(map(len, self.counts)) > _MAX_VALUE_CHARS:
            return False
        filled = [count for value, count in self.counts.items() if value]
        return len(self.counts) == 1 or 2 * filled.count(1) <= sum(filled)


class Proposer:
    """Collects the values of a table's columns.

    `labels` has the name by which a rule selects each column, and `read` the reader's names for
    those that are read.
    """

    def __init__(self, labels: Mapping[int, str], read: Mapping[int, str]) -> None:
        self._labels = labels
        self._read = list(read.values())
        unread = [at for at in labels if at not in read]
        self._sources: list[Source] = [*self._read, *read, *unread]
        """What a column may repeat, in the order in which a rule prefers to name it."""
        self._profiles: defaultdict[str, defaultdict[Source, _Profile]] = defaultdict(
            lambda: defaultdict(_Profile)
        )
        self._rows: Counter[RowKind] = Counter()

    def add(self, batch: ColumnBatch) -> None:
        """Note some more rows."""
        self._rows.update(batch.kinds)
        indexes: defaultdict[str, list[int]] = defaultdict(list)
        for index, kind in enumerate(batch.kinds):
            indexes[kind.name].append(index)
        for name, rows in indexes.items():
            is_credit = batch.kinds[rows[0]].is_credit
            for source in self._sources:
                column = select_cells(batch, source)
                cells = [column[row] for row in rows]
                self._profiles[name][source].add(cells, is_credit=is_credit)

    def propose(self, positions: Iterable[int], required: Collection[int]) -> Iterator[Proposal]:
        """Yield the rules for each of these columns that allows any, or is in `required`."""
        if not self._rows:
            return
        usual = max(self._rows, key=lambda kind: (kind.is_sale, self._rows[kind])).name
        first_by_digest: dict[int, Source] = {}
        for source in self._sources:
            first_by_digest.setdefault(self._profiles[usual][source].digest, source)
        for at in positions:
            profile = self._profiles[usual][at]
            first = first_by_digest[profile.digest]
            values = self._list_values(usual, at)
            # Constant columns are often equal by chance, such as a tip and a chargeback of 0.
            is_by_chance = bool(values) and len(profile.counts) == 1 and first != "amount"
            if first != at and not is_by_chance:
                rules = self._propose_same(at, first)
            elif values:
                rules = self._propose_values(at, values)
            elif at in required:
                rules = self._propose_exception(_FEES, at, [])
            else:
                continue
            # Fees and payouts are rare, and fill few of a payment's columns.
            if _FEES not in self._profiles:
                rules |= self._propose_exception(_FEES, at, [])
            yield rules

    def _propose_same(self, at: int, other: Source) -> Proposal:
        """Return the rules for a column that equals another in the commonest kind of row."""
        if isinstance(other, str):
            subject = other
        else:
            subject = name_as_written(self._labels[other], self._read)
        rules = {Declaration("", "same", subject): [self._labels[at]]}
        for kind, profiles in self._profiles.items():
            if profiles[at].digest != profiles[other].digest:
                values = self._list_values(kind, at)
                is_blank = all(not read_number(value) for value in values)
                rules |= self._propose_exception(kind, at, values if is_blank else [])
        return rules

    def _propose_values(self, at: int, usual: list[str]) -> Proposal:
        """Return the rules for a column that has these values in the commonest kind of row."""
        rules = {Declaration("", "expect", self._labels[at]): usual}
        for kind, profiles in self._profiles.items():
            seen = profiles[at].counts.keys()
            if not seen <= set(usual):
                values = self._list_values(kind, at)
                if values and not seen.isdisjoint(usual):
                    values = sorted({*values, *usual})
                rules |= self._propose_exception(kind, at, values)
        return rules

    def _propose_exception(self, kind: str, at: int, values: list[str]) -> Proposal:
        """Return the rule that gives a kind of row its own values, or without any, frees it."""
        if values:
            return {Declaration(kind, "expect", self._labels[at]): values}
        return {Declaration(kind, "ignore", "column"): [self._labels[at]]}

    def _list_values(self, kind: str, at: int) -> list[str]:
        """List a column's values in a kind of row; none if other days probably have others."""
        profile = self._profiles[kind][at]
        if not profile.is_closed:
            return []
        if any(map(_may_change_daily, profile.counts)) and not self._is_code_of_kind(at):
            return []
        first, *others = set().union(*(each[at].counts for each in self._profiles.values()))
        is_daily = re.fullmatch(rf"[1-9]\d|{_WEEKDAY}", normalise(first))
        return [] if is_daily and not others else sorted(profile.counts)

    def _is_code_of_kind(self, at: int) -> bool:
        """Whether a column has a short code that depends on the kind of row, like 0200 and 0220."""
        counts = [profiles[at].counts for profiles in self._profiles.values()]
        codes: Collection[str] = set().union(*counts)
        is_repeated = any(each.total() > 1 for each in counts)
        is_fixed = all(len(each) == 1 for each in counts) and is_repeated
        return is_fixed and len(codes) > 1 and all(map(_SHORT_CODE.fullmatch, codes))


def _may_change_daily(value: str) -> bool:
    """Whether a value may be a date or a batch number, which is constant only within one file."""
    is_fixed = read_number(value) == 0 or normalise(value) in YEN_WORDS
    return bool(_SERIAL_OR_DATE.search(value)) and not is_fixed
