"""Measures a ramp's steps as evidence formats up to 10 did, so that they can be verified.

Only the p99 latency and one percentage of errors decided a step. Other limits covered the run.
"""

from __future__ import annotations

import bisect
from collections.abc import Iterator
from operator import itemgetter

from loadtest.client.history import History
from loadtest.evidence.metrics import MAX_REFUSED_PERCENT, Figures, quantile
from loadtest.evidence.outcomes import is_served
from loadtest.gate import ramp
from loadtest.load.schedule import Profile
from loadtest.load.verdict import LoadThresholds
from loadtest.verdicts.capacity import MAX_MEDIAN_GROWTH_MS_PER_S, count_required
from loadtest.verdicts.formats import Rules
from loadtest.verdicts.metrics import PERCENTILES, Metric
from loadtest.verdicts.periods import measure_growth_ms_per_s

_Timed = tuple[float, tuple[float, float] | None]
"""The second at which a request was due; if it was served, that second and its latency in ms."""


def step_limits(limits: LoadThresholds) -> dict[Metric, float]:
    """Return the p99 latency and the percentage of errors up to which a step was sustained."""
    percents = (limits.max_error_percent, limits.max_refused_percent)
    max_percent = min((each for each in percents if each is not None), default=MAX_REFUSED_PERCENT)
    return {Metric.P99: ramp.step_limits(limits)[Metric.P99], Metric.ERROR_PERCENT: max_percent}


def measure_steps(
    history: History,
    figures: Figures,
    profile: Profile,
    limits: LoadThresholds,
    rules: Rules,
    *,
    only_sent: bool = False,
) -> Iterator[ramp.RampStep]:
    """Yield the measurements of each rate step that a ramp load test began.

    A step that was cut short is not sustained. `only_sent` ignores requests that were never sent.
    """
    requests = history.scratch.sort(
        _time_requests(history, figures.began_ms), _Timed, itemgetter(0)
    )
    heard_s = history.scratch.sort((served[0] for _, served in requests if served), float)
    ran_s = (figures.stopped_ms - figures.began_ms) / 1000
    complete_steps = ramp.count_complete_steps(figures, profile)
    maximum = step_limits(limits)
    for index, (start_s, end_s, share) in enumerate(profile.intervals):
        if start_s >= ran_s:
            return
        due = range(*(bisect.bisect_left(requests, s, key=itemgetter(0)) for s in (start_s, end_s)))
        latencies_ms = [served[1] for number in due if (served := requests[number][1])]
        offered = len(due) if only_sent else profile.rate * share * (end_s - start_s)
        error_percent = 100 * (len(due) - len(latencies_ms)) / max(1, len(due))
        latency = {metric: quantile(latencies_ms, part) for metric, part in PERCENTILES.items()}
        is_sustained = (
            index < complete_steps
            and len(latencies_ms) > count_required(offered)
            and error_percent <= maximum[Metric.ERROR_PERCENT]
            and latency[Metric.P99] <= maximum[Metric.P99]
            and measure_growth_ms_per_s(latencies_ms, end_s - start_s) <= MAX_MEDIAN_GROWTH_MS_PER_S
        )
        until_s = min(end_s, ran_s)
        responses = bisect.bisect_left(heard_s, until_s) - bisect.bisect_left(heard_s, start_s)
        sealed_latency = {metric: ms for metric, ms in latency.items() if rules.has(metric)}
        yield ramp.RampStep(
            rate=round(profile.rate * share, 3),
            served_per_s=responses / (until_s - start_s),
            p99_ms=latency[Metric.P99],
            error_percent=error_percent,
            sustained=is_sustained,
            latency=sealed_latency if latencies_ms and rules.has_request_figures else {},
        )


def _time_requests(history: History, began_ms: float) -> Iterator[_Timed]:
    """Yield the times of the customers' requests."""
    for intent, last in history.customer_calls():
        served = None
        if last and is_served(last):
            served = (last.heard_ms - began_ms) / 1000, last.heard_ms - last.intended_ms
        yield (intent.intended_ms - began_ms) / 1000, served
