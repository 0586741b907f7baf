"""Judges periods of constant rate, such as the steps of a ramp or a peak that a drill holds.

A request belongs to the period in which it was due. A period is *sustained* if the load ran until
its end, the offered requests were served, no backlog was building up, and every limit was met.
`judge_periods` returns one check for each of these conditions.
"""

import bisect
import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from operator import attrgetter
from typing import Final

from loadtest.client.history import History, Result
from loadtest.evidence.metrics import Figures, quantile, quantile_of_sorted, tally
from loadtest.evidence.payments import MAX_ERROR_PERCENT
from loadtest.evidence.requests import RequestRow, sort_by_wait
from loadtest.verdicts.capacity import MAX_MEDIAN_GROWTH_MS_PER_S, count_required
from loadtest.verdicts.checks import MeasuredCheck, Status, compare
from loadtest.verdicts.metrics import LATENCIES, PERCENTILES, SHARED_LIMITS, Metric
from loadtest.verdicts.request_figures import measure_groups
from loadtest.verdicts.type_limits import TypeLimits, check_types, list_selectors
from loadtest.verdicts.words import phrase

PERIOD_METRICS: Final = frozenset(
    {
        *LATENCIES,
        Metric.ERROR_PERCENT,
        Metric.REFUSED,
        Metric.REFUSED_PERCENT,
        Metric.DECLINED_PERCENT,
    }
)
"""The metrics whose limits are judged in each period. Downtime spans periods, an outcome is unknown
only at the end of a run, and a history does not say when an unsent request was due."""

MIN_ELAPSED_PERCENT: Final = 95.0
"""A load that stops on schedule can record its end slightly before that of its last period."""


@dataclass(frozen=True, slots=True)
class LoadPeriod:
    """A time on the history's clock, without `to_ms` itself, in which the rate was constant.

    If `offered_per_s` is None, only the requests that were sent count as offered.
    """

    from_ms: float
    to_ms: float
    offered_per_s: float | None


@dataclass(frozen=True, slots=True, kw_only=True)
class JudgedPeriod:
    """The figures and checks of the requests that were due in a period.

    `served_per_s` counts the responses that arrived meanwhile, whenever they were due.
    `error_percent` is the share of errors among the sent requests. `latency` has every
    percentile of the served ones, and is empty if there were none.
    """

    period: LoadPeriod
    served_per_s: float
    error_percent: float
    latency: dict[Metric, float]
    checks: tuple[MeasuredCheck, ...]

    @property
    def missed(self) -> tuple[MeasuredCheck, ...]:
        """The conditions that were not met."""
        return tuple(check for check in self.checks if check.status is not Status.MET)

    @property
    def is_sustained(self) -> bool:
        """Whether every condition was met."""
        return not self.missed


def complete_limits(given: Mapping[Metric, float], default_p99_ms: float) -> dict[Metric, float]:
    """Return the `given` limits that judge a period, with defaults for the p99 and for errors.

    Refusals are errors, so a limit on their percentage replaces the default for errors.
    """
    defaults = {
        Metric.P99: default_p99_ms,
        Metric.ERROR_PERCENT: given.get(Metric.REFUSED_PERCENT, MAX_ERROR_PERCENT),
    }
    return defaults | {metric: limit for metric, limit in given.items() if metric in PERIOD_METRICS}


def split_type_limits(limits: TypeLimits | None) -> tuple[TypeLimits, TypeLimits]:
    """Return the limits on types that judge each period, and those that cover the whole run."""
    of_period: TypeLimits = {}
    of_run: TypeLimits = {}
    for selector, named in (limits or {}).items():
        for name, limit in named.items():
            part = of_period if SHARED_LIMITS[name] in PERIOD_METRICS else of_run
            part.setdefault(selector, {})[name] = limit
    return of_period, of_run


