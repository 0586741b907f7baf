"""The one meaning of "sustained", for ramps, `kessai capacity` and the review."""

import math
from typing import Final

STEP_S: Final = 3
"""A rate must be served for this long."""

MIN_RATE_SHARE: Final = 0.9

MAX_MEDIAN_GROWTH_MS_PER_S: Final = 30.0  # the rate is then 3% above capacity


def count_required(offered: float) -> float:
    """Return the count that the served requests must exceed, if so many are offered on average."""
    # Arrivals are a Poisson process, so allow three standard deviations.
    return max(0.0, MIN_RATE_SHARE * offered - 3 * math.sqrt(offered))
