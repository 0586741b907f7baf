"""Estimates how far chance alone can move a run's latency percentiles."""

from __future__ import annotations

import math
from collections import Counter
from typing import Final

from loadtest.client.history import History
from loadtest.evidence.metrics import quantile_of_sorted, tally
from loadtest.verdicts.checks import Metric

STANDARD_ERRORS: Final = 3.0
PERCENTILES: Final = {Metric.P50: 0.50, Metric.P95: 0.95, Metric.P99: 0.99}

Ranges = dict[Metric, tuple[float, float]]
"""The lowest and highest plausible value of each percentile, in milliseconds."""


def estimate_ranges(history: History) -> Ranges:
    """Return a confidence interval for each percentile, by Woodruff's method.

    One hiccup slows many consecutive payments. The standard error of a percentile's rank therefore
    comes from the variation between seconds, unless that of independent payments is larger.
    """
    waits = (
        (e.due_ms // 1000, e.ended_ms - e.due_ms) for e in tally(history).payments if e.has_waited
    )
    payments = history.scratch.store(waits, tuple[float, float])
    if not payments:
        return {}
    latencies_ms = history.scratch.sort((ms for _, ms in payments), float)
    due = Counter(second for second, _ in payments)
    ranges: Ranges = {}
    for metric, share in PERCENTILES.items():
        value_ms = quantile_of_sorted(latencies_ms, share)
        slower = Counter(second for second, ms in payments if ms > value_ms)
        usual = slower.total() / len(payments)
        clustered = math.fsum(
            (slower[second] - usual * count) ** 2 for second, count in due.items()
        )
        variance = max(clustered, len(payments) * share * (1 - share))
        margin = STANDARD_ERRORS * math.sqrt(variance) / len(payments)
        low_ms = quantile_of_sorted(latencies_ms, max(0.0, share - margin))
        ranges[metric] = (
            round(low_ms, 3),
            round(quantile_of_sorted(latencies_ms, share + margin), 3),
        )
    return ranges
