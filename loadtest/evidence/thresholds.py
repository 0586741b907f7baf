"""Compares a measurement with its threshold, for drills, load tests and plain Locust runs.

Thresholds are inclusive. A value of None, which means that it was not measured, meets none.
"""

from loadtest.evidence.metrics import Figures


def is_at_most(value: float | None, maximum: float) -> bool:
    """Whether a measured value meets an upper threshold."""
    return value is not None and value <= maximum


def is_at_least(value: float | None, minimum: float) -> bool:
    """Whether a measured value meets a lower threshold."""
    return value is not None and value >= minimum


def bounded_downtime_ms(figures: Figures) -> float | None:
    """The longest downtime, or None if payments did not resume, so that it has no upper bound."""
    return None if figures.downtime_ongoing else figures.longest_gap_ms
