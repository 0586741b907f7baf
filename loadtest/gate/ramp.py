"""A ramp raises the rate in steps until the cluster or something else saturates."""

from __future__ import annotations

import bisect
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from operator import itemgetter
from typing import Final

from deploy.bilingual import BilingualText
from loadtest.client.history import History
from loadtest.evidence.metrics import MAX_REFUSED_PERCENT, Figures, quantile
from loadtest.evidence.outcomes import is_served
from loadtest.evidence.payments import is_new_payment
from loadtest.load.plan import Progress
from loadtest.load.schedule import Profile
from loadtest.load.verdict import LoadThresholds, list_threshold_checks
from loadtest.verdicts.capacity import STEP_S, RatePeriod
from loadtest.verdicts.checks import MeasuredCheck, Status, compare, limit_or_default
from loadtest.verdicts.formats import Rules
from loadtest.verdicts.metrics import PERCENTILES, Metric
from loadtest.verdicts.words import phrase

RAMP: Final = Profile("ramp", "rises in steps until saturation", 3000, 120, 600)
START_RATE: Final = 100.0
_MAX_STEPS: Final = 100
_SLIVER_SHARE: Final = 0.2
_DEFAULT_P99_MS: Final = 500.0
_WARM_UP_S: Final = 3.0

_Timed = tuple[float, tuple[float, float] | None]
"""The second at which a request was due; if it was served, that second and its latency in ms."""


@dataclass(frozen=True, slots=True)
class RampStep:
    """The result of the requests that were due while `rate` was offered.

    `served_per_s` counts the responses that arrived meanwhile, whenever they were due.
    `latency` has every percentile. It is empty before evidence format 10, or if none was served.
    """

    rate: float
    served_per_s: float
    p99_ms: float
    error_percent: float
    sustained: bool
    latency: dict[Metric, float] = field(default_factory=dict)

    def read_latency(self, metric: Metric) -> float | None:
        """Return a percentile; None if it was not measured."""
        return (self.p99_ms or None) if metric is Metric.P99 else self.latency.get(metric)


def rising_from(start: float, profile: Profile) -> Profile:
    """Return a load profile that rises in equal steps from the rate `start` to its peak."""
    count = min(_MAX_STEPS, max(2, int(profile.duration_s / STEP_S)))
    first = start / profile.rate
    return replace(
        profile, shape=tuple(first + (1 - first) * n / (count - 1) for n in range(count))
    )


def step_limits(limits: LoadThresholds) -> tuple[float, float]:
    """Return the p99 latency and the percentage of errors up to which a step is sustained."""
    percents = (limits.max_error_percent, limits.max_refused_percent)
    max_percent = min((each for each in percents if each is not None), default=MAX_REFUSED_PERCENT)
    return _DEFAULT_P99_MS if limits.max_p99_ms is None else limits.max_p99_ms, max_percent


class SaturationDetector:
    """Decides from the live progress when a ramp can stop."""

    def __init__(self, limits: LoadThresholds) -> None:
        self._max_ms, self._max_percent = step_limits(limits)
        self._bad_seconds = 0

    def is_saturated(self, second: Progress) -> bool:
        """Record a second of load, and return whether several in a row missed the limits."""
        errors = second.refused + second.undecided
        percent = 100 * errors / max(1, second.rate + errors)
        stalled = second.waiting > 0 and not second.rate
        bad = stalled or second.p99_ms > self._max_ms or percent > self._max_percent
        self._bad_seconds = self._bad_seconds + 1 if bad and second.at_s > _WARM_UP_S else 0
        return self._bad_seconds > STEP_S


def measure_steps(
    history: History,
    figures: Figures,
    profile: Profile,
    limits: LoadThresholds,
    *,
    only_sent: bool = False,
    percentiles: Sequence[Metric] = (),
) -> Iterator[RampStep]:
    """Yield the measurements of each rate step that a ramp load test began.

    A step that was cut short is not sustained. `only_sent` ignores requests that were never sent.
    """
    requests = history.scratch.sort(
        _time_requests(history, figures.began_ms), _Timed, itemgetter(0)
    )
    heard_s = history.scratch.sort((served[0] for _, served in requests if served), float)
    ran_s = (figures.stopped_ms - figures.began_ms) / 1000
    for start_s, end_s, share in profile.intervals:
        if start_s >= ran_s:
            return
        due = range(*(bisect.bisect_left(requests, s, key=itemgetter(0)) for s in (start_s, end_s)))
        latencies_ms = [served[1] for number in due if (served := requests[number][1])]
        period = RatePeriod(
            offered=len(due) if only_sent else profile.rate * share * (end_s - start_s),
            served=len(latencies_ms),
            error_percent=100 * (len(due) - len(latencies_ms)) / max(1, len(due)),
            p99_ms=quantile(latencies_ms, 0.99),
            median_growth_ms_per_s=_measure_growth_ms_per_s(latencies_ms, end_s - start_s),
        )
        complete = _is_complete(start_s, end_s, figures)
        until_s = min(end_s, ran_s)
        responses = bisect.bisect_left(heard_s, until_s) - bisect.bisect_left(heard_s, start_s)
        latency = {metric: quantile(latencies_ms, PERCENTILES[metric]) for metric in percentiles}
        yield RampStep(
            rate=round(profile.rate * share, 3),
            served_per_s=responses / (until_s - start_s),
            p99_ms=period.p99_ms,
            error_percent=period.error_percent,
            sustained=complete and period.is_sustained(*step_limits(limits)),
            latency=latency if latencies_ms else {},
        )


