"""The time columns of replay files and rate tables."""

import itertools
import math
import re
from contextlib import suppress
from datetime import UTC, date, datetime, timedelta
from functools import cached_property
from operator import itemgetter
from typing import Final, NamedTuple

from deploy.inputs import values
from deploy.inputs.tables.csv_table import Column, CsvTable, Row
from deploy.inputs.tables.header import list_headings
from deploy.inputs.tables.mapping import format_rule
from deploy.inputs.tables.vocabulary import DATE_HEADINGS
from deploy.inputs.values import InputError, quote
from kessai_wire.values import JST
from loadtest.evidence.replay_rows import TimeKind
from loadtest.load.time_checks import BareNumbers, MidnightCheck

_ELAPSED_UNITS: Final = {
    **dict.fromkeys(["ms", "msec", "ミリ秒"], "ms"),
    **dict.fromkeys(["s", "sec", "secs", "seconds", "秒"], "s"),
    **dict.fromkeys(["min", "mins", "minutes", "分"], "min"),
}
_CLOCK_UNITS: Final = (
    "hh:mm",
    "hh:mm:ss",
    "h:mm",
    "h:mm:ss",
    "時:分",
    "時:分:秒",
    "日本時間",
    "utc",
)
_USUAL_TIMES: Final = (
    "timestamp",
    "datetime",
    "at",
    "offset",
    "seconds",
    "日時",
    "取引日時",
    "時刻",
    "取引時刻",
)
_USUAL_DATES: Final = ("日付", "取引日")
_TIME: Final = Column(
    "time",
    _USUAL_TIMES,
    fallbacks=(
        *("売上日時", "決済日時", "利用日時", "処理日時", "売上時刻", "決済時刻", "利用時刻"),
        *("処理時刻", "transaction_time", "date/time", "processed_at", "elapsed", "経過秒"),
        *("経過時間", "start_time", "開始時刻", "時間帯", "取引時間", "時間"),
        *("created_at", "決済時間"),
    ),
    units=(*_ELAPSED_UNITS, *_CLOCK_UNITS),
    expected=True,
    has_dates=True,
)
TIME_COLUMNS: Final = (
    _TIME,
    Column(
        "date",
        _USUAL_DATES,
        fallbacks=tuple(e for e in DATE_HEADINGS if e not in _USUAL_DATES),
        has_dates=True,
    ),
)

_DAY_S: Final = 86_400
_ANY_DAY: Final = date(2000, 1, 1)
_EPOCH: Final = date(1970, 1, 1)
"""Database tools put this date before a time of day."""
_MAX_FIRST_OFFSET_S: Final = 3600
_CLOCK_HEADING: Final = re.compile("時刻|日時|時間帯|date/?time")
_ELAPSED_HEADING: Final = re.compile("seconds|offset|elapsed|経過")
_CLOCK_MARK: Final = re.compile(r"\d(:|時(?!間))")
_COMPACT_STAMP: Final = re.compile(r"\d{8}[ Tt]?\d{4}(\d\d)?([Zz]|\+.*)?")
_HALF_OF_DAY: Final = re.compile("[ap]m|午[前後]")
_YEAR_LAST: Final = re.compile(r"\d\d?[-/. ]+\d\d?[-/. ]+\d{4}")
_FRACTION: Final = re.compile(r"\.|e-|ms|milli|ミリ", re.I)
_EXAMPLE: Final = "expected a time such as 2017/5/29 12:00:05 or 12:00:05"


class ParsedTime(NamedTuple):
    """A row's time, with what the checks of the whole column need to know.

    An `is_undated` time of day has no date in its own cell, but may have a `day` in another.
    `is_late` is for a time such as `25:00`, and `is_bare` for a number that need not be seconds.
    """

    kind: TimeKind
    at_s: float
    resolution_s: int
    length_s: float | None = None
    day: date | None = None
    is_undated: bool = False
    is_late: bool = False
    is_bare: bool = False


