"""The time columns of replay files and rate tables."""

from __future__ import annotations

import re
from typing import Final

from deploy.inputs import values
from deploy.inputs.csv_table import Column, CsvTable, Row
from deploy.inputs.values import InputError

TIME_COLUMNS: Final = (
    Column(
        "time",
        (
            "timestamp",
            "datetime",
            "at",
            "offset",
            "seconds",
            "日時",
            "取引日時",
            "時刻",
            "取引時刻",
        ),
    ),
    Column("date", ("日付", "取引日")),
)
_MAX_FIRST_OFFSET_S: Final = 3600
_CLOCK: Final = re.compile(r"(\d\d?)[:時]\d\d(?:[:分](\d\d)(\.\d+)?)?")
_CLOCK_HEADING: Final = re.compile("時刻|日時|datetime")
_FRACTION: Final = re.compile(r"\.|e-|ms|milli|ミリ", re.I)


class TimeReader:
    """Reads each row's time in seconds: dates with times, times of day, or elapsed times.

    `resolution_s` is 60 or 1 while every time so far was written in minutes or seconds, else 0.
    """

    def __init__(self, table: CsvTable) -> None:
        if not {"time", "date"} & table.found.keys():
            names = ", ".join(("time", *TIME_COLUMNS[0].aliases))
            raise InputError(f"{table.path}: has no time column; expected one of {names}")
        self.resolution_s = 60.0
        self._clock_only = bool(_CLOCK_HEADING.search(table.heading("time")))
        self._kind = ""
        self._last: tuple[str, float] | None = None

    def read(self, row: Row) -> float:
        """Raises `InputError`, also if the row has another kind of time than the first."""
        dated = re.match(r"\d{4}.*\D", row["time"])
        text = row["time"] if dated else f"{row['date']} {row['time']}"
        if self._last is None or self._last[0] != text:
            self._last = text, row.parse("time", lambda _: self._parse(values.clean(text)))
        return self._last[1]

    def _parse(self, text: str) -> float:
        clock = _CLOCK.search(text)
        if clock is None:
            kind, seconds = "an elapsed time", self._elapsed(text)
        elif clock.start():
            kind, seconds = "a date and time", values.parse_datetime(text).timestamp()
        else:
            values.parse_time(text)  # for its error message; it cannot tell 24:00 from 0:00
            kind, seconds = "a time of day", values.parse_datetime(f"2000-01-01 {text}").timestamp()
        if self._kind not in ("", kind):
            raise InputError(f"expected {self._kind} as in the first row, not {values.quote(text)}")
        self._kind = kind
        if clock:
            resolution_s = 0 if clock[3] else 1 if clock[2] else 60
        else:
            resolution_s = 0 if _FRACTION.search(text) else 1
        self.resolution_s = min(self.resolution_s, resolution_s)
        return seconds

    def _elapsed(self, text: str) -> float:
        if self._clock_only:  # Excel turns 000005 into 5, and an unformatted 12:00 into 0.5
            raise InputError(
                f"expected a time such as 2017/5/29 12:00:05 or 12:00:05, not {values.quote(text)}"
                "; for seconds from the start, name the column 'seconds'"
            )
        try:
            seconds = values.parse_duration(text)
        except InputError:
            seconds = -1
        # An Excel serial date, a Unix time or HHMMSS must not pass as a number of seconds.
        ambiguous = re.match(r"0\d", text) or (not self._kind and seconds > _MAX_FIRST_OFFSET_S)
        if seconds < 0 or ambiguous:
            raise InputError(
                "expected a time such as 2017/5/29 12:00:05 or 12:00:05, or seconds from the "
                f"start, not {values.quote(text)}"
            )
        return seconds
