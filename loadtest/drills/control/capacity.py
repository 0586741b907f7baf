"""Finds a cluster's capacity during a drill, from the generator's progress reports."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from loadtest.client.history import MachineSample
from loadtest.evidence.delay import Delay, name_source
from loadtest.evidence.metrics import SLOW_MS
from loadtest.evidence.usage import Limit
from loadtest.load.plan import Progress
from loadtest.verdicts.capacity import STEP_S, RatePeriod

_RATE_FACTOR: Final = 1.1
_LEAST_SHARE: Final = 0.01


class CapacitySearch:
    """Judges each period of `STEP_S` seconds of a rising load, as a ramp judges its steps.

    `limited_by` is what spoilt the period after the `highest` sustained one, if not the cluster.
    """

    def __init__(self, terminals: int) -> None:
        self._terminals = terminals
        self._seconds: deque[tuple[float, Progress]] = deque(maxlen=STEP_S)
        self._failed_periods = 0
        self.highest = 0.0
        self.limited_by: Limit | None = None

    def list_rates(self, rate: float) -> Iterator[float]:
        """Yield the rate to offer in each second, until more periods fail than one hiccup spoils.

        The rate rises only after a sustained period.
        """
        while self._failed_periods <= STEP_S:
            yield rate
            if len(self._seconds) == STEP_S and not self._failed_periods:
                rate *= _RATE_FACTOR

    def record(self, rate: float, second: Progress, machine: MachineSample | None) -> None:
        """Take the result of offering `rate` for one second."""
        self._seconds.append((rate, second))
        if len(self._seconds) < STEP_S:
            return
        period = self._measure_period()
        is_sustained = period.is_sustained(SLOW_MS)
        if is_sustained and second.waiting < self._terminals / 2:
            self.highest = max(self.highest, min(period.served, period.offered) / STEP_S)
            self._failed_periods = 0
            return
        if not self._failed_periods:  # later periods show the backlog of the first
            limit = Limit.TERMINALS if is_sustained else _find_limit(period, second, machine)
            self.limited_by = limit
        if not second.rate:  # delay slows a cluster down, but does not stop it
            self.limited_by = None
        self._failed_periods += 1

    def _measure_period(self) -> RatePeriod:
        """Sum up the latest seconds."""
        seconds = [second for _, second in self._seconds]
        served = sum(each.rate for each in seconds)
        errors = sum(each.refused + each.undecided for each in seconds)
        return RatePeriod(
            offered=sum(rate for rate, _ in self._seconds),
            served=served,
            error_percent=100 * errors / max(1.0, served + errors),
            p99_ms=max(each.p99_ms for each in seconds),
            median_growth_ms_per_s=(seconds[-1].p50_ms - seconds[0].p50_ms) / (STEP_S - 1),
        )


def _find_limit(period: RatePeriod, last: Progress, machine: MachineSample | None) -> Limit | None:
    """Return the source of the last second's delay, if the period is sustained without it."""
    samples = [machine] if machine else []
    waited_ms = sum(wait.total_ms for each in samples for wait in each.waits or ())
    delay = Delay(waited_ms, 1000 * last.generator_share)
    share = max(_LEAST_SHARE, 1 - sum(delay) / 1000)
    undelayed = replace(
        period,
        served=period.served / share,
        p99_ms=period.p99_ms * share,
        median_growth_ms_per_s=period.median_growth_ms_per_s - sum(delay),
    )
    return name_source(delay, samples) if undelayed.is_sustained(SLOW_MS) else None
