"""The metric definitions of evidence format 1, so that its sealed figures can be verified.

Format 1 took downtime as the longest gap between stored responses, idle time included, and latency
from all requests, refusals included.
"""

from __future__ import annotations

from dataclasses import replace

from loadtest.client.history import History
from loadtest.evidence import metrics
from loadtest.evidence.metrics import Figures, acknowledgements, longest_gap, quantile


def measure(history: History, steady_ms: float | None, disturbed: tuple[float, float]) -> Figures:
    """Compute a run's metrics by the definitions of evidence format 1."""
    figures = metrics.measure(history, steady_ms, disturbed)
    from_ms = figures.began_ms if steady_ms is None else steady_ms
    first_ms, last_ms = disturbed
    final = history.final()
    waits = [
        (intent.intended_ms, final[intent.ask].heard_ms - intent.intended_ms)
        for intent in history.customers()
        if intent.ask in final and intent.intended_ms >= max(from_ms, figures.began_ms)
    ]
    latencies = [wait for _, wait in waits]
    gap_ms, gap_at_ms = longest_gap(acknowledgements(history), from_ms, figures.stopped_ms)
    return replace(
        figures,
        longest_gap_ms=gap_ms,
        longest_gap_at_ms=gap_at_ms,
        longest_wait_ms=max((wait for at, wait in waits if first_ms <= at <= last_ms), default=0.0),
        p50_ms=quantile(latencies, 0.50),
        p95_ms=quantile(latencies, 0.95),
        p99_ms=quantile(latencies, 0.99),
        payments=0,
        payments_approved=0,
        payments_per_s=0.0,
        restricted=0,
        downtime_ongoing=False,
    )


def resumed(history: History, healed_ms: float | None) -> float | None:
    """Return the time from the first repair to recovery, as evidence format 1 defined it."""
    if healed_ms is None:
        return None
    return next((at - healed_ms for at in acknowledgements(history) if at >= healed_ms), None)
