"""The checks on what terminals saw: approvals, rate, latency, downtime and errors."""

from collections.abc import Iterator, Mapping
from typing import Final

from loadtest.evidence.backlog import Backlog
from loadtest.evidence.customers import Impact
from loadtest.evidence.metrics import Figures
from loadtest.evidence.outcomes import ErrorKind
from loadtest.verdicts.capacity import MIN_RATE_SHARE
from loadtest.verdicts.checks import MeasuredCheck, check_downtime, compare, limit_or_default
from loadtest.verdicts.customer_text import describe_outage
from loadtest.verdicts.metrics import LATENCIES, Metric
from loadtest.verdicts.words import phrase

_OWN_LIMITS: Final = {
    ErrorKind.UNSENT: {Metric.UNSENT, Metric.UNSERVED},
    ErrorKind.TIMED_OUT: {Metric.TIMEOUTS},
    ErrorKind.REFUSED: {Metric.REFUSED, Metric.REFUSED_PERCENT},
    ErrorKind.UNDECIDED: {Metric.UNDECIDED_PERCENT},
}
"""The limits with which a user takes one kind of error out of the default limit."""


def check_limits(figures: Figures, limits: Mapping[Metric, float]) -> Iterator[MeasuredCheck]:
    """Check each figure that has a limit. One that rests on no payment misses it."""
    for metric in Metric:
        if metric is Metric.DOWNTIME and metric in limits:
            yield check_downtime(figures, limits[metric])
        elif metric in limits:
            value = metric.read(figures) if has_data(metric, figures) else None
            yield compare(metric, value, limits[metric])


def has_data(metric: Metric, figures: Figures) -> bool:
    """Whether a figure rests on any payment, if it is a downtime or a latency."""
    amounts: dict[Metric, float] = dict.fromkeys(LATENCIES, figures.payments)
    amounts[Metric.DOWNTIME] = figures.payments or figures.longest_gap_ms
    amounts[Metric.MAX_LATENCY] = figures.longest_wait_ms
    return amounts.get(metric, 1) > 0


def check_approvals(figures: Figures) -> MeasuredCheck:
    """Check that any payment was approved."""
    approved = figures.payments_approved
    return compare(
        Metric.APPROVED, approved, limit_or_default(Metric.APPROVED), "", f"{approved:,}"
    )


def check_default_errors(figures: Figures, given: Mapping[Metric, float]) -> MeasuredCheck:
    """Apply the default limit to the kinds of error that have no `given` limit of their own."""
    counts = figures.error_counts or {}
    errors = sum(n for kind, n in counts.items() if not given.keys() & _OWN_LIMITS.get(kind, ()))
    limit = limit_or_default(Metric.ERROR_PERCENT)
    return compare(Metric.ERROR_PERCENT, figures.to_percent(errors), limit)


def check_rate(served_share: float) -> MeasuredCheck:
    """Check that the requested rate was reached."""
    reading = phrase("share_served", served_share)
    detail = f"{reading.en}, minimum {MIN_RATE_SHARE:.0%}"
    return compare(Metric.SERVED_SHARE, served_share, MIN_RATE_SHARE, "", detail, reading)


def check_end(*, has_died: bool) -> MeasuredCheck:
    """Check that the run did not end in an outage."""
    reading = phrase("stopped_serving" if has_died else "still_serving")
    return compare(Metric.FINAL_OUTAGES, int(has_died), 0, detail=reading.en, reading=reading)


def check_outage(impact: Impact, limit_ms: float) -> MeasuredCheck:
    """Check the longest outage that any customer met against the downtime limit."""
    detail = describe_outage(impact) if impact.outage_ongoing else ""
    return compare(Metric.OUTAGE, impact.bounded_outage_ms, limit_ms, detail=detail)


def check_backlog(backlog: Backlog | None, limit_ms: float) -> MeasuredCheck:
    """Check the time until the longest backlog had cleared."""
    if backlog and backlog.cleared_ms is None:
        reading = phrase("not_cleared", backlog.longest_ms)
        return compare(Metric.BACKLOG, None, limit_ms, detail=reading.en, reading=reading)
    return compare(Metric.BACKLOG, backlog.cleared_ms if backlog else None, limit_ms)
