"""The checks on what terminals saw, for drills and load tests alike."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace

from loadtest.evidence.customers import Impact
from loadtest.evidence.metrics import Figures
from loadtest.verdicts.checks import MeasuredCheck, compare, limit_or_default
from loadtest.verdicts.customer_text import describe_outage
from loadtest.verdicts.metrics import Metric


def list_default_limits(given: Collection[Metric]) -> dict[Metric, float]:
    """Return the default limits on errors that still apply beside the user's `given` ones."""
    if Metric.ERROR_PERCENT in given:
        return {}
    metrics = [Metric.UNKNOWN, Metric.UNSENT]
    if Metric.REFUSED not in given:
        metrics.append(Metric.REFUSED_PERCENT)
    return {metric: limit_or_default(metric) for metric in metrics if metric not in given}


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
    unexpected = replace(
        figures,
        refused=figures.refused - expected_refusals,
        undecided=figures.undecided - expected_undecided,
    )
    return [
        compare(metric, None if metric in without_data else metric.read(unexpected), limit)
        for metric, limit in limits.items()
        if limit is not None
    ]


def check_outage(impact: Impact | None, limit_ms: float | None) -> list[MeasuredCheck]:
    """Check the longest outage that any customer met against the downtime limit, if both exist."""
    if impact is None or limit_ms is None:
        return []
    detail = describe_outage(impact) if impact.outage_ongoing else ""
    return [compare(Metric.OUTAGE, impact.bounded_outage_ms, limit_ms, detail=detail)]
