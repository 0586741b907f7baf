"""Turns the thresholds and the requested rate of `kessai load` into checks."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from typing import Final

from loadtest.client.history import History, ResultRecord
from loadtest.evidence.metrics import SLOW_MS, Figures
from loadtest.evidence.outcomes import DECLINED_BY_SYSTEM, is_served
from loadtest.evidence.outcomes import is_undecided as is_undecided
from loadtest.evidence.ruling import Ruling
from loadtest.evidence.thresholds import bounded_downtime_ms, is_at_most
from loadtest.load.peak_period import find_busiest
from loadtest.load.schedule import Profile
from loadtest.verdicts.capacity import MIN_RATE_SHARE as MIN_RATE_SHARE
from loadtest.verdicts.checks import MeasuredCheck, Status, compare, limit_or_default
from loadtest.verdicts.formats import Rules, rules_of
from loadtest.verdicts.metrics import LATENCIES, SHARED_LIMITS, Metric
from loadtest.verdicts.metrics import declined_percent as declined_percent
from loadtest.verdicts.metrics import error_percent as error_percent
from loadtest.verdicts.requests import check_requests, list_default_limits
from loadtest.verdicts.text import describe_check, describe_comparison
from loadtest.verdicts.words import phrase

RATE_CHECK: Final = Metric.SERVED_SHARE.definition.check_name
_PEAK_SPANS_MS: Final = (5_000, 60_000, math.inf)
_LAST_CHECKS: Final = (
    Metric.DECLINED_PERCENT,
    Metric.ERROR_PERCENT,
    Metric.REFUSED,
    Metric.REFUSED_PERCENT,
    Metric.UNKNOWN,
    Metric.UNSENT,
)
"""Evidence seals the order of its checks, in which these follow the times."""


@dataclass(frozen=True, slots=True)
class LoadThresholds:
    """The inclusive thresholds that the user gave; None selects the default.

    `strict`: a miss fails even if measured delay explains it. `require_healthy`: a cluster that
    is degraded, or whose state is unknown, fails. `by_type` has the limits on single types of
    request, such as `{"refund": {"max_p99_ms": 300}}`.
    """

    max_p99_ms: float | None = None
    max_wait_ms: float | None = None
    max_gap_ms: float | None = None
    max_unknown: float | None = None
    max_refused: float | None = None
    max_refused_percent: float | None = None
    max_unsent: float | None = None
    max_p50_ms: float | None = None
    max_p95_ms: float | None = None
    max_error_percent: float | None = None
    max_regression_percent: float | None = None
    min_rate: float | None = None
    max_declined_percent: float | None = None
    strict: bool = False
    require_healthy: bool = False
    by_type: dict[str, dict[str, float]] | None = None
    max_backlog_ms: float | None = None


def list_given_limits(limits: LoadThresholds) -> dict[Metric, float]:
    """Return the user's limits on all requests, of those that a drill takes too."""
    values = {
        metric: getattr(limits, metric.definition.load_field or name)
        for name, metric in SHARED_LIMITS.items()
    }
    return {metric: limit for metric, limit in values.items() if limit is not None}


@dataclass(frozen=True, slots=True)
class Check:
    """A check as a load test displays it."""

    ruling: Ruling
    text: str

    @property
    def name(self) -> str:
        """Return the check's label, such as "p99", without the measured value."""
        return self.text.partition(": ")[0]


def served_share(
    history: History,
    figures: Figures,
    profile: Profile,
    counts: Callable[[ResultRecord], bool] = is_served,
    if_none_due: float = 0.0,
) -> float:
    """Return the fraction of the busiest period's requests that were served without backlog.

    A backlog that is worked off after the peak, or after the run, does not count. A file has no
    single peak, so its share is the lowest of several periods.
    """

    def is_counted(last: ResultRecord) -> bool:
        """Count a decline by a user's own system too, which the limit on refusals judges."""
        return counts(last) or last.code == DECLINED_BY_SYSTEM

    times_ms = (
        (intent.intended_ms, last.heard_ms if last and is_counted(last) else math.inf)
        for intent, last in history.customer_calls()
    )
    return share_served_in_time(times_ms, history, figures, profile, if_none_due)


def share_served_in_time(
    times_ms: Iterable[tuple[float, float]],
    history: History,
    figures: Figures,
    profile: Profile,
    if_none_due: float,
) -> float:
    """Return the `served_share`, given when each request was due and when it was served."""
    requests = history.scratch.store(times_ms, tuple[float, float])
    start_s, end_s, _ = max(profile.intervals, key=lambda interval: interval[2])
    periods = [(figures.began_ms + 1000 * start_s, figures.began_ms + 1000 * end_s)]
    if profile.name in ("replay", "table") and requests:
        starts_ms = history.scratch.sort((due_ms for due_ms, _ in requests), float)
        periods += [find_busiest(starts_ms, span_ms) for span_ms in _PEAK_SPANS_MS]
    unsent, shares = sum(each.slots for each in history.unsent), []
    for from_ms, to_ms in periods:
        due = served = 0
        for due_ms, served_ms in requests:
            if from_ms <= due_ms <= to_ms:
                due += 1
                served += served_ms <= to_ms + SLOW_MS
        if due or unsent:
            shares.append(served / (due + unsent))
    return min(shares, default=if_none_due)


