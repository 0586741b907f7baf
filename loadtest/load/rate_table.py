"""Reads a load profile from a CSV file of times and rates (docs/traffic.md)."""

from __future__ import annotations

import math
from pathlib import Path
from typing import Final

from deploy.inputs.csv_table import Column, CsvTable
from deploy.inputs.values import InputError, parse_number
from loadtest.load.schedule import MAX_RATE, MAX_TERMINALS, Profile
from loadtest.load.times import TIME_COLUMNS, TimeReader

RATE: Final = Column("rate", ("tps", "rps", "requests/s", "レート", "件/秒"), required=True)
MAX_ROWS: Final = 100_000
_RATE_PER_TERMINAL: Final = 4
_MIN_TERMINALS: Final = 100


def read_rate_table(path: Path, peak_rate: float | None = None) -> Profile:
    """Each rate lasts until the next row. `peak_rate` scales them. Raises `InputError`."""
    table = CsvTable(path, (*TIME_COLUMNS, RATE))
    reader = TimeReader(table)
    times: list[float] = []
    rates: list[float] = []
    for row in table:
        at_s, rate = reader.read(row), row.parse("rate", parse_number)
        if times and at_s <= times[-1]:
            raise row.error("time: must be later than the previous row; past midnight, add dates")
        if not 0 <= rate <= MAX_RATE:
            raise row.error(f"rate: expected 0 to {MAX_RATE:,} requests/s, not {rate:g}")
        if len(times) == MAX_ROWS:
            raise row.error(f"a rate table has at most {MAX_ROWS:,} rows")
        times.append(at_s)
        rates.append(rate)
    if len(times) < 2 or not any(rates):
        raise InputError(f"{path}: expected at least two rows, and a rate above 0")
    if rates[-1]:
        end_s = 2 * times[-1] - times[-2]
    else:
        end_s = times.pop()
        rates.pop()
    peak, duration_s = max(rates), end_s - times[0]
    peak_rate = peak_rate or peak
    terminals = max(_MIN_TERMINALS, math.ceil(peak_rate / _RATE_PER_TERMINAL))
    return Profile(
        name="table",
        about=f"the rates of {path.name}",
        rate=peak_rate,
        duration_s=duration_s,
        terminals=min(MAX_TERMINALS, terminals),
        shape=tuple(rate / peak for rate in rates),
        starts=tuple((at_s - times[0]) / duration_s for at_s in times),
    )
