"""The checks on what terminals saw, for drills and load tests alike."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final

from loadtest.evidence.customers import Impact
from loadtest.evidence.metrics import Figures
from loadtest.evidence.thresholds import bounded_downtime_ms
from loadtest.verdicts.checks import MeasuredCheck, Metric, compare
from loadtest.verdicts.customer_text import describe_outage

_STORED_REFUSALS: Final = ("same key: refused", "after the load, same key: refused")
"""The keys under which figures before evidence format 7 count a timeout that was then refused."""


def error_percent(figures: Figures) -> float:
    """Return the percentage of requests that were refused, timed out or never sent.

    A timeout counts however it was resolved later.
    """
    both = figures.failed_and_refused
    if both is None:
        both = sum(figures.unknown_resolved.get(label, 0) for label in _STORED_REFUSALS)
    errors = figures.refused + figures.failed - both + figures.unsent
    return 100.0 * errors / max(1, figures.slots)


def declined_percent(figures: Figures) -> float:
    """Declined payments as a percentage of the completed ones."""
    return 100.0 * (figures.payments - figures.payments_approved) / max(1, figures.payments)


def check_requests(
    figures: Figures,
    limits: Mapping[Metric, float | None],
    *,
    without_data: Collection[Metric] = (),
    expected_refusals: int = 0,
    expected_undecided: int = 0,
) -> list[MeasuredCheck]:
    """Check each metric that has a limit, in the order of `limits`.

    A metric `without_data` misses its limit. What a drill provokes on purpose is `expected`.
    """
    requests = max(1, figures.slots)
    values = {
        Metric.DOWNTIME: bounded_downtime_ms(figures),
        Metric.P50: figures.p50_ms,
        Metric.P95: figures.p95_ms,
        Metric.P99: figures.p99_ms,
        Metric.MAX_LATENCY: figures.longest_wait_ms,
        Metric.APPROVED: figures.payments_approved,
        Metric.TIMEOUTS: figures.failed,
        Metric.UNKNOWN: figures.unknown_at_end,
        Metric.UNSENT: figures.unsent,
        Metric.UNSERVED: figures.unserved,
        Metric.REFUSED: figures.refused,
        Metric.REFUSED_PERCENT: 100.0 * (figures.refused - expected_refusals) / requests,
        Metric.UNDECIDED_PERCENT: 100.0 * (figures.undecided - expected_undecided) / requests,
        Metric.DECLINED_PERCENT: declined_percent(figures),
        Metric.ERROR_PERCENT: error_percent(figures),
    }
    return [
        compare(metric, None if metric in without_data else values[metric], limit)
        for metric, limit in limits.items()
        if limit is not None
    ]


def check_outage(impact: Impact | None, limit_ms: float | None) -> list[MeasuredCheck]:
    """Check the longest outage that any customer met against the downtime limit, if both exist."""
    if impact is None or limit_ms is None:
        return []
    detail = describe_outage(impact) if impact.outage_ongoing else ""
    return [compare(Metric.OUTAGE, impact.bounded_outage_ms, limit_ms, detail=detail)]
