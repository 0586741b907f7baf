"""Judges the steps of a ramp, and finds the highest rate that it sustained."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from deploy.bilingual import BilingualText
from loadtest.client.history import History
from loadtest.drills.definition.thresholds import Thresholds
from loadtest.evidence.metrics import Figures
from loadtest.evidence.outcomes import is_served
from loadtest.evidence.payments import is_new_payment
from loadtest.load.schedule import Profile
from loadtest.verdicts.capacity import STEP_S
from loadtest.verdicts.checks import MeasuredCheck, Status
from loadtest.verdicts.metrics import Metric
from loadtest.verdicts.periods import (
    MIN_ELAPSED_PERCENT,
    JudgedPeriod,
    LoadPeriod,
    check_types_across,
    complete_limits,
    judge_periods,
)
from loadtest.verdicts.words import phrase

_SLIVER_SHARE: Final = 0.2
_DEFAULT_P99_MS: Final = 500.0
_ONLY_OF_STEPS: Final = {Metric.P99, Metric.ERROR_PERCENT, Metric.REFUSED_PERCENT}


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


def step_limits(limits: Thresholds) -> dict[Metric, float]:
    """Return the limits on all requests up to which a step is sustained, with the defaults."""
    return complete_limits(limits.given_limits, _DEFAULT_P99_MS)


def judge_steps(
    history: History,
    figures: Figures,
    profile: Profile,
    limits: Thresholds,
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
    judged: Sequence[JudgedPeriod], limits: Thresholds
) -> Iterator[MeasuredCheck]:
    """Yield the user's limits at the highest sustained step, or else at the first step.

    Scripts and JUnit reports find them among the run's checks, where they have always been.
    """
    given = limits.given_limits.keys() - _ONLY_OF_STEPS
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
