"""How latency and the nodes' memory changed over a load test, in a fixed number of intervals."""

import math
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from heapq import nlargest
from typing import Final

from deploy.bilingual import same
from loadtest.client.history import History
from loadtest.reports.usage_panels import Line, Panel
from loadtest.reports.usage_plot import NAMED_PROCESSES, Series
from loadtest.reports.words import word
from loadtest.verdicts.metrics import Metric
from loadtest.verdicts.request_figures import measure_intervals

MAX_INTERVALS: Final = 60
_MIN_INTERVAL_MS: Final = 10_000.0  # a shorter one has too few payments for a p99


@dataclass(frozen=True, slots=True)
class Drift:
    """The percentiles of the payments due in each interval, and each process's highest memory.

    A point is at the middle of its interval. An interval without data has none.
    """

    interval_s: float
    p50_ms: Series
    p99_ms: Series
    memory_mib: dict[str, Series]

    def panels(self) -> Iterator[Panel]:
        """Yield the charts that have data. That of memory has the processes that grew most."""
        if self.p50_ms:
            p50 = Line(same("p50"), "process-1", self.p50_ms)
            p99 = Line(same("p99"), "process-2", self.p99_ms)
            value_format = "{:.1f} ms" if p99.peak < 100 else "{:,.0f} ms"
            yield Panel(word("drift_latency"), value_format, 10.0, (p50, p99))
        growth = {name: each[-1][1] - each[0][1] for name, each in self.memory_mib.items()}
        if lines := tuple(
            Line(same(name), f"process-{number}", self.memory_mib[name])
            for number, name in enumerate(nlargest(NAMED_PROCESSES, growth, growth.__getitem__), 1)
        ):
            yield Panel(word("drift_memory"), "{:,.0f} MiB", 100.0, lines)


def measure_drift(history: History, began_ms: float, stopped_ms: float) -> Drift | None:
    """Measure each interval of the load; None if it is too short to have two."""
    count = min(MAX_INTERVALS, math.floor((stopped_ms - began_ms) / _MIN_INTERVAL_MS))
    if count < 2:
        return None
    interval_ms = (stopped_ms - began_ms) / count

    def interval_of(at_ms: float) -> int:
        """Return the number of the interval that contains a time."""
        return int((at_ms - began_ms) // interval_ms)

    def to_series(values: dict[int, float]) -> Series:
        """Place each value of an interval of the load at its middle."""
        return tuple(
            (round((number + 0.5) * interval_ms / 1000, 1), round(values[number], 2))
            for number in range(count)
            if number in values
        )

    latencies = measure_intervals(history, began_ms, interval_ms, (Metric.P50, Metric.P99))

    def percentiles(metric: Metric) -> Series:
        """Return one percentile of the latencies of each interval."""
        return to_series({int(number): values[metric] for number, values in latencies.items()})

    peaks_mib: defaultdict[str, dict[int, float]] = defaultdict(dict)
    for sample in history.machine:
        number = interval_of(sample.at_ms)
        for name, mib in sample.memory_mib.items():
            peaks_mib[name][number] = max(mib, peaks_mib[name].get(number, 0.0))
    memory = {name: series for name, each in peaks_mib.items() if (series := to_series(each))}
    return Drift(
        round(interval_ms / 1000, 1), percentiles(Metric.P50), percentiles(Metric.P99), memory
    )
