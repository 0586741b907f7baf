"""Gives the charts of drills that are compared the same scales."""

from collections.abc import Iterable, Sequence
from dataclasses import replace

from loadtest.reports.model import DrillReport, LeaderTerm, Span


def share_scales(report: DrillReport, compared: Sequence[DrillReport]) -> DrillReport:
    """Return one of the `compared` reports, with axes that fit all of them."""
    timelines = [other.timeline for other in compared if other.timeline]
    if own := report.timeline:
        scaled = replace(
            own,
            length_s=max(timeline.length_s for timeline in timelines),
            scaled_to=tuple(second for timeline in timelines for second in timeline.seconds),
            scaled_to_rate=max(timeline.meant for timeline in timelines),
            faults=_close(own.faults, own.length_s),
            reigns=_close(own.reigns, own.length_s),
            modes=_close(own.modes, own.length_s),
        )
        report = replace(report, timeline=scaled)
    plots = [other.latency_plot for other in compared if other.latency_plot]
    if report.latency_plot:
        axis = min(plot.min_exponent for plot in plots), max(plot.max_exponent for plot in plots)
        report = replace(report, latency_plot=replace(report.latency_plot, scaled_to=axis))
    return report


def _close[Interval: (Span, LeaderTerm)](
    intervals: Iterable[Interval], end_s: float
) -> tuple[Interval, ...]:
    # An open interval would reach the end of the longer run, and look like an outage there.
    return tuple(
        replace(each, until_s=end_s) if each.until_s is None else each for each in intervals
    )