def judge_periods(
    history: History,
    figures: Figures,
    periods: Iterable[LoadPeriod],
    limits: Mapping[Metric, float],
    type_limits: TypeLimits | None = None,
) -> Iterator[JudgedPeriod]:
    """Measure and check each period. `figures` say when the load began and stopped.

    Only limits on `PERIOD_METRICS` are checked, and none has a default (see `complete_limits`).
    A type has no checks in a period that lacks it, so also call `check_types_across`.
    """
    scratch = history.scratch
    in_load = filter(attrgetter("is_in_load"), sort_by_wait(history, figures.began_ms))
    rows = scratch.sort(in_load, RequestRow, attrgetter("due_ms"))
    served_at_ms = scratch.sort((row.heard_ms for row in rows if _is_served(row)), float)
    declines = _Declines(history) if Metric.DECLINED_PERCENT in limits else None
    by_type, _ = split_type_limits(type_limits)
    for period in periods:
        until_ms = max(period.from_ms, min(period.to_ms, figures.stopped_ms))
        ran_s = (until_ms - period.from_ms) / 1000
        counts = _PeriodCounts()
        for row in _select_due(rows, period):
            counts.add(row)
        latency = counts.measure_percentiles()
        values = counts.list_values() | latency
        if declines:
            values[Metric.DECLINED_PERCENT] = declines.measure_percent(period)
        offered = counts.sent if period.offered_per_s is None else period.offered_per_s * ran_s
        checks = [
            _check_elapsed(period, until_ms),
            check_served(len(counts.latencies_ms) + counts.intended_refusals, offered),
            _check_growth(counts.latencies_ms, ran_s),
        ]
        for metric in Metric:
            if metric in limits and metric in PERIOD_METRICS:
                checks.append(compare(metric, values.get(metric), limits[metric]))
        if by_type:
            checks += _check_types_in(history, rows, period, by_type)
        responses = _count_between(served_at_ms, period.from_ms, until_ms)
        yield JudgedPeriod(
            period=period,
            served_per_s=responses / ran_s if ran_s else 0.0,
            error_percent=values.get(Metric.ERROR_PERCENT, 0.0),
            latency=latency,
            checks=tuple(checks),
        )


def check_types_across(
    judged: Sequence[JudgedPeriod], type_limits: TypeLimits | None
) -> Iterator[MeasuredCheck]:
    """Yield a check of the whole run for each limit on a type that judges periods.

    It is that of the last sustained period with the type, or else of the first period with it.
    Otherwise a rare type that is always too slow would pass, thanks to the periods that lack it.
    A type that is in no period misses its limits.
    """
    sustained = [period for period in judged if period.is_sustained]
    by_type, _ = split_type_limits(type_limits)
    for selector, named in by_type.items():
        for period in (*reversed(sustained), *judged):
            if checks := [check for check in period.checks if check.subject == selector]:
                yield from checks
                break
        else:
            yield from check_types({}, {selector: named})


@dataclass(slots=True)
class _PeriodCounts:
    """`latencies_ms` are those of the served requests, in the order in which they were due."""

    sent: int = 0
    errors: int = 0
    refused: int = 0
    intended_refusals: int = 0
    longest_ms: float = 0.0
    latencies_ms: list[float] = field(default_factory=list)

    def add(self, row: RequestRow) -> None:
        self.sent += 1
        self.errors += row.is_error
        if row.is_intended_refusal:
            self.intended_refusals += 1
        elif row.is_refused:
            self.refused += 1
        elif row.is_new:  # also if it timed out, since its customer waited that long
            self.longest_ms = max(self.longest_ms, row.wait_ms)
        if _is_served(row):
            self.latencies_ms.append(row.wait_ms)

    def measure_percentiles(self) -> dict[Metric, float]:
        if not self.latencies_ms:
            return {}
        ascending = sorted(self.latencies_ms)
        return {name: quantile_of_sorted(ascending, share) for name, share in PERCENTILES.items()}

    def list_values(self) -> dict[Metric, float]:
        """Return the errors and the longest wait. What has no data is left out, and so misses."""
        if not self.sent:
            return {}
        values = {
            Metric.ERROR_PERCENT: 100 * self.errors / self.sent,
            Metric.REFUSED: self.refused,
            Metric.REFUSED_PERCENT: 100 * self.refused / self.sent,
        }
        if self.latencies_ms:
            values[Metric.MAX_LATENCY] = self.longest_ms
        return values