class TimeReader:
    """Reads each row's time in seconds: dates with times, times of day, or elapsed times.

    `resolution_s` is 60 or 1 while every time so far was written in minutes or seconds, else 0.
    With `intervals`, a range such as `9:00-10:00` is read as its start, and sets `length_s`.
    """

    def __init__(self, table: CsvTable, *, intervals: bool = False) -> None:
        self._table, self._intervals = table, intervals
        if table.is_fallback("time") and _date_column_has_times(table):
            table.ignore("time")
        if table.is_fallback("time") and "date" in table.found and not table.is_fallback("date"):
            _check_dates_of_times(table)
        heading, unit = table.heading("time"), table.units.get("time", table.units.get("date", ""))
        self._unit = _ELAPSED_UNITS.get(unit, "")
        self.zone = table.zone or (UTC if unit == "utc" else JST)
        self._clock_only = bool(_CLOCK_HEADING.search(heading)) and not self._unit
        self._elapsed_only = bool(self._unit or _ELAPSED_HEADING.search(heading))
        if "date" in table.found and not self._has_dates():
            table.ignore("date")
        if not {"time", "date"} & table.found.keys():
            raise InputError(
                f"{table.path}: has no time column; expected one of time, "
                f"{', '.join(_TIME.aliases)}, but found {list_headings(table.headings)}; "
                f"name it with {format_rule('column.time', 'HEADING')}"
            )
        self.resolution_s = 60.0
        self.length_s: float | None = None
        self._kind: TimeKind | None = None
        self._last: tuple[tuple[str, str], ParsedTime] | None = None
        self._bare, self._midnight = BareNumbers(), MidnightCheck()
        self._first_s, self._last_s = math.inf, -math.inf
        self._late_row: Row | None = None

    def read(self, row: Row) -> float:
        """Parse a traffic file row's time, and return it in seconds.

        Raises `InputError` if it is invalid, or not in the first row's form.
        """
        texts = row["date"], row["time"]
        if self._last is None or self._last[0] != texts:
            found = row.parse("time", lambda _: self._parse(*texts))
            if self._kind not in (None, found.kind):
                lacks_date = texts[0] == "" and "date" in row.cells
                hint = "; is its date in a merged cell?" if lacks_date else ""
                raise row.error(
                    f"time: expected {self._kind} as in the first row, not {quote(texts[1])}{hint}"
                )
            self._last, self._kind, self.length_s = (texts, found), found.kind, found.length_s
            if found.is_late:
                self._late_row = self._late_row or row
            if found.is_bare:
                self._bare.add(row, found.at_s)
            self._note(row.line, found)
        return self._last[1].at_s

    def peek(self, row: Row) -> float | None:
        """Parse a traffic file row's time without side effects; None if it is not usable."""
        try:
            found = self._parse(row["date"], row["time"])
        except InputError:
            return None
        return found.at_s if self._kind in (None, found.kind) else None

    def finish(self) -> None:
        """Validate a traffic file's whole time column. Adds warnings, or raises `InputError`."""
        self._bare.check(self._table, intervals=self._intervals)
        self._midnight.check(self._table)
        if self._late_row and self._last_s - self._first_s > _DAY_S:
            raise self._late_row.error(
                f"time: {quote(self._late_row['time'])} may be an hour above 24, or minutes and "
                "seconds; write hours, minutes and seconds, or add dates"
            )

    @property
    def kind(self) -> TimeKind:
        """The form of the times that were read."""
        return self._kind or "a time of day"

    def format(self, at_s: float) -> str:
        """Format a time in seconds as the kind of time that the file uses."""
        return format_time(self.kind, at_s)

    def _note(self, line: int, found: ParsedTime) -> None:
        """Add a row's time to the checks of the whole column."""
        self.resolution_s = min(self.resolution_s, found.resolution_s)
        self._first_s = min(self._first_s, found.at_s)
        self._last_s = max(self._last_s, found.at_s)
        if found.is_undated:
            self._midnight.add(line, found.at_s, found.day)

    def _has_dates(self) -> bool:
        """Whether to take the rows' dates from the date column.

        A column with a less certain heading is used only if the times need it.
        """
        if not self._table.is_fallback("date"):
            return True
        row = next(self._table.scan(), None)
        if row is None or not re.search(r"\d{4}|^[RH令平]", values.clean(row["date"])):
            return False
        text = values.clean(row["time"])
        return not text or self._clock_only or bool(_CLOCK_MARK.search(text))

    def _parse(self, date_cell: str, time_cell: str) -> ParsedTime:
        """Parse a row's time and date cells as a timestamp, time of day or elapsed time."""
        if "time" in self._table.found:
            time_cell = self._table.complete_time("time", time_cell)
        else:
            date_cell = self._table.complete_time("date", date_cell)
        text, day_text = values.clean(time_cell), values.clean(date_cell)
        if not text:
            text, day_text = day_text, ""
        if not text:
            raise InputError("is empty; is this a total row, or is the cell merged with another?")
        if text.isdigit() and len(text) <= 6 and not self._elapsed_only:
            text = self._expand_compact(text) if day_text or self._clock_only else text
        if not (_CLOCK_MARK.search(text) or _COMPACT_STAMP.fullmatch(text)):
            if day_text or re.search(r"\d[-/年]\d", text):
                raise InputError(f"{_EXAMPLE}, not {quote(f'{day_text} {text}'.strip())}")
            return self._elapsed(text)
        day, text = values.split_date(text, self._date_order(text))
        dated = day is not None
        if day in (None, _EPOCH) and day_text:
            day = values.parse_date(day_text, self._date_order(day_text))
        clock, length_s = self._parse_time_of_day(text, dated)
        at_s = clock.on(day or _ANY_DAY).timestamp()
        has_two_parts = day is None and clock.resolution_s == 60
        if has_two_parts and self._elapsed_only:
            # A workbook stores the same value for 0:05 as for 0:05:00.
            saving = "" if self._table.separator else "save the sheet as CSV with "
            raise InputError(
                f"{quote(text)} may be minutes and seconds, or hours and minutes; "
                f"write seconds, such as 30, or {saving}all three, such as 0:00:30"
            )
        return ParsedTime(
            kind="a date and time" if day else "a time of day",
            at_s=at_s,
            resolution_s=clock.resolution_s,
            length_s=length_s,
            day=day,
            is_undated=not dated,
            is_late=has_two_parts and clock.since_midnight > timedelta(days=1),
        )

    def _parse_time_of_day(self, text: str, dated: bool) -> tuple[values.Clock, float | None]:
        """Parse a time such as `9:00` or `9:00-9:30`; return its start and any length in s."""
        ends = values.split_time_range(text) if self._intervals or "-" in text else None
        offset = bool(ends) and self._has_offsets
        length_s = None
        if ends and self._intervals and not offset:
            text, length_s = ends[0], _range_length_s(*ends)
        return values.parse_clock(text, dated=dated, offset=offset, zone=self.zone), length_s

    def _elapsed(self, text: str) -> ParsedTime:
        """Parse a cell as the time elapsed since the start."""
        if self._clock_only:  # Excel turns 000005 into 5, and an unformatted 12:00 into 0.5
            raise InputError(
                f"{_EXAMPLE}, not {quote(text)}{values.serial_date_hint(text)}; "
                "for seconds from the start, name the column 'seconds', "
                f"or use {format_rule('unit.time', 's')}"
            )
        is_bare = not text[-1].isalpha()
        try:
            seconds = values.parse_duration(text + self._unit if is_bare else text)
        except InputError:
            seconds = -1
        # An Excel serial date, a Unix time or HHMMSS must not pass as a number of seconds.
        too_late = not self._kind and not self._unit and seconds > _MAX_FIRST_OFFSET_S
        if seconds < 0 or too_late or re.match(r"0\d", text):
            hint = values.serial_date_hint(text)
            if unix := re.fullmatch(r"1\d{9}(\d{3})?(\.\d+)?", text):
                hint = (
                    f"; read Unix times with {format_rule('unit.time', 'ms' if unix[1] else 's')}"
                )
            raise InputError(f"{_EXAMPLE}, or seconds from the start, not {quote(text)}{hint}")
        return ParsedTime(
            kind="an elapsed time",
            at_s=seconds,
            resolution_s=0 if _FRACTION.search(text + self._unit) else 1,
            is_bare=is_bare and not self._elapsed_only,
        )

    def _expand_compact(self, text: str) -> str:
        """Expand a time such as `100005` to `10:00:05` if the column is HHMMSS or HHMM."""
        if not self._compact_width:
            return text
        return ":".join(re.findall("..", text.zfill(self._compact_width)))

    @cached_property
    def _compact_width(self) -> int:
        """Return 6 if the time column is HHMMSS, 4 if it is HHMM, and otherwise 0."""
        widths, padded = set(), set()
        for text in map(values.clean, self._table.scan_column("time")):
            if text.isdigit():
                widths.add(len(text))
                padded |= {len(text)} if text.startswith("0") and text != "0" else set()
        lost_zeros = "date" in self._table.found and max(widths) in (5, 6) and not padded
        return 6 if widths == {6} or lost_zeros else 4 if widths == padded == {4} else 0

    @cached_property
    def _has_offsets(self) -> bool:
        """Whether times such as `9:00-05:00` end in a UTC offset instead of being ranges.

        They do if different times end alike, which ranges never do.
        """
        starts: set[str] = set()
        ends: set[str] = set()
        for row in self._table.scan():
            if found := values.split_time_range(row["time"] or row["date"]):
                if len(starts) < 2:
                    starts.add(found[0].split()[-1])
                ends.add(found[1])
                if len(ends) > 1 or not values.clean(row["time"] or row["date"]).endswith(
                    f"-{found[1]}"
                ):
                    return False
        return len(starts) > 1

    def _date_order(self, text: str) -> values.DateOrder | None:
        """Return whether day or month comes first in a date like `03/04/2026`; else None."""
        if not _YEAR_LAST.match(text):
            return None
        if self._column_order and values.date_order(text) not in (None, self._column_order):
            raise InputError(f"expected the {self._column_order} as in other rows: {quote(text)}")
        return self._column_order

    @cached_property
    def _column_order(self) -> values.DateOrder | None:
        """Infer the day and month order from the first unambiguous date, like `12/18/2026`."""
        texts = (row[column] for row in self._table.scan() for column in ("time", "date"))
        return next(filter(None, map(values.date_order, texts)), None)