def list_checks(
    figures: Figures, limits: LoadThresholds, served: float | None, rules: Rules
) -> list[MeasuredCheck]:
    """Check a load test's approvals, thresholds and achieved rate.

    `served` is the `served_share`, if the user asked for a specific rate.
    """
    approved = figures.payments_approved
    minimum = limit_or_default(Metric.APPROVED)
    checks = [compare(Metric.APPROVED, approved, minimum, detail=f"{approved:,}")]
    if served is None:
        return [*checks, *list_threshold_checks(figures, limits)]
    reading = phrase("share_served", served)
    detail = f"{reading.en}, minimum {MIN_RATE_SHARE:.0%}"
    rate = compare(Metric.SERVED_SHARE, served, MIN_RATE_SHARE, detail=detail, reading=reading)
    on_backlog = Status.MISSED
    if rate.status is Status.MISSED and not rules.is_unified:
        rate = replace(rate, status=Status.UNKNOWN)
        if is_at_most(bounded_downtime_ms(figures), SLOW_MS):
            on_backlog = Status.UNKNOWN
    return [*checks, *list_threshold_checks(figures, limits, on_backlog), rate]


def list_threshold_checks(
    figures: Figures,
    limits: LoadThresholds,
    on_backlog: Status = Status.MISSED,
    *,
    defaults: bool = True,
) -> Iterator[MeasuredCheck]:
    """Yield a check for each threshold that is set. One for the error rate replaces `defaults`."""
    given = list_given_limits(limits)
    applied = given | (list_default_limits(given) if defaults else {})
    order = [metric for metric in Metric if metric not in _LAST_CHECKS] + list(_LAST_CHECKS)
    without_data = () if figures.payments else LATENCIES
    ordered = {metric: applied.get(metric) for metric in order}
    for checked in check_requests(figures, ordered, without_data=without_data):
        metric = checked.metric
        is_backlog = metric in (Metric.UNKNOWN, Metric.UNSENT) and metric not in given
        if metric is Metric.DOWNTIME:
            yield check_downtime(figures, applied[metric])
        elif is_backlog and checked.status is Status.MISSED:
            yield replace(checked, status=on_backlog)
        else:
            yield checked


def check_downtime(figures: Figures, limit_ms: float, subject: str = "") -> MeasuredCheck:
    """Check the longest downtime. An outage that never ended misses every limit."""
    if not figures.payments:
        return compare(Metric.DOWNTIME, None, limit_ms, subject)
    if figures.downtime_ongoing:
        reading = phrase("not_resumed", figures.longest_gap_ms)
        return compare(Metric.DOWNTIME, None, limit_ms, subject, reading.en, reading)
    return compare(Metric.DOWNTIME, figures.longest_gap_ms, limit_ms, subject)


def list_undecided_checks(figures: Figures, limits: LoadThresholds) -> Iterator[MeasuredCheck]:
    """Yield a check of the requests that no acquirer decided, if there are any.

    They are errors, although the ledger stores them as declines.
    """
    if figures.undecided and limits.max_declined_percent is None:
        limit = limit_or_default(Metric.UNDECIDED_PERCENT, limits.max_error_percent)
        yield from check_requests(figures, {Metric.UNDECIDED_PERCENT: limit})


def display(measured: MeasuredCheck) -> Check:
    """Return a check as a load test displays it."""
    return Check(measured.status.ruling, describe_check(measured))


# The released functions, which return displayed checks.


def check(figures: Figures, limits: LoadThresholds, served: float | None = None) -> list[Check]:
    """Display `list_checks`. A missed rate is inconclusive, as figures do not show its cause."""
    return list(map(display, list_checks(figures, limits, served, rules_of(5))))


def check_thresholds(
    figures: Figures,
    limits: LoadThresholds,
    on_backlog: Ruling = Ruling.FAIL,
    *,
    defaults: bool = True,
) -> Iterator[Check]:
    """Display `list_threshold_checks`."""
    status = next(each for each in Status if each.ruling == on_backlog)
    return map(display, list_threshold_checks(figures, limits, status, defaults=defaults))


def check_undecided(history: History, figures: Figures, limits: LoadThresholds) -> Iterator[Check]:
    """Display `list_undecided_checks` for the requests of a history."""
    undecided = sum(map(is_undecided, history.final().values()))
    return map(display, list_undecided_checks(replace(figures, undecided=undecided), limits))


def at_most(
    name: str, value: float, limit: float, unit: str = "", missed: Ruling = Ruling.FAIL
) -> Check:
    """Return a check that passes if `value` is at most `limit`."""
    text = f"{name}: {describe_comparison(value, limit, unit)}"
    return Check(Ruling.PASS if is_at_most(value, limit) else missed, text)
