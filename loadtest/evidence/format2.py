"""The metric definitions of evidence format 2, so that its sealed figures can be verified.

Format 2 cut downtime off when arrivals stopped, and left unknown outcomes out of the longest wait.
"""

from __future__ import annotations

import math
from dataclasses import replace

from loadtest.client.history import History, Result
from loadtest.evidence import metrics
from loadtest.evidence.metrics import Figures, longest_downtime, payments_of


def measure(
    history: History,
    steady_ms: float | None = None,
    disturbed: tuple[float, float] = (-math.inf, math.inf),
) -> Figures:
    """Compute a run's metrics by the definitions of evidence format 2."""
    figures = metrics.measure(history, steady_ms, disturbed)
    from_ms = figures.began_ms if steady_ms is None else steady_ms
    first_ms, last_ms = disturbed
    payments = payments_of(history)
    gap_ms, gap_at_ms = longest_downtime(payments, from_ms, figures.stopped_ms)
    waits = [
        each.latency_ms
        for each in payments
        if max(from_ms, first_ms) <= each.due_ms <= last_ms
        and (each.completed or each.result is Result.REVERSED)
    ]
    return replace(
        figures,
        longest_gap_ms=gap_ms,
        longest_gap_at_ms=gap_at_ms,
        longest_wait_ms=max(waits, default=0.0) if figures.payments else 0.0,
        downtime_ongoing=False,
    )