class _Declines:
    """The times at which the completed payments were due, and the declined ones among them."""

    def __init__(self, history: History) -> None:
        payments = tally(history).payments
        completed = (payment.due_ms for payment in payments if payment.completed)
        declined = (
            payment.due_ms
            for payment in payments
            if payment.completed and payment.result is not Result.OK
        )
        self._completed_ms = history.scratch.sort(completed, float)
        self._declined_ms = history.scratch.sort(declined, float)

    def measure_percent(self, period: LoadPeriod) -> float:
        completed = _count_between(self._completed_ms, period.from_ms, period.to_ms)
        declined = _count_between(self._declined_ms, period.from_ms, period.to_ms)
        return 100 * declined / max(1, completed)


def _is_served(row: RequestRow) -> bool:
    return row.is_answered and not row.is_undecided


def _select_due(rows: Sequence[RequestRow], period: LoadPeriod) -> Iterator[RequestRow]:
    first = bisect.bisect_left(rows, period.from_ms, key=attrgetter("due_ms"))
    end = bisect.bisect_left(rows, period.to_ms, key=attrgetter("due_ms"))
    return (rows[number] for number in range(first, end))  # a slice would be read into memory


def _count_between(ascending_ms: Sequence[float], from_ms: float, to_ms: float) -> int:
    return bisect.bisect_left(ascending_ms, to_ms) - bisect.bisect_left(ascending_ms, from_ms)


def _check_elapsed(period: LoadPeriod, until_ms: float) -> MeasuredCheck:
    length_ms = period.to_ms - period.from_ms
    percent = 100 * (until_ms - period.from_ms) / length_ms if length_ms > 0 else 0.0
    return compare(Metric.ELAPSED_PERCENT, percent, MIN_ELAPSED_PERCENT)


def check_served(served: int, offered: float) -> MeasuredCheck:
    """Check that enough of the requests that were `offered`, on average, were served."""
    if not offered:
        reason = phrase("none_sent")
        return compare(Metric.SERVED_SHARE, None, 1.0, detail=reason.en, reading=reason)
    minimum = (math.floor(count_required(offered)) + 1) / offered
    reading = phrase("share_served", served / offered)
    detail = f"{reading.en}, minimum {minimum:.0%}"
    return compare(Metric.SERVED_SHARE, served / offered, minimum, detail=detail, reading=reading)


def _check_growth(latencies_ms: list[float], ran_s: float) -> MeasuredCheck:
    growth = measure_growth_ms_per_s(latencies_ms, ran_s) if latencies_ms and ran_s else None
    return compare(Metric.MEDIAN_GROWTH, growth, MAX_MEDIAN_GROWTH_MS_PER_S)


def measure_growth_ms_per_s(latencies_ms: list[float], length_s: float) -> float:
    """Return how fast the median latency grows from the first half of a period to the second."""
    half = len(latencies_ms) // 2
    growth_ms = quantile(latencies_ms[half:], 0.5) - quantile(latencies_ms[: half + 1], 0.5)
    return growth_ms / (length_s / 2)


def _check_types_in(
    history: History, rows: Sequence[RequestRow], period: LoadPeriod, limits: TypeLimits
) -> Iterator[MeasuredCheck]:
    name_groups = partial(list_selectors, limits)
    # A deliberate repeat has no latency, so a type that has only repeats counts as absent.
    names = {row.name.lower() for row in _select_due(rows, period) if row.is_new}
    present = {selector for name in names for selector in name_groups(name)}
    by_wait = history.scratch.sort(_select_due(rows, period), RequestRow, attrgetter("wait_ms"))
    measured = measure_groups(by_wait, period.from_ms, period.to_ms, PERCENTILES, name_groups)
    own_limits = {selector: named for selector, named in limits.items() if selector in present}
    return check_types(measured, own_limits)
