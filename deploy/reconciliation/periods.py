"""Finds the period that a daily file covers, its late records, and the period before it."""

from typing import Final

from deploy.inputs.values import InputError
from deploy.reconciliation.model import Period, date_in_japan
from deploy.reconciliation.references import Query
from node.ledger.horizon import add_days

DATES_MAX: Final = 1000
_DAY_MS: Final = 86_400_000


def find_late_dates(query: Query, given: Period) -> set[int]:
    """Return the dates whose late records (`Period.is_late`) the table `file` must have.

    They are those that it has rows of, which shows that the acquirer puts them here, unless
    `given` names the dates. Any other late record may be in the file of its own date.
    """
    has_late_records = any(query("SELECT 1 FROM ledger WHERE is_due AND NOT is_covered LIMIT 1"))
    if given.business_dates or not has_late_records:
        return set()
    return {day for (day,) in query("SELECT DISTINCT business_date FROM file")}


def find_business_dates(query: Query) -> tuple[int, ...]:
    """Return a file's business dates, but not those of which it has only late rows.

    A date's rows are late if they begin on the calendar day of a later date, after that date's
    first row, and are at most half as many. A batch of whole days may be booked in any order.
    If there are over `DATES_MAX` dates, one more than that is returned.
    """
    select = """SELECT business_date, min(coalesce(processed_ms, 0)), count(*) FROM file
        GROUP BY 1 ORDER BY 1 LIMIT ?"""
    found = {date: (start_ms, rows) for date, start_ms, rows in query(select, DATES_MAX + 1)}
    if len(found) > DATES_MAX:
        return tuple(found)
    dates = []
    for date, (start_ms, rows) in found.items():
        booked_on = date_in_japan(start_ms)
        later_start_ms, later_rows = found.get(booked_on, (0, 0))
        if booked_on <= date or start_ms <= later_start_ms or 2 * rows > later_rows:
            dates.append(date)
    return tuple(dates)


def find_previous_period(query: Query, period: Period, acquirer: str) -> Period:
    """Return the period of the table `previous`: the day before, or as long as `period` if less.

    Raises `InputError` unless the ledger has one of that file's newest messages in it. Otherwise
    a wrong file would seem to prove that a message was not booked before.
    """
    select = """SELECT l.business_date, l.at_ms FROM previous AS p CROSS JOIN ledger AS l
        ON l.payment = p.payment AND +l.rrn = p.rrn
        WHERE p.line IN newest_previous AND l.acquirer = ?"""
    newest = list(query(select, acquirer))
    if (end_ms := period.since_ms) is None:
        days_before = {add_days(day, -1) for day in period.business_dates}
        if dates := days_before.intersection(day for day, _ in newest):
            return Period((max(dates),))
    else:
        length_ms = _DAY_MS if period.until_ms is None else period.until_ms - end_ms
        start_ms = end_ms - min(length_ms, _DAY_MS)
        if any(start_ms <= at_ms - period.margin_ms < end_ms for _, at_ms in newest):
            ((first_ms,),) = query("SELECT min(processed_ms) FROM previous")
            return Period(since_ms=max(start_ms, first_ms or 0), until_ms=end_ms)
    raise InputError(
        f"--previous: the file does not end with payments of {acquirer} from the period just "
        "before this one. If that period had none, leave out --previous"
    )
