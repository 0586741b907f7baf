"""A ramp raises the rate in steps until the cluster or something else saturates."""

from __future__ import annotations

import bisect
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Final

from loadtest.client.history import SETTLED, History, Result
from loadtest.evidence.attribution import attribute
from loadtest.evidence.books import AcquirerBooks
from loadtest.evidence.interference import Interference, find_limit
from loadtest.evidence.metrics import MAX_REFUSED_PERCENT, Figures, quantile
from loadtest.evidence.ruling import Ruling
from loadtest.evidence.usage import REMEDIES, Limit
from loadtest.load.plan import Progress
from loadtest.load.schedule import Profile
from loadtest.load.verdict import (
    MIN_RATE_SHARE,
    Check,
    LoadThresholds,
    check_thresholds,
    is_undecided,
)

RAMP: Final = Profile("ramp", "rises in steps until saturation", 3000, 120, 600)
START_RATE: Final = 100.0
SUSTAINED_RATE: Final = "highest sustained rate"
_STEP_S: Final = 3
_MAX_STEPS: Final = 100
_SLIVER_SHARE: Final = 0.2
_DEFAULT_P99_MS: Final = 500.0
_WARM_UP_S: Final = 3.0
_MAX_LATENCY_GROWTH_MS_PER_S: Final = 30.0  # the rate is then 3% above capacity


@dataclass(frozen=True, slots=True)
class RampStep:
    """The result of the requests that were due while `rate` was offered.

    `served_per_s` counts the responses that arrived meanwhile, whenever they were due.
    """

    rate: float
    served_per_s: float
    p99_ms: float
    error_percent: float
    sustained: bool


def rising_from(start: float, profile: Profile) -> Profile:
    """Return a load profile that rises in equal steps from the rate `start` to its peak."""
    count = min(_MAX_STEPS, max(2, int(profile.duration_s / _STEP_S)))
    first = start / profile.rate
    return replace(
        profile, shape=tuple(first + (1 - first) * n / (count - 1) for n in range(count))
    )


def _within_limits(p99_ms: float, error_percent: float, limits: LoadThresholds) -> bool:
    """Whether p99 latency and the error rate meet the thresholds or their defaults."""
    percents = (limits.max_error_percent, limits.max_refused_percent)
    max_percent = min((each for each in percents if each is not None), default=MAX_REFUSED_PERCENT)
    max_ms = _DEFAULT_P99_MS if limits.max_p99_ms is None else limits.max_p99_ms
    return p99_ms <= max_ms and error_percent <= max_percent


class SaturationDetector:
    """Decides from the live progress when a ramp can stop."""

    def __init__(self, limits: LoadThresholds) -> None:
        self._limits = limits
        self._bad_seconds = 0

    def is_saturated(self, second: Progress) -> bool:
        """Record a second of load, and return whether several in a row missed the limits."""
        percent = 100 * second.refused / max(1, second.rate + second.refused)
        stalled = second.waiting > 0 and not second.rate
        bad = stalled or not _within_limits(second.p99_ms, percent, self._limits)
        self._bad_seconds = self._bad_seconds + 1 if bad and second.at_s > _WARM_UP_S else 0
        return self._bad_seconds > _STEP_S


