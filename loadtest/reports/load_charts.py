"""Lays out a load test's rates and latencies over time, and a ramp's over its rate."""

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

from deploy.bilingual import BilingualText
from loadtest.drills.verdict.ramp import RampStep
from loadtest.load.peak_period import count_planned
from loadtest.load.schedule import Profile
from loadtest.load.table_clock import TableClock
from loadtest.reports.request_tables import label_latency
from loadtest.reports.usage_panels import Line, Panel
from loadtest.reports.usage_plot import Series
from loadtest.reports.words import filled, word
from loadtest.verdicts.metrics import PERCENTILES, Metric
from loadtest.verdicts.peak import LoadPeak
from loadtest.verdicts.request_figures import LoadInterval


@dataclass(frozen=True, slots=True)
class RunCharts:
    """One run's panels on a horizontal axis of this `length` and `unit`, with labelled `marks`."""

    length: float
    unit: str
    panels: tuple[Panel, ...]
    marks: Sequence[tuple[float, BilingualText]] = ()
    clock: TableClock | None = None


def chart_over_time(
    intervals: Sequence[LoadInterval],
    planned: Profile | None = None,
    marks: Sequence[tuple[float, BilingualText]] = (),
    *,
    peak: LoadPeak | None = None,
    clock: TableClock | None = None,
) -> RunCharts | None:
    """Chart the rates and the percentiles of each interval; None if there is none.

    A request that was never sent has no time. If there are any, pass the `planned` profile, or the
    offered rate would seem to fall just when the system was overloaded.
    """
    if not intervals:
        return None
    interval_s, length_s = intervals[0].until_s, intervals[-1].until_s
    if peak:
        when = filled("peak_time", peak.time_of_day) if peak.time_of_day else ""
        marks = [*marks, (_middle_s(peak), filled("mark_peak", when, peak.from_s, peak.until_s))]
        # Unless an interval lies within the peak, each point would average it with quieter times.
        if peak.until_s - peak.from_s < 2 * interval_s:
            intervals = sorted([*intervals, _to_interval(peak)], key=_middle_s)

    def to_series(values: Iterable[float | None]) -> Series:
        return _to_series(map(_middle_s, intervals), values)

    offered = [interval.offered_per_s for interval in intervals]
    if planned:
        offered = [_planned_rate(planned, interval) for interval in intervals]
    rates = (
        Line(word("line_planned" if planned else "line_offered"), "offered", to_series(offered)),
        Line(word("line_served"), "served", to_series(each.served_per_s for each in intervals)),
        Line(word("column_errors"), "errors", to_series(each.errors_per_s for each in intervals)),
    )
    latencies = {
        metric: to_series(interval.latency.get(metric) for interval in intervals)
        for metric in PERCENTILES
    }
    panels = _rate_panel(rates), *_latency_panels(latencies, 1.5 * interval_s)
    return RunCharts(length_s, " s", panels, marks, clock)


def _middle_s(period: LoadInterval | LoadPeak) -> float:
    return (period.from_s + period.until_s) / 2


def _to_interval(peak: LoadPeak) -> LoadInterval:
    return LoadInterval(
        from_s=peak.from_s,
        until_s=peak.until_s,
        offered_per_s=peak.offered_per_s,
        served_per_s=peak.served_per_s,
        errors_per_s=peak.offered_per_s * peak.error_percent / 100,
        latency=peak.latency,
    )


def chart_ramp(steps: Sequence[RampStep], sustained_rate: float | None) -> RunCharts | None:
    """Chart the percentiles and the served rate against the offered rate; None without steps."""
    if not steps:
        return None
    offered = [step.rate for step in steps]
    rates = (
        Line(word("line_offered"), "offered", _to_series(offered, offered)),
        Line(word("line_served"), "served", _to_series(offered, (s.served_per_s for s in steps))),
    )
    latencies = {
        metric: _to_series(offered, (step.read_latency(metric) for step in steps))
        for metric in PERCENTILES
    }
    marks = [(sustained_rate, filled("mark_sustained", sustained_rate))] if sustained_rate else []
    return RunCharts(
        1.05 * max(offered), "/s", (*_latency_panels(latencies), _rate_panel(rates)), marks
    )


def on_shared_scales(*runs: RunCharts | None) -> list[RunCharts]:
    """Return the runs that have charts, with axes that fit all of them."""
    charted = [run for run in runs if run]
    panels = [panel for run in charted for panel in run.panels]
    exponents = [exponent for panel in panels for exponent in panel.decades or ()]

    def rescale(panel: Panel) -> Panel:
        if panel.decades:
            return replace(panel, decades=(min(exponents), max(exponents)))
        return replace(panel, min_top=max(other.top for other in panels if not other.decades))

    length = max((run.length for run in charted), default=0.0)
    return [replace(run, length=length, panels=tuple(map(rescale, run.panels))) for run in charted]


def _to_series(positions: Iterable[float], values: Iterable[float | None]) -> Series:
    return tuple(
        (x, value) for x, value in zip(positions, values, strict=True) if value is not None
    )


def _planned_rate(profile: Profile, interval: LoadInterval) -> float:
    planned = count_planned(profile, interval.from_s, interval.until_s)
    return planned / (interval.until_s - interval.from_s)


def _rate_panel(lines: tuple[Line, ...]) -> Panel:
    return Panel(word("panel_rates"), "{:,.0f}", 10.0, lines)


def _latency_panels(latencies: dict[Metric, Series], max_step: float = math.inf) -> list[Panel]:
    lines = tuple(
        Line(label_latency(metric), metric, series)
        for metric, series in latencies.items()
        if series
    )
    if not lines:
        return []
    # The axis is logarithmic, or one failover would flatten the rest of the run.
    exponents = [int(math.log10(max(1.0, ms))) for line in lines for _, ms in line.series]
    decades = min(exponents), max(exponents) + 1
    return [Panel(word("panel_latency"), "{:,.0f} ms", 1.0, lines, decades, max_step)]
