"""Reads the series that a drill's report shows beside its timeline."""

from __future__ import annotations

import math
from typing import Final

from loadtest.drills.prometheus.client import NoData, PrometheusClient, PrometheusSettings, Series
from loadtest.evidence.plots import Plot, PlotLine

_MAX_POINTS: Final = 1_000
_MAX_LINES: Final = 4


def list_queries(settings: PrometheusSettings) -> list[str]:
    """Return the queries to plot, which include those that can abort the drill."""
    return list(dict.fromkeys([*settings.plot, *(each.query for each in settings.abort)]))


def check_queries(settings: PrometheusSettings, now_s: float) -> None:
    """Raise `NoData` unless Prometheus accepts each query. A series may appear only later."""
    for query in list_queries(settings):
        PrometheusClient(settings.url).query_range(query, int(now_s), int(now_s), 1)


def fetch_plot(settings: PrometheusSettings, query: str, since_s: float, until_s: float) -> Plot:
    """Read a query between two Unix times, and keep the series with the highest peaks."""
    step_s = max(1, math.ceil((until_s - since_s) / _MAX_POINTS))
    try:
        found = PrometheusClient(settings.url).query_range(
            query, math.ceil(since_s), math.floor(until_s), step_s
        )
        lines = [line for each in found if (line := _to_line(each, found)).points]
    except (NoData, ValueError) as problem:
        return Plot(query, remark=str(problem))
    lines.sort(key=lambda line: -max(value for _, value in line.points))
    remark = "" if lines else "no data"
    if len(lines) > _MAX_LINES:
        remark = f"the highest {_MAX_LINES} of {len(lines):,} series"
    return Plot(query, tuple(lines[:_MAX_LINES]), remark)


def _to_line(series: Series, found: list[Series]) -> PlotLine:
    """Convert a series, and keep only the labels that tell it from the others."""
    labels = (
        f"{name}={value}"
        for name, value in series.metric.items()
        if any(other.metric.get(name) != value for other in found)
    )
    points = ((at_s, float(value)) for at_s, value in series.values)
    return PlotLine(", ".join(labels), tuple(each for each in points if math.isfinite(each[1])))
