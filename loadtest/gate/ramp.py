"""A ramp raises the rate in steps until the cluster or something else saturates."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from deploy.bilingual import BilingualText
from loadtest.client.history import History
from loadtest.evidence.metrics import Figures
from loadtest.evidence.outcomes import is_served
from loadtest.evidence.payments import is_new_payment
from loadtest.load.plan import Progress
from loadtest.load.schedule import Profile
from loadtest.load.verdict import LoadThresholds, list_given_limits, list_threshold_checks
from loadtest.verdicts.capacity import STEP_S
from loadtest.verdicts.checks import MeasuredCheck, Status, compare, limit_or_default
from loadtest.verdicts.formats import Rules
from loadtest.verdicts.metrics import Metric
from loadtest.verdicts.periods import (
    MIN_ELAPSED_PERCENT,
    PERIOD_METRICS,
    JudgedPeriod,
    LoadPeriod,
    check_types_across,
    complete_limits,
    judge_periods,
)
from loadtest.verdicts.words import phrase

RAMP: Final = Profile("ramp", "rises in steps until saturation", 3000, 120, 600)
START_RATE: Final = 100.0
_MAX_STEPS: Final = 100
_SLIVER_SHARE: Final = 0.2
_DEFAULT_P99_MS: Final = 500.0
_WARM_UP_S: Final = 3.0
_STEP_METRICS_BEFORE_FORMAT_11: Final = {Metric.P99, Metric.ERROR_PERCENT, Metric.REFUSED_PERCENT}


@dataclass(frozen=True, slots=True)
class RampStep:
    """The result of the requests that were due while `rate` was offered.

    `served_per_s` counts the responses that arrived meanwhile, whenever they were due.
    `latency` has every percentile. It is empty before evidence format 10, or if none was served.
    `missed` has the conditions that kept it from being sustained. It is empty before format 11.
    """

    rate: float
    served_per_s: float
    p99_ms: float
    error_percent: float
    sustained: bool
    latency: dict[Metric, float] = field(default_factory=dict)
    missed: tuple[MeasuredCheck, ...] = ()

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


def step_limits(limits: LoadThresholds) -> dict[Metric, float]:
    """Return the limits on all requests up to which a step is sustained, with the defaults."""
    return complete_limits(list_given_limits(limits), _DEFAULT_P99_MS)


class SaturationDetector:
    """Decides from the live progress when a ramp can stop.

    It watches only the p99 latency and the errors, which every step has a limit for. Missing
    another limit, such as that of a rare type, does not show that later steps will miss it too.
    """

    def __init__(self, limits: LoadThresholds) -> None:
        maximum = step_limits(limits)
        self._max_ms = maximum[Metric.P99]
        self._max_percent = maximum[Metric.ERROR_PERCENT]
        self._bad_seconds = 0

    def is_saturated(self, second: Progress) -> bool:
        """Record a second of load, and return whether several in a row missed the limits."""
        errors = second.refused + second.undecided
        percent = 100 * errors / max(1, second.rate + errors)
        stalled = second.waiting > 0 and not second.rate
        bad = stalled or second.p99_ms > self._max_ms or percent > self._max_percent
        self._bad_seconds = self._bad_seconds + 1 if bad and second.at_s > _WARM_UP_S else 0
        return self._bad_seconds > STEP_S


def judge_steps(
    history: History,
    figures: Figures,
    profile: Profile,
    limits: LoadThresholds,
    *,
    only_sent: bool = False,
) -> tuple[tuple[RampStep, ...], tuple[MeasuredCheck, ...]]:
    """Return each step that a ramp began, and the run's checks of the limits that decide steps.

    `only_sent` ignores requests that were never sent.
    """
    rates, periods = [], []
    for start_s, end_s, share in profile.intervals:
        from_ms, to_ms = figures.began_ms + 1000 * start_s, figures.began_ms + 1000 * end_s
        if from_ms < figures.stopped_ms:
            rates.append(profile.rate * share)
            periods.append(LoadPeriod(from_ms, to_ms, None if only_sent else rates[-1]))
    judged = list(judge_periods(history, figures, periods, step_limits(limits), limits.by_type))
    steps = tuple(
        RampStep(
            rate=round(rate, 3),
            served_per_s=period.served_per_s,
            p99_ms=period.latency.get(Metric.P99, 0.0),
            error_percent=period.error_percent,
            sustained=period.is_sustained,
            latency=period.latency,
            missed=period.missed,
        )
        for rate, period in zip(rates, judged, strict=True)
    )
    return steps, (
        *_check_given_limits(judged, limits),
        *check_types_across(judged, limits.by_type),
    )


def _check_given_limits(
    judged: Sequence[JudgedPeriod], limits: LoadThresholds
) -> Iterator[MeasuredCheck]:
    """Yield the user's limits at the highest sustained step, or else at the first step.

    Scripts and JUnit reports find them among the run's checks, where they have always been.
    """
    given = list_given_limits(limits).keys() - _STEP_METRICS_BEFORE_FORMAT_11
    sustained = [period for period in judged if period.is_sustained]
    for period in sustained[-1:] or judged[:1]:
        yield from (check for check in period.checks if check.metric in given and not check.subject)


def _is_complete(start_s: float, end_s: float, figures: Figures) -> bool:
    """Whether the load ran until about the end of a step."""
    slack_s = (100 - MIN_ELAPSED_PERCENT) / 100 * (end_s - start_s)
    return (figures.stopped_ms - figures.began_ms) / 1000 >= end_s - slack_s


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


def without_sliver(
    steps: tuple[RampStep, ...], figures: Figures, profile: Profile
) -> tuple[RampStep, ...]:
    """Leave out a last step that a saturated ramp had hardly begun, whose rate is only chance."""
    if len(steps) < 2 or steps[-2].sustained:
        return steps
    start_s, end_s, _ = profile.intervals[len(steps) - 1]
    ran_s = (figures.stopped_ms - figures.began_ms) / 1000 - start_s
    return steps[:-1] if ran_s < _SLIVER_SHARE * (end_s - start_s) else steps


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
    """Check a ramp's highest sustained rate, the thresholds on the whole run, and how it ended.

    Errors beyond saturation fail no default threshold, but the cluster must recover from them.
    """
    is_measured = rate and figures.payments_approved
    yield compare(Metric.SUSTAINED_RATE, rate if is_measured else None, limits.min_rate or 0)
    if rules.is_unified:
        reading = phrase("stopped_serving" if has_died else "still_serving")
        yield compare(Metric.FINAL_OUTAGES, int(has_died), 0, detail=reading.en, reading=reading)
        max_unknown = limit_or_default(Metric.UNKNOWN, limits.max_unknown)
        limits = replace(limits, max_unknown=max_unknown)
    of_steps = PERIOD_METRICS if rules.judges_each_step else _STEP_METRICS_BEFORE_FORMAT_11
    for check in list_threshold_checks(figures, limits, defaults=False):
        if check.metric not in of_steps:
            yield check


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