def measure_steps(
    history: History, figures: Figures, profile: Profile, limits: LoadThresholds
) -> Iterator[RampStep]:
    """Yield the measurements of each rate step that a ramp load test began.

    A step that was cut short is not sustained.
    """
    final = {
        call_id: last
        for call_id, last in history.final().items()
        if last.result in (*SETTLED, Result.READ) and not is_undecided(last)
    }
    intents = sorted(history.customers(), key=lambda each: each.intended_ms)
    due_s = [(each.intended_ms - figures.began_ms) / 1000 for each in intents]
    heard_s = sorted(
        (final[e.ask].heard_ms - figures.began_ms) / 1000 for e in intents if e.ask in final
    )
    ran_s = (figures.stopped_ms - figures.began_ms) / 1000
    for start_s, end_s, share in profile.intervals:
        if start_s >= ran_s:
            return
        due = intents[bisect.bisect_left(due_s, start_s) : bisect.bisect_left(due_s, end_s)]
        latencies_ms = [
            last.heard_ms - last.intended_ms for each in due if (last := final.get(each.ask))
        ]
        served, p99_ms = len(latencies_ms), quantile(latencies_ms, 0.99)
        percent = 100 * (len(due) - served) / max(1, len(due))
        # Requests that were never sent are not in the history. Allow for Poisson variation.
        expected = profile.rate * share * (end_s - start_s)
        enough = served > max(0, MIN_RATE_SHARE * expected - 3 * math.sqrt(expected))
        complete = ran_s >= end_s - 0.05 * (end_s - start_s)
        kept_up = enough and not _falls_behind(latencies_ms, end_s - start_s)
        until_s = min(end_s, ran_s)
        responses = bisect.bisect_left(heard_s, until_s) - bisect.bisect_left(heard_s, start_s)
        yield RampStep(
            rate=round(profile.rate * share, 3),
            served_per_s=responses / (until_s - start_s),
            p99_ms=p99_ms,
            error_percent=percent,
            sustained=kept_up and complete and _within_limits(p99_ms, percent, limits),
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


def _falls_behind(latencies_ms: list[float], step_s: float) -> bool:
    """Whether latency grows during one rate step of a ramp load test.

    A short step can end before latency reaches its limit.
    """
    half = len(latencies_ms) // 2
    growth_ms = quantile(latencies_ms[half:], 0.5) - quantile(latencies_ms[: half + 1], 0.5)
    return growth_ms > _MAX_LATENCY_GROWTH_MS_PER_S * step_s / 2


def sustained_rate(steps: Sequence[RampStep]) -> float:
    """Return the highest request rate that any ramp step sustained, or 0."""
    return max((each.rate for each in steps if each.sustained), default=0.0)


def find_ramp_limit(
    history: History,
    figures: Figures,
    profile: Profile,
    limits: LoadThresholds,
    acquirers: Sequence[AcquirerBooks] = (),
) -> Limit | None:
    """Return what ended a ramp; None if it was the cluster, or if the ramp reached its peak.

    The step after the highest sustained one decides. The cluster is its limit if it refused too
    many requests. Otherwise it is only if nothing else held the step back, and the step also fails
    without the delays that were not the cluster's.
    """
    steps = list(measure_steps(history, figures, profile, limits))
    rate = sustained_rate(steps)
    number = next((n for n, each in enumerate(steps) if each.rate > rate), None)
    if number is None or not figures.payments_approved:
        return None
    start_ms, end_ms = (figures.began_ms + 1000 * at_s for at_s in profile.intervals[number][:2])
    due = [e for e in attribute(history, acquirers) if start_ms <= e.record.intended_ms < end_ms]
    refused = sum(each.record.result is Result.REFUSED for each in due)
    if not _within_limits(0.0, 100 * refused / max(1, len(due)), limits):
        return None
    if limit := find_limit(due, terminals=True):
        return limit
    interference = Interference.find(history, acquirers)
    # Only the latencies change: each request stays in the step in which it was due.
    undisturbed = replace(interference.history, intents=history.intents)
    steps = list(measure_steps(undisturbed, figures, profile, limits))
    return interference.source if steps[number].sustained else None


def check_ramp(
    steps: Sequence[RampStep],
    figures: Figures,
    limits: LoadThresholds,
    limited_by: Limit | None = None,
) -> Iterator[Check]:
    """Yield checks of a ramp test: its highest sustained rate, then the user's other thresholds.

    Errors beyond saturation fail no default threshold. `limited_by` makes the rate a lower bound.
    """
    rate = sustained_rate(steps) if figures.payments_approved else 0.0
    saturated = not (rate and steps[-1].sustained)
    text = f"{rate:,.0f} requests/s"
    if limited_by:
        text = f"{f'at least {text}' if rate else 'not measured'} ({REMEDIES[limited_by][0]})"
    elif not saturated:
        text += " (not saturated; raise --peak)"
    text = f"{SUSTAINED_RATE}: {text}"
    text += f", minimum {limits.min_rate:,g}" if limits.min_rate else ""
    missed = Ruling.FAIL if saturated and not limited_by else Ruling.INCONCLUSIVE
    yield Check(Ruling.PASS if rate and rate >= (limits.min_rate or 0) else missed, text)
    whole_run = replace(limits, max_p99_ms=None, max_error_percent=None, max_refused_percent=None)
    yield from check_thresholds(figures, whole_run, defaults=False)