def _is_complete(start_s: float, end_s: float, figures: Figures) -> bool:
    """Whether the load ran until about the end of a step."""
    return (figures.stopped_ms - figures.began_ms) / 1000 >= end_s - 0.05 * (end_s - start_s)


def count_complete_steps(figures: Figures, profile: Profile) -> int:
    """Count the steps that were not cut short."""
    return sum(_is_complete(start_s, end_s, figures) for start_s, end_s, _ in profile.intervals)


def has_died(history: History, figures: Figures) -> bool:
    """Whether a ramp ended in an outage, or with a step's time in which nothing was decided."""
    if figures.downtime_ongoing or not figures.undecided:
        return figures.downtime_ongoing
    from_ms = figures.stopped_ms - 1000 * STEP_S
    return not any(
        last and last.heard_ms >= from_ms and is_new_payment(intent) and is_served(last)
        for intent, last in history.calls()
    )


def _time_requests(history: History, began_ms: float) -> Iterator[_Timed]:
    """Yield the times of the customers' requests."""
    for intent, last in history.customer_calls():
        served = None
        if last and is_served(last):
            served = (last.heard_ms - began_ms) / 1000, last.heard_ms - last.intended_ms
        yield (intent.intended_ms - began_ms) / 1000, served


def without_sliver(
    steps: tuple[RampStep, ...], figures: Figures, profile: Profile
) -> tuple[RampStep, ...]:
    """Leave out a last step that a saturated ramp had hardly begun, whose rate is only chance."""
    if len(steps) < 2 or steps[-2].sustained:
        return steps
    start_s, end_s, _ = profile.intervals[len(steps) - 1]
    ran_s = (figures.stopped_ms - figures.began_ms) / 1000 - start_s
    return steps[:-1] if ran_s < _SLIVER_SHARE * (end_s - start_s) else steps


def _measure_growth_ms_per_s(latencies_ms: list[float], step_s: float) -> float:
    """Return how fast the median latency grows from the first half of a step to the second."""
    half = len(latencies_ms) // 2
    growth_ms = quantile(latencies_ms[half:], 0.5) - quantile(latencies_ms[: half + 1], 0.5)
    return growth_ms / (step_s / 2)


def sustained_rate(steps: Sequence[RampStep]) -> float:
    """Return the highest request rate that any ramp step sustained, or 0."""
    return max((each.rate for each in steps if each.sustained), default=0.0)


def find_deciding_step(steps: Sequence[RampStep]) -> int | None:
    """Return the index of the step after the highest sustained one; None if there is none."""
    rate = sustained_rate(steps)
    return next((index for index, each in enumerate(steps) if each.rate > rate), None)


def check_ramp(
    rate: float, figures: Figures, limits: LoadThresholds, rules: Rules, *, has_died: bool
) -> Iterator[MeasuredCheck]:
    """Check a ramp's highest sustained rate, the user's other thresholds, and how it ended.

    Errors beyond saturation fail no default threshold, but the cluster must recover from them.
    """
    is_measured = rate and figures.payments_approved
    yield compare(Metric.SUSTAINED_RATE, rate if is_measured else None, limits.min_rate or 0)
    whole_run = replace(limits, max_p99_ms=None, max_error_percent=None, max_refused_percent=None)
    if rules.is_unified:
        reading = phrase("stopped_serving" if has_died else "still_serving")
        yield compare(Metric.FINAL_OUTAGES, int(has_died), 0, detail=reading.en, reading=reading)
        max_unknown = limit_or_default(Metric.UNKNOWN, limits.max_unknown)
        whole_run = replace(whole_run, max_unknown=max_unknown)
    yield from list_threshold_checks(figures, whole_run, defaults=False)


def qualify_rate(
    check: MeasuredCheck, steps: Sequence[RampStep], bound: BilingualText | None
) -> MeasuredCheck:
    """Describe the sustained rate. `bound` says why it is only a lower bound, if it is.

    A ramp that sustained its peak has not tested a minimum above that.
    """
    reading = phrase("requests_per_s", check.value or 0)
    if bound:
        reading = phrase("rate_at_least" if check.value else "rate_not_measured", reading, bound)
    elif check.value and steps[-1].sustained:
        reading = phrase("not_saturated", reading)
        if check.status is Status.MISSED:
            check = replace(check, status=Status.UNKNOWN)
    minimum = f", minimum {check.limit:,g}" if check.limit else ""
    return replace(check, detail=reading.en + minimum, reading=reading)
