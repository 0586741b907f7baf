"""Counts the values of one column that is not read, and guesses what they say."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Sequence
from datetime import datetime
from functools import lru_cache
from itertools import filterfalse
from typing import Final

from deploy.inputs.tables.column_batch import ColumnBatch, RowKind
from deploy.inputs.tables.header import fold
from deploy.inputs.tables.mapping import normalise
from deploy.inputs.tables.meanings import (
    BARE_STATE,
    NOTHING,
    OTHER_WORK,
    OWN_STATUS,
    SIDE_EFFECT,
    SUCCESS_WORDS,
    WORDS,
    Meaning,
    mentions_failure,
    mentions_undoing,
)
from deploy.inputs.values import InputError, parse_date, quote
from deploy.plurals import count_of
from kessai_wire.values import JST

SHOWN_VALUES: Final = 5
NOTE_IN_BRACKETS: Final = re.compile(r"(?<=.)[(\[【].*")
_MAX_WORD_CHARS: Final = 30
_MAX_HEADING_CHARS: Final = 100
_MAX_VALUES: Final = 200
_MAX_WORDS: Final = 1000
"""Known words have more room, but a failure may come with another number in each row."""
_OTHER_VALUES: Final = "..."
_DIGIT: Final = re.compile("[0-9]")
_SERIAL: Final = re.compile(r"\W{0,3}(?=[A-Z]{0,5}\d)[\dA-Z/:-]{5,}\W*")
_FAILED_PAYMENT: Final = re.compile("declined|否認|(取引|決済)失敗|payment.?fail", re.IGNORECASE)
_ALTERNATIVES: Final = re.compile(r"\b([a-z])[a-z]* ?(?:/| or ) ?([a-z])")

Cell = tuple[str, RowKind]
"""A value, in rows of one kind."""


class ValueTally:
    """The values of one unread column: all of them if its heading is known, and else its words."""

    def __init__(
        self, position: int, heading: str, meanings: Iterable[Meaning], *, is_strict: bool
    ) -> None:
        self.position, self._is_strict = position, is_strict
        self.name = NOTE_IN_BRACKETS.sub("", fold(heading[:_MAX_HEADING_CHARS]))
        self.named = [each for each in meanings if re.fullmatch(each.headings, self.name)]
        alternatives = _ALTERNATIVES.search(heading[:_MAX_HEADING_CHARS].casefold())
        self._initials = set(alternatives.groups()) if alternatives else set()
        """The first letters of the two things that a heading such as `A/B` offers."""
        self._filled = 0
        self.counts: Counter[Cell] = Counter()
        self._rows = 0
        self.first_lines: dict[Cell, int] = {}
        self._undone = next((each for each in self.named if each.is_explained_by_refund), None)
        self._refunds_due: Counter[str] = Counter()
        """The sales that are marked as undone, less the rows that undo one; by RRN, if any."""

    def add(self, batch: ColumnBatch) -> None:
        """Count the values of some more rows."""
        values = batch.values[self.position]
        if any(meaning.is_result for meaning in self.named):
            values = list(map(_without_serial, values))
        self._rows += len(values)
        wanted = set(values)
        self._filled += len(values) - values.count("")
        if not (self.named or self.name == BARE_STATE):
            without_digits = filterfalse(_DIGIT.search, wanted)
            short = (each for each in without_digits if len(each) <= _MAX_WORD_CHARS)
            wanted = {each for each in short if _is_word(each) or self._abbreviates(each)}
        if not wanted:
            return
        cells = list(zip(values, batch.kinds, strict=True))
        for (value, kind), count in Counter(cells).items():
            if value in wanted:
                cell = value, kind
                limit = _MAX_VALUES
                if _is_word(value):
                    # Declined rows must not use up the room for a failure in an approved one.
                    limit = 2 * _MAX_WORDS if kind.is_approved else _MAX_WORDS
                if value and cell not in self.counts and len(self.counts) >= limit:
                    cell = _OTHER_VALUES, kind
                if cell not in self.counts:
                    self.first_lines[cell] = batch.lines[cells.index((value, kind))]
                self.counts[cell] += count
        if self._undone:
            self._count_refunds(batch, cells, self._undone)

    def _count_refunds(self, batch: ColumnBatch, cells: Sequence[Cell], undone: Meaning) -> None:
        """Set the sales that this column marks as undone against the rows that undo one."""
        relevant = {
            (value, kind)
            for value, kind in set(cells)
            if kind.is_credit or (kind.is_sale and not is_harmless(undone, value))
        }
        for cell, rrn, original in zip(cells, batch["rrn"], batch["original_rrn"], strict=True):
            if cell in relevant:
                self._refunds_due[original or rrn] += 1 if cell[1].is_sale else -1

    def judge(self, meaning: Meaning) -> tuple[list[Cell], bool]:
        """Return the cells that are in doubt under a meaning, and whether they contradict."""
        if meaning.is_explained_by_refund and not +self._refunds_due:
            return [], False
        is_named = meaning in self.named
        is_marked = any(_matches(meaning.markers, value) for value, _ in self.counts)
        if meaning.is_result and (failed := self._find_failures(meaning)):
            is_own = is_marked or self._is_own_status() or self._is_of_payment(failed, meaning)
            return failed, is_named or (is_own and not re.search(SIDE_EFFECT, self.name))
        if meaning.is_direction and (reversed_sales := self._find_reversed_sales()):
            return reversed_sales, True
        cells = [e for e in self.counts if e[1].is_approved]
        if meaning.is_about_sales:
            cells = [e for e in cells if e[1].is_sale]
        if not is_named:
            cells = [e for e in cells if _is_word(e[0])]
        adverse = [e for e in cells if _matches(meaning.adverse, e[0])]
        is_all_units = meaning.is_unit and self._count(adverse) == self._rows
        if not (is_named or is_marked or is_all_units):
            # Values such as `1` and `USD` say nothing without their heading.
            speaks_alone = meaning.is_unit or meaning.markers != NOTHING
            return (adverse if speaks_alone else []), False
        unknown = [e for e in cells if e[0] and not is_harmless(meaning, e[0])]
        has_unset_rows = any(is_harmless(meaning, value) for value, _ in self.counts)
        if is_named and meaning.is_flag and has_unset_rows:
            return unknown, True
        if adverse:
            return adverse, True
        is_own_result = meaning.is_result and bool(re.fullmatch(OWN_STATUS, self.name))
        is_uniform = meaning.must_be_uniform and (is_named or not meaning.is_result)
        if is_uniform or (self._is_strict and is_own_result):
            # Among rows of one kind, a harmless value is the usual one, or else the commonest.
            ranked = sorted(cells, key=lambda cell: (cell not in unknown, self.counts[cell]))
            usual = {kind: value for value, kind in ranked}
            if varying := [(value, kind) for value, kind in unknown if value != usual[kind]]:
                return varying, True
        return (unknown if is_named else []), False

    def _is_own_status(self) -> bool:
        if self.name != BARE_STATE:
            return bool(re.fullmatch(OWN_STATUS, self.name))
        known = (e for e in self.counts if _matches(SUCCESS_WORDS, e[0]) or mentions_failure(e[0]))
        return 2 * self._count(known) >= self._filled

    def _is_of_payment(self, failed: Sequence[Cell], meaning: Meaning) -> bool:
        if not any(_matches(SUCCESS_WORDS, value) for value, _ in self.counts):
            bare = self._count(e for e in self.counts if _matches(meaning.adverse, e[0]))
            # Beside `JP`, `NG` is a country. Beside a reversal, `timeout` is the reason for it.
            if bare < self._filled or all(kind.is_credit for _, kind in failed):
                return False
        has_payment_word = any(_FAILED_PAYMENT.search(value) for value, _ in failed)
        return has_payment_word or not re.search(OTHER_WORK, self.name)

    def _find_failures(self, meaning: Meaning) -> list[Cell]:
        """Return the cells of approved rows that report a failure, if only of a receipt.

        No list has every word for one, so beside a success, the payment's own status must not say
        anything unknown.
        """
        cells = [cell for cell in self.counts if cell[0] and cell[1].is_approved]
        failures = [cell for cell in cells if mentions_failure(cell[0])]
        has_success = any(kind.is_sale and _matches(SUCCESS_WORDS, value) for value, kind in cells)
        if has_success and self._is_own_status():
            failures += [
                (value, kind)
                for value, kind in cells
                if kind.is_sale
                # `Approved (offline)` is a known status. A failure in its note is listed above.
                and not is_harmless(meaning, NOTE_IN_BRACKETS.sub("", normalise(value)))
                and not mentions_undoing(value)
                and (value, kind) not in failures
            ]
        return failures

    def _find_reversed_sales(self) -> list[Cell]:
        """Return the sales that have the refunds' side of a column such as `Debit/Credit`.

        Which side is which depends on whose books the file shows, so the refunds decide.
        """
        sides = {value for value, _ in self.counts if self._abbreviates(value)}
        refunded = {value for value, kind in self.counts if kind.is_credit}
        if len(sides) != 2 or len(refunded) != 1 or self._count(self.counts) < self._filled:
            return []
        sales = [cell for cell in self.counts if cell[1].is_sale]
        reversed_sales = [cell for cell in sales if cell[0] in refunded & sides]
        return reversed_sales if 2 * self._count(reversed_sales) < self._count(sales) else []

    def _abbreviates(self, value: str) -> bool:
        """Whether a cell may stand for one of the heading's two alternatives."""
        return len(self._initials) == 2 and value[:1].casefold() in self._initials

    def _count(self, cells: Iterable[Cell]) -> int:
        """Return the number of rows that have one of these cells."""
        return sum(self.counts[cell] for cell in cells)

    def describe(self, cells: Sequence[Cell]) -> str:
        """List some cells' values, with their numbers of rows and the first line."""
        counts: Counter[str] = Counter()
        for cell in cells:
            counts[cell[0]] += self.counts[cell]
        shown = [f"{quote(e)} in {count_of(n, 'row')}" for e, n in counts.most_common(SHOWN_VALUES)]
        return f"{', '.join(shown)}, first in line {min(self.first_lines[e] for e in cells)}"


def _matches(pattern: str, value: str) -> bool:
    return bool(re.fullmatch(pattern, normalise(value)))


def is_harmless(meaning: Meaning, value: str) -> bool:
    """Whether a value certainly changes nothing."""
    if meaning.may_be_scheduled and _is_future_date(value):
        return True
    return _matches(meaning.harmless, value) and not _matches(meaning.adverse, value)


def _is_future_date(value: str) -> bool:
    try:
        # The year 9999, which stands for never, is beyond the parser's range.
        return parse_date(value.replace("9999", "9998")) > datetime.now(JST).date()
    except InputError:
        return False


@lru_cache(maxsize=4096)
def _is_word(value: str) -> bool:
    """Whether a value is worth counting under any heading."""
    return bool(WORDS.fullmatch(normalise(value))) or mentions_failure(value)


@lru_cache(maxsize=4096)
def _without_serial(value: str) -> str:
    """Reduce a success with an approval code or a date, such as `Approved 465714`, to its word."""
    word = _SERIAL.sub("", value)
    return word if _matches(SUCCESS_WORDS, word) and not mentions_failure(value) else value
