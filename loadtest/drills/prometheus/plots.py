"""Reads the series that a drill's report shows beside its timeline."""

import math
from typing import Final

from deploy.plurals import count_of
from loadtest.drills.prometheus.client import NoData, PrometheusClient, PrometheusSettings, Series
from loadtest.drills.prometheus.sample_times import drop_repeats, fetch_sample_times
from loadtest.evidence.plots import Plot, PlotLine

_MAX_POINTS: Final = 1_000
_MAX_LINES: Final = 4
_FEW_SAMPLES: Final = 10
_NOT_SCRAPED: Final = "not scraped during the drill: shorten scrape_interval"


def list_queries(settings: PrometheusSettings) -> list[str]:
    """Return the queries to plot, which include those that can abort the drill."""
    return list(dict.fromkeys([*settings.plot, *(each.query for each in settings.abort)]))


def check_queries(settings: PrometheusSettings, now_s: float) -> None:
    """Raise `NoData` unless Prometheus accepts each query. A series may appear only later."""
    for query in list_queries(settings):
        PrometheusClient(settings.url).query_range(query, int(now_s), int(now_s), 1)


def fetch_plot(settings: PrometheusSettings, query: str, since_s: float, until_s: float) -> Plot:
    """Read what was measured between two Unix times, and keep the series with the highest peaks."""
    step_s = max(1, math.ceil((until_s - since_s) / _MAX_POINTS))
    client = PrometheusClient(settings.url)

    def evaluate(expression: str) -> list[Series]:
        return client.query_range(expression, math.ceil(since_s), math.floor(until_s), step_s)

    lines = []
    has_data = has_unknown_times = False
    try:
        found = evaluate(query)
        for series, times in zip(found, fetch_sample_times(query, found, evaluate), strict=True):
            has_data |= any(math.isfinite(float(value)) for _, value in series.values)
            line = _to_line(drop_repeats(series, times, since_s), found)
            has_unknown_times |= any(at_s not in times for at_s, _ in line.points)
            if line.points:
                lines.append(line)
    except (NoData, ValueError) as problem:
        return Plot(query, remark=str(problem))
    if not lines:
        return Plot(query, remark=_NOT_SCRAPED if has_data else "no data")
    lines.sort(key=lambda line: -max(value for _, value in line.points))
    shown = tuple(lines[:_MAX_LINES])
    fewest = min(len(line.points) for line in shown)
    remarks = []
    if has_unknown_times:
        remarks.append("sample times unknown: values may be stale")
    elif fewest < _FEW_SAMPLES:
        remarks.append(f"a series has only {count_of(fewest, 'sample')}")
    if len(lines) > _MAX_LINES:
        remarks.append(f"the highest {_MAX_LINES} of {len(lines):,} series")
    elif len(lines) < len(found):
        remarks.append(f"no sample of {len(found) - len(lines):,} other series")
    return Plot(query, shown, "; ".join(remarks))


def _to_line(series: Series, found: list[Series]) -> PlotLine:
    """Convert a series, and keep only the labels that tell it from the others."""
    labels = (
        f"{name}={value}"
        for name, value in series.metric.items()
        if any(other.metric.get(name) != value for other in found)
    )
    points = ((at_s, float(value)) for at_s, value in series.values)
    return PlotLine(", ".join(labels), tuple(each for each in points if math.isfinite(each[1])))
