"""The plot of a run's event loop lag and processor time, whose size is independent of the run.

A long run is divided into intervals, and each keeps its highest sample, so no peak is lost.
"""

import math
from collections import Counter
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import Final

from loadtest.client.history import History, MachineSample

MAX_POINTS: Final = 120
NAMED_PROCESSES: Final = 3
_HALF_SAMPLE_MS: Final = 500.0

Series = tuple[tuple[float, float], ...]
"""Seconds since the load began, each with a value."""


@dataclass(frozen=True, slots=True)
class UsagePlot:
    """The highest sample of each `interval_s`. A series that was not sampled is empty.

    `lag_ms` and `generator_cores` are those of the worst of the generator's `workers`.
    `cluster_cores` has the cluster's busiest processes, and `rest_cores` sums its others and the
    command itself. The machine has `cores`, and its `pressure` and `others_share` are from 0 to 1.
    """

    interval_s: int
    workers: int
    cores: int | None
    lag_ms: Series
    generator_cores: Series
    cluster_cores: dict[str, Series]
    rest_cores: Series
    pressure: Series
    others_share: Series


def plot_usage(history: History, began_ms: float, stopped_ms: float) -> UsagePlot | None:
    """Plot the samples of the generator and the machine during the load; None if there are none."""
    end_ms = stopped_ms + 2 * _HALF_SAMPLE_MS  # a sample covers the second before it
    generator = [each for each in history.generator if began_ms < each.at_ms < end_ms]
    during = (each for each in history.machine if began_ms < each.at_ms < end_ms)
    machine = history.scratch.store(during, MachineSample)
    if not (generator or machine):
        return None
    length_ms = max(stopped_ms - began_ms, 1000.0)
    interval_s = math.ceil(length_ms / 1000 / MAX_POINTS)

    def peaks(samples: Iterable[tuple[float, float | None]]) -> Series:
        """Keep the highest known value of each interval, at the middle of its sample."""
        highest: dict[int, tuple[float, float]] = {}
        for at_ms, value in samples:
            at_s = min(max(at_ms - _HALF_SAMPLE_MS - began_ms, 0.0), length_ms - 1) / 1000
            number = int(at_s // interval_s)
            if value is not None and (number not in highest or value > highest[number][1]):
                highest[number] = round(at_s, 1), round(value, 3)
        return tuple(sorted(highest.values()))

    totals: Counter[str] = Counter()
    for each in machine:
        totals.update(each.cluster_cores)
    named = [name for name, _ in totals.most_common(NAMED_PROCESSES)]
    return UsagePlot(
        interval_s=interval_s,
        workers=len({each.worker for each in generator}),
        cores=machine[0].cores if machine else None,
        lag_ms=peaks((each.at_ms, each.lag_ms) for each in generator),
        generator_cores=peaks((each.at_ms, each.cpu_cores) for each in generator),
        cluster_cores={
            name: peaks((each.at_ms, each.cluster_cores.get(name, 0.0)) for each in machine)
            for name in named
        },
        rest_cores=peaks((each.at_ms, _sum_other_cores(each, named)) for each in machine),
        pressure=peaks((each.at_ms, each.pressure) for each in machine),
        others_share=peaks((each.at_ms, each.others_share) for each in machine),
    )


def _sum_other_cores(sample: MachineSample, named: Collection[str]) -> float:
    others = (cores for name, cores in sample.cluster_cores.items() if name not in named)
    return sample.runner_cores + sum(others)