def format_time(kind: TimeKind, at_s: float) -> str:
    """Format a time on a file's clock, in seconds, in the form `kind`."""
    if kind == "an elapsed time":
        return f"{at_s:,.10g} s"
    moment = datetime.fromtimestamp(at_s, JST)
    if kind == "a date and time":
        return f"{moment:%Y-%m-%d %H:%M:%S}"
    return f"{moment.hour + 24 * max(0, (moment.date() - _ANY_DAY).days):02}:{moment:%M:%S}"


def _range_length_s(first: str, last: str) -> float:
    """The length of a range, which may pass midnight. Raises `InputError` if it is ambiguous."""
    start, end = values.parse_clock(first), values.parse_clock(last)
    length_s = (end.since_midnight - start.since_midnight).total_seconds()
    if length_s % 60 == 59 or (end.resolution_s == 60 and length_s % 300 == 240):
        length_s += end.resolution_s  # the end of 9:00-9:59 is inclusive
    halves = sum(bool(_HALF_OF_DAY.search(each)) for each in (first, last))
    may_lack_half = halves == 1 or (not halves and length_s < 0 and bool(end.since_midnight))
    length_s = length_s % _DAY_S or _DAY_S
    if may_lack_half and length_s > _DAY_S / 2:
        hours = length_s / 3600
        raise InputError(
            f"{first} to {last} may last {hours:.3g} h, or {hours - 12:.3g} h on the 12-hour "
            "clock; write hours from 0 to 47, such as 13:00-14:00 or 10:00-26:00"
        )
    return length_s


