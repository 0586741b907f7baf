"""Reads a load profile from a table of times and rates (docs/traffic.md)."""

import itertools
import math
import re
import unicodedata
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Final

from deploy.inputs.tables.csv_table import TOTAL, Column, CsvTable, Row
from deploy.inputs.tables.header import fold
from deploy.inputs.tables.mapping import NO_MAPPING, TableMapping, format_rule
from deploy.inputs.values import InputError, clean, parse_number, quote
from kessai_wire.values import JST
from loadtest.load.schedule import MAX_RATE, MAX_TERMINALS, Profile
from loadtest.load.summary import TrafficSummary
from loadtest.load.times import TIME_COLUMNS, TimeReader

_PERIODS_S: Final = {
    **dict.fromkeys(["s", "sec", "second", "秒"], 1),
    **dict.fromkeys(["min", "minute", "分"], 60),
    **dict.fromkeys(["h", "hour", "時", "時間"], 3600),
    **{f"{n}{unit}": n for n in (5, 10, 15, 20, 30) for unit in ("s", "秒")},
    **{f"{n}{unit}": 60 * n for n in (2, 3, 5, 10, 15, 20, 30) for unit in ("min", "分")},
}
_UNITS_S: Final = {
    "tps": 1,
    "rps": 1,
    **{
        f"{counted}{per}{period}": seconds
        for counted in ("", "1", "req", "requests", "tx", "transactions", "件")
        for per in ("/", "per")
        for period, seconds in _PERIODS_S.items()
    },
}
"""The seconds in which a rate of this unit is counted."""
RATE: Final = Column(
    "rate",
    ("tps", "rps", "requests/s", "レート", "件/秒"),
    required=True,
    fallbacks=("req/s", "req/sec", "requests/sec", "requests_per_second", "秒間件数"),
    units=_UNITS_S,
    numeric=True,
)
_PER_SECOND: Final = re.compile(
    r"^\W*(rate|レート)\W*$|(?<![a-z])[trq]ps|秒間|毎秒"
    r"|(/|per)[-_\s]*(second|(s|secs?)(?![a-z])|秒)"
)
"""The column's own name, or part of a heading that names the second. `hourly rate` is neither."""
_NAMES_A_RATE: Final = re.compile(r"(?<![a-z])rate|throughput|レート")
_NAMES_A_COUNT: Final = re.compile(r"count|requests|transactions|payments|sales|件|数")
_NAMES_A_PERIOD: Final = re.compile(r"/|per|毎|あたり|当た?り")
MAX_ROWS: Final = 100_000
_RATE_PER_TERMINAL: Final = 4
_MIN_TERMINALS: Final = 100


@dataclass(frozen=True, slots=True)
class RateTable:
    """A checked file."""

    profile: Profile
    summary: TrafficSummary


def load_rate_table(
    path: Path, peak_rate: float | None = None, mapping: TableMapping = NO_MAPPING
) -> RateTable:
    """Read a table of rates, each lasting until the next row. Raises `InputError`.

    `peak_rate` scales the rates so that the highest one equals it.
    """
    table = CsvTable(path, (*TIME_COLUMNS, RATE), mapping, kind="rate-table")
    reader = TimeReader(table, intervals=True)
    times, rates, end_s = _read_steps(table, reader)
    peak, duration_s = max(rates), end_s - times[0]
    peak_rate = peak_rate or peak
    terminals = max(_MIN_TERMINALS, math.ceil(peak_rate / _RATE_PER_TERMINAL))
    profile = Profile(
        name="table",
        about=f"the rates of {path.name}",
        rate=peak_rate,
        duration_s=duration_s,
        terminals=min(MAX_TERMINALS, terminals),
        shape=tuple(rate / peak for rate in rates),
        starts=tuple((at_s - times[0]) / duration_s for at_s in times),
        clock_s=None if reader.kind == "an elapsed time" else _to_clock(times[0], duration_s),
    )
    summary = TrafficSummary(
        **vars(table.summary()),
        start=reader.format(times[0]),
        end=reader.format(end_s),
        span_s=duration_s,
        peak_per_s=peak,
        requests=round(profile.requests * peak / peak_rate),
    )
    return RateTable(profile, summary)


def _to_clock(start_s: float, duration_s: float) -> tuple[float, float]:
    start = datetime.fromtimestamp(start_s, JST)
    since_midnight = start - start.replace(hour=0, minute=0, second=0, microsecond=0)
    return since_midnight.total_seconds(), since_midnight.total_seconds() + duration_s


