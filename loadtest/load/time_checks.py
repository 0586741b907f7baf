"""Checks of a time column as a whole, for mistakes that no single row shows."""

import itertools
from datetime import date
from typing import Final

from deploy.inputs.tables.csv_table import CsvTable, Row
from deploy.inputs.values import quote

_SAMPLE: Final = 2000  # more than the minutes of a day
_HALF_DAY_S: Final = 43_200
_LATEST_HOUR: Final = 30
_COINCIDENCE: Final = 20
"""This many numbers of seconds do not all look like HHMM by chance."""


class BareNumbers:
    """Numbers without a unit under a heading such as `time`, which need not mean seconds."""

    def __init__(self) -> None:
        self._first: Row | None = None
        self._sample: set[float] = set()
        self._least = self._most = 0.0

    def add(self, row: Row, number: float) -> None:
        """Record a unitless number from a traffic file's time column, to check it is in seconds."""
        if self._first is None:
            self._first, self._least = row, number
        self._least, self._most = min(self._least, number), max(self._most, number)
        if len(self._sample) < _SAMPLE:
            self._sample.add(number)

    def check(self, table: CsvTable, *, intervals: bool) -> None:
        """Raise `InputError` if a traffic file's unitless times may be times of day, not seconds.

        `intervals` is true for a rate table.
        """
        if self._first is None:
            return
        if reading := self._guess_unit(intervals, table.heading("time")):
            raise self._first.error(
                f"time: {quote(self._first['time'])} and the following may be seconds, or {reading}"
                "; write times with colons, such as 9:00, or name the column 'seconds'"
            )
        if self._least:
            table.warn(
                self._first.line,
                "the times are read as seconds, although they do not start at 0; "
                "name the column 'seconds' to confirm it",
            )

    def _guess_unit(self, intervals: bool, heading: str) -> str:
        """Name the likely unit of a time column's plain numbers, or return "" for seconds."""
        numbers = sorted(self._sample)
        steps = {later - earlier for earlier, later in itertools.pairwise(numbers)}
        if not all(each.is_integer() for each in numbers):
            recurring = any(round(each, 4) != each and _is_whole_second(each) for each in numbers)
            within_day = self._most <= _LATEST_HOUR / 24
            is_likely = within_day and (self._least > 0 or intervals or recurring)
            return "Excel's fractions of a day" if is_likely else ""
        if intervals and self._most <= _LATEST_HOUR:
            is_likely = self._least > 1 or (steps == {1} and self._most in (23, 24))
            return "hours of the day" if is_likely or heading == "時間" else ""
        if not all(map(_is_clock, numbers)) or self._most < 100:
            return ""
        minutes = [each // 100 * 60 + each % 100 for each in numbers]
        even_as_clock = len({b - a for a, b in itertools.pairwise(minutes)}) == 1
        is_likely = (
            self._least >= 100
            or (even_as_clock and (len(steps) > 1 or self._most in (2300, 2400)))
            or (self._most >= 1000 and sum(each % 100 > 0 for each in numbers) >= _COINCIDENCE)
        )
        return "times of day without colons" if is_likely else ""


class MidnightCheck:
    """Finds where a sorted file jumps by over 12 hours against its order, on the same date."""

    def __init__(self) -> None:
        self._previous: tuple[float, date | None] | None = None
        self._steps = {True: 0, False: 0}  # by whether they go forward
        self._jumps: dict[bool, int] = {}  # the first line with one, likewise

    def add(self, line: int, at_s: float, day: date | None) -> None:
        """Record a traffic file row's time, to detect times that wrap around at midnight."""
        if self._previous and self._previous[1] == day and (step_s := at_s - self._previous[0]):
            if abs(step_s) > _HALF_DAY_S:
                self._jumps.setdefault(step_s > 0, line)
            else:
                self._steps[step_s > 0] += 1
        self._previous = at_s, day

    def check(self, table: CsvTable) -> None:
        """Warn if the file's times appear to cross midnight without a new date."""
        for forward, line in self._jumps.items():
            along, against = self._steps[forward], self._steps[not forward]
            if against >= 4 * along and (against or not forward):
                table.warn(
                    line,
                    f"the time jumps {'forward' if forward else 'back'} by over 12 hours, and is "
                    "read as on the same day; if the file passes midnight, add calendar dates, or "
                    "write 24:30 for 0:30",
                )


def _is_whole_second(days: float) -> bool:
    """Whether a fraction of a day, as Excel stores times, is a whole number of seconds."""
    return abs(days * 86_400 - round(days * 86_400)) < 0.05


def _is_clock(number: float) -> bool:
    """Whether the digits are valid as HHMM or HHMMSS."""
    return number % 100 < 60 and number // 100 % 100 < 60 and number <= _LATEST_HOUR * 10_000
