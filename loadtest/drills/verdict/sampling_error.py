"""Estimates how far chance alone can move a run's latency percentiles."""

import math
from collections import Counter
from operator import itemgetter
from typing import Final

from loadtest.client.history import History
from loadtest.evidence.metrics import quantile_rank, tally
from loadtest.verdicts.metrics import PERCENTILES, Metric

STANDARD_ERRORS: Final = 3.0
COMPARED_PERCENTILES: Final = {
    metric: share for metric, share in PERCENTILES.items() if metric.definition.baseline_name
}

Ranges = dict[Metric, tuple[float, float]]
"""The lowest and highest plausible value of each percentile, in milliseconds."""


def estimate_ranges(history: History) -> Ranges:
    """Return a confidence interval for each percentile, by Woodruff's method.

    One hiccup slows many consecutive payments. The standard error of a percentile's rank therefore
    comes from the variation between seconds, unless that of independent payments is larger.
    """
    waited = (each for each in tally(history).payments if each.has_waited)
    rows = ((each.ended_ms - each.due_ms, each.due_ms // 1000) for each in waited)
    payments = history.scratch.sort(rows, tuple[float, float], itemgetter(0))
    if not (total := len(payments)):
        return {}
    due = Counter(map(itemgetter(1), payments))
    ranges: Ranges = {}
    for metric, share in COMPARED_PERCENTILES.items():
        value_ms, _ = payments[quantile_rank(total, share)]
        slower = Counter(second for ms, second in payments if ms > value_ms)
        usual = slower.total() / total
        clustered = math.fsum((slower[second] - usual * due[second]) ** 2 for second in due)
        variance = max(clustered, total * share * (1 - share))
        margin = STANDARD_ERRORS * math.sqrt(variance) / total
        low_ms, _ = payments[quantile_rank(total, max(0.0, share - margin))]
        high_ms, _ = payments[quantile_rank(total, share + margin)]
        ranges[metric] = round(low_ms, 3), round(high_ms, 3)
    return ranges