def _read_steps(table: CsvTable, reader: TimeReader) -> tuple[list[float], list[float], float]:
    """Read a rate table's start times and rates, and the time at which its last step ends."""
    times: list[float] = []
    rates: list[float] = []
    end_s, rows, has_bare_number = None, 0, False
    for row in table:
        if row.labels and reader.peek(row) is None:
            table.skip(row, TOTAL)
            continue
        at_s, rate = reader.read(row), _read_rate(table, row)
        has_bare_number |= bool(rate) and _split_unit(row["rate"]) is None
        if times and (at_s <= times[-1] or (end_s is not None and at_s < end_s)):
            raise row.error("time: must be later than the previous row; past midnight, add dates")
        if (rows := rows + 1) > MAX_ROWS:
            raise row.error(f"a rate table has at most {MAX_ROWS:,} rows")
        if end_s is not None and at_s > end_s:  # nothing is sent between two ranges
            times.append(end_s)
            rates.append(0)
        times.append(at_s)
        rates.append(rate)
        end_s = None if reader.length_s is None else at_s + reader.length_s
    reader.finish()
    if (rows < 2 and end_s is None) or not any(rates):
        raise InputError(f"{table.path}: expected at least two rows, and a rate above 0")
    bounds = times if end_s is None else [*times, end_s]
    step_s = round(min(later - earlier for earlier, later in itertools.pairwise(bounds)), 3)
    if has_bare_number:
        _require_period(table, step_s)
    if end_s is not None:
        return times, rates, end_s
    if _has_counts(table) and step_s == _UNITS_S.get(table.units["rate"], 1):
        times, rates = _end_each_count(times, rates, step_s)
    if rates[-1]:
        return times, rates, 2 * times[-1] - times[-2]
    return times[:-1], rates[:-1], times[-1]


def _require_period(table: CsvTable, step_s: float) -> None:
    """Raise `InputError` unless the numbers of rows that are `step_s` apart have a known period."""
    if table.units["rate"] or step_s == 1 or _heading_has(table, _PER_SECOND):
        return
    units = (unit for unit, period_s in _UNITS_S.items() if period_s == step_s)
    unit = next((each for each in units if each.startswith("req/")), "req/PERIOD")
    raise InputError(
        f"{table.path}: {quote(table.headings[table.found['rate']])} names no period, and the "
        f"rows are {step_s:,g} s apart; if it counts the requests of each row, pass "
        f"{format_rule('unit.rate', unit)}, or if it is a rate, {format_rule('unit.rate', 'req/s')}"
    )


def _heading_has(table: CsvTable, pattern: re.Pattern[str]) -> bool:
    # Not the folded heading: only the gaps between words tell `req/s max` from `req/store`.
    heading = unicodedata.normalize("NFKC", table.headings[table.found["rate"]]).casefold()
    return bool(pattern.search(heading))


def _has_counts(table: CsvTable) -> bool:
    """Whether the heading names a number of requests, and not a rate that lasts."""
    if _heading_has(table, _PER_SECOND) or _heading_has(table, _NAMES_A_RATE):
        return False
    heading = table.heading("rate")
    return bool(_NAMES_A_COUNT.search(heading)) and not _NAMES_A_PERIOD.search(heading)


def _end_each_count(
    times: list[float], rates: list[float], period_s: float
) -> tuple[list[float], list[float]]:
    """Send nothing in a period without a row, because a query omits a count of 0."""
    steps = dict(zip(times, rates, strict=True))
    for at_s, next_s in itertools.pairwise([*times, math.inf]):
        if steps[at_s] and round(next_s - at_s, 3) > period_s:
            steps[at_s + period_s] = 0
    return sorted(steps), [steps[at_s] for at_s in sorted(steps)]


def _split_unit(text: str) -> tuple[str, int] | None:
    """Split a cell such as `20.4 req/s` into its number and its period in seconds."""
    parts = re.fullmatch(r"([\d,.]+) *([^\d,.].*)", clean(text))
    return (parts[1], _UNITS_S[fold(parts[2])]) if parts and fold(parts[2]) in _UNITS_S else None


def _parse_rate(text: str, column_unit: str) -> float:
    """Parse a number into requests/s. It may end in a unit."""
    if (parts := _split_unit(text)) is None:
        return parse_number(text) / _UNITS_S.get(column_unit, 1)
    number, period_s = parts
    if period_s != _UNITS_S.get(column_unit, period_s):
        raise InputError(f"{quote(text)} has another unit than its column, {quote(column_unit)}")
    return parse_number(number) / period_s


def _read_rate(table: CsvTable, row: Row) -> float:
    """Parse a row's rate in requests/s, and check its range."""
    rate = row.parse("rate", partial(_parse_rate, column_unit=table.units["rate"]))
    if not 0 <= rate <= MAX_RATE:
        raise row.error(f"rate: expected 0 to {MAX_RATE:,} requests/s, not {rate:g}")
    # Semicolons are the separator where the comma is the decimal mark.
    is_ambiguous = re.fullmatch(r"[1-9]\d{0,2}[.,]\d{3}", clean(row["rate"]))
    if table.separator == ";" and is_ambiguous and not table.mapping.decimal_mark:
        raise row.error(
            f"rate: {quote(row['rate'])} may have decimals or thousands; "
            "pass --map decimal=point or --map decimal=comma"
        )
    return rate