def _check_dates_of_times(table: CsvTable) -> None:
    """Raise `InputError` if a guessed time column has other dates than the date column.

    It may then be the time of an import. One day apart is usual for a business date or a zone.
    """
    gaps = []
    for row in itertools.islice(table.scan(), 100):
        with suppress(InputError):
            if own_date := values.split_date(row["time"])[0]:
                gaps.append((abs((own_date - values.parse_date(row["date"])).days), row))
    if not gaps:
        return
    days, row = min(gaps, key=itemgetter(0))
    time_heading, date_heading = (table.headings[table.found[each]] for each in ("time", "date"))
    problem = (
        f"{quote(time_heading)} is read as the time, but {quote(date_heading)} has other dates"
    )
    advice = f"if that is right, pass {format_rule('column.time', time_heading)}"
    if days > 1:
        raise row.error(f"{problem} ({quote(row['time'])} beside {quote(row['date'])}); {advice}")
    if days:
        table.add_note(row.line, f"{problem}; {advice}")


def _date_column_has_times(table: CsvTable) -> bool:
    """Whether any of the first dates has a time other than midnight."""
    texts = (values.clean(row["date"]) for row in itertools.islice(table.scan(), 100))
    return any(
        re.search(r"\d:\d\d", e) and not re.search(r"[^\d:](0?0|12):00(:00)?( AM)?$", e)
        for e in texts
    )
