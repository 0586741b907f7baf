"""Finds the period that the rows of a daily file cover."""

from __future__ import annotations

from typing import Final

from deploy.reconciliation.model import Period, date_in_japan
from deploy.reconciliation.references import Query

DATES_MAX: Final = 1000


def find_business_dates(query: Query, table: str) -> tuple[int, ...]:
    """Return a file's business dates, but not those of which it has only late rows.

    A date's rows are late if they begin on the calendar day of a later date, after that date's
    first row. If there are over `DATES_MAX` dates, one more than that is returned.
    """
    select = f"""SELECT business_date, min(coalesce(processed_ms, 0)) FROM {table}
        GROUP BY 1 ORDER BY 1 LIMIT ?"""
    starts_ms: dict[int, int] = dict(query(select, DATES_MAX + 1))
    if len(starts_ms) > DATES_MAX:
        return tuple(starts_ms)
    dates = []
    for date, start_ms in starts_ms.items():
        booked_on = date_in_japan(start_ms)
        if booked_on <= date or start_ms <= starts_ms.get(booked_on, start_ms):
            dates.append(date)
    return tuple(dates)


def find_previous_period(query: Query, period: Period) -> Period:
    """Return as much of the period of the table `previous` as its rows show. It may be empty."""
    if period.since_ms is None:
        return Period(find_business_dates(query, "previous") or (0,))
    ((first_ms,),) = query("SELECT min(processed_ms + resolution_ms - 1) FROM previous")
    return Period(since_ms=first_ms or period.since_ms, until_ms=period.since_ms)
