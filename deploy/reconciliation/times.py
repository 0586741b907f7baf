"""Reads the times of a daily file with their resolution, and says what they prove. No I/O."""

import enum
import re
from collections.abc import Iterable
from contextlib import suppress
from datetime import datetime, time, tzinfo
from typing import Final

from deploy.inputs import values
from deploy.reconciliation.model import FileRow, PreviousRow
from kessai_wire.values import JST

CLOCK_TOLERANCE_MS: Final = 60_000
"""How far an acquirer's clock may be ahead of the ledger's."""
DELAY_MAX_MS: Final = 600_000
"""How far apart the two sides' times of one payment can be, as during a failover."""

_SECOND_MS: Final = 1000
_DAY_MS: Final = 86_400_000
_ISO: Final = re.compile(r"\d{4}-\d\d-\d\d[ T]\d\d:\d\d:\d\d(\.\d+)?(Z|[+-]\d\d:\d\d)?", re.ASCII)
_COMPACT: Final = re.compile(r"(\d{8})(\d{4}|\d{6})((?<=\d{14})\d{1,6})?", re.ASCII)
_UNIX: Final = re.compile(r"1\d{9}(\d{3})?", re.ASCII)


class Order(enum.Enum):
    """When something happened, relative to something else."""

    BEFORE = enum.auto()
    AFTER = enum.auto()
    UNKNOWN = enum.auto()


def parse_time(text: str, *, zone: tzinfo = JST) -> tuple[int, int] | None:
    """Return the start of a time in Unix milliseconds and its resolution, or None if it is none.

    A time without an offset is in `zone`.
    """
    with suppress(ValueError, OverflowError):
        if found := _ISO.fullmatch(text):  # much faster than the general case
            moment = datetime.fromisoformat(text)
            if moment.tzinfo is None:
                moment = moment.replace(tzinfo=zone)
            return round(1000 * moment.timestamp()), _resolution_ms(found[1] or "")
        text = values.clean(text).removeprefix("'")
        if found := _UNIX.fullmatch(text):
            return (int(text), 1) if found[1] else (_SECOND_MS * int(text), _SECOND_MS)
        if found := _COMPACT.fullmatch(text):
            text = f"{found[1]} {found[2]}" + (f".{found[3]}" if found[3] else "")
        day, rest = values.split_date(text)
        if day is None:
            return None
        if not rest:
            return round(1000 * datetime.combine(day, time(), zone).timestamp()), _DAY_MS
        clock = values.parse_clock(rest, dated=True, zone=zone)
        fraction = re.search(r"[.,]\d+", rest)
        resolution_ms = _SECOND_MS * clock.resolution_s or _resolution_ms(
            fraction[0] if fraction else ""
        )
        return round(1000 * clock.on(day).timestamp()), resolution_ms
    return None


def _resolution_ms(fraction: str) -> int:
    """Return the resolution of seconds that end in a fraction such as `.25`, or in none."""
    return (_SECOND_MS, _SECOND_MS, 100, 10, 1)[min(len(fraction), 4)]


def compare_times(row: FileRow, other: FileRow, *, is_chronological: bool) -> Order:
    """Return when `row` was processed, relative to `other`.

    Where the times do not decide, the order of two files does. In a chronological file, the lines
    decide between rows of the same millisecond.
    """
    if row.processed_ms is not None and other.processed_ms is not None:
        if row.processed_ms + _width_ms(row) <= other.processed_ms:
            return Order.BEFORE
        if other.processed_ms + _width_ms(other) <= row.processed_ms:
            return Order.AFTER
    if type(row) is not type(other):
        return Order.BEFORE if isinstance(row, PreviousRow) else Order.AFTER
    if row.processed_ms is None or other.processed_ms is None:
        return Order.UNKNOWN
    if is_chronological and row.resolution_ms == other.resolution_ms == 1:
        return Order.BEFORE if row.line < other.line else Order.AFTER
    return Order.UNKNOWN


def select_latest(rows: Iterable[FileRow]) -> list[FileRow]:
    """Return the latest row with each kind of time. What follows these few follows all rows."""
    in_order = sorted(rows, key=lambda row: (row.processed_ms or 0, row.line))
    latest = {(type(row), row.processed_ms is None, row.resolution_ms): row for row in in_order}
    return list(latest.values())


def _width_ms(row: FileRow) -> int:
    """Return how long a row's time lasts. Programs leave out a fraction that is zero."""
    return row.resolution_ms if row.resolution_ms > _SECOND_MS else 1


def compare_with_approval(row: FileRow, approved_ms: int, tolerance_ms: int) -> Order:
    """Return whether a row was booked at the ledger's approval, or over a tolerance later.

    A time long before the approval proves nothing: it may be a date, or in another time zone.
    """
    if row.processed_ms is None:
        return Order.UNKNOWN
    lag_ms = row.processed_ms - approved_ms
    if lag_ms > tolerance_ms:
        return Order.AFTER
    is_close = lag_ms >= -DELAY_MAX_MS and row.resolution_ms <= CLOCK_TOLERANCE_MS
    return Order.BEFORE if is_close else Order.UNKNOWN
