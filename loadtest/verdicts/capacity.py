"""The one meaning of "sustained", for ramps, `kessai capacity` and the review."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final

from loadtest.evidence.payments import MAX_REFUSED_PERCENT

STEP_S: Final = 3
"""A rate must be served for this long."""

MIN_RATE_SHARE: Final = 0.9

MAX_MEDIAN_GROWTH_MS_PER_S: Final = 30.0  # the rate is then 3% above capacity


def count_required(offered: float) -> float:
    """Return the count that the served requests must exceed, if so many are offered on average."""
    # Arrivals are a Poisson process, so allow three standard deviations.
    return max(0.0, MIN_RATE_SHARE * offered - 3 * math.sqrt(offered))


@dataclass(frozen=True, slots=True, kw_only=True)
class RatePeriod:
    """What became of the requests that were `offered`, on average, in a few seconds."""

    offered: float
    served: float
    error_percent: float
    p99_ms: float
    median_growth_ms_per_s: float

    def is_sustained(self, max_ms: float, max_error_percent: float = MAX_REFUSED_PERCENT) -> bool:
        """Whether the requests were served within the limits, and no backlog was building up."""
        return (
            self.served > count_required(self.offered)
            and self.error_percent <= max_error_percent
            and self.p99_ms <= max_ms
            and self.median_growth_ms_per_s <= MAX_MEDIAN_GROWTH_MS_PER_S
        )
