"""Computes the layout of the timeline chart that templates/timeline.svg draws."""

import math
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import groupby, pairwise, product
from typing import Final

from deploy.bilingual import BilingualText, same
from loadtest.evidence.events import OPERATION
from loadtest.evidence.plots import Plot, PlotLine
from loadtest.reports.latency_plot import join_points
from loadtest.reports.model import LeaderTerm, SecondMetrics, Span, Timeline
from loadtest.reports.words import fault_label, filled, word

LEFT: Final = 132.0
"""Left edge of the plot area, after the labels. All coordinates are in SVG units."""
RIGHT: Final = 1024.0
SETTLED: Final = (30.0, 180.0)
LATENCY: Final = (216.0, 346.0)
"""Top and bottom edges of the throughput and latency plots."""
LANES: Final = 368.0
LANE: Final = 24.0
PLOT: Final = 124.0
"""The height of each of the user's Prometheus plots, with its title and legend."""

_MAX_DOTS: Final = 60
_DOT: Final = "m-1.5 0a1.5 1.5 0 1 0 3 0a1.5 1.5 0 1 0 -3 0m1.5 0"
"""Marks a sample, so that the line between two is not taken for a measurement."""
_PLOT_AXIS: Final = 70.0


@dataclass(frozen=True, slots=True)
class Bar:
    """A labelled interval in a timeline lane.

    `kind` selects its colour. If `until_s` is None, it extends to the end.
    """

    from_s: float
    until_s: float | None
    kind: str
    words: BilingualText


@dataclass(frozen=True, slots=True)
class Lane:
    """One row of bars below the timeline plots, in time order."""

    name: BilingualText
    bars: tuple[Bar, ...]


@dataclass(frozen=True, slots=True)
class PlotFrame:
    """Where one of the user's Prometheus plots is drawn, and the values at its two edges."""

    plot: Plot
    top: float
    bottom: float
    least: float
    most: float

    @classmethod
    def of(cls, plot: Plot, top: float) -> PlotFrame:
        """Fit the axis to the plot's values, and include zero."""
        values = [0.0, *(value for line in plot.lines for _, value in line.points)]
        least, most = min(values), max(values)
        return cls(plot, top, top + _PLOT_AXIS, least, most if most > least else 1.0)

    def y(self, value: float) -> float:
        """Convert a value to its y coordinate."""
        return round(self.bottom - _PLOT_AXIS * (value - self.least) / (self.most - self.least), 2)


class Chart:
    """The scales and lanes of a drill's timeline chart. `text_scale` widens the labels."""

    def __init__(self, timeline: Timeline, text_scale: float = 1.0) -> None:
        self.text_scale = text_scale
        seconds = timeline.scaled_to or timeline.seconds
        self.length_s = max(timeline.length_s, 1.0)
        self.step_s = round_step(self.length_s / 10.0)
        most = max(
            [each.settled for each in seconds] + [timeline.meant, timeline.scaled_to_rate, 1.0]
        )
        self.step = round_step(most / 3.0)
        self.highest = math.ceil(most / self.step) * self.step
        waits = [ms for each in seconds for ms in (each.p50_ms, each.p99_ms) if ms]
        least = math.floor(math.log10(max(1.0, min(waits, default=1.0))))
        self.decades = range(
            least, max(least + 1, math.ceil(math.log10(max(waits, default=10.0)))) + 1
        )
        self.lanes = tuple(lanes_of(timeline, text_scale))
        self.plots = tuple(
            PlotFrame.of(plot, LANES + PLOT * number + 14)
            for number, plot in enumerate(timeline.plots)
        )
        self.bottom = LANES + PLOT * len(self.plots) + LANE * len(self.lanes)

    def x(self, at_s: float | None) -> float:
        """Convert a time to an x coordinate within the chart; None gives the right edge."""
        share = 1.0 if at_s is None else min(max(at_s / self.length_s, 0.0), 1.0)
        return round(LEFT + (RIGHT - LEFT) * share, 2)

    def rate(self, per_second: float) -> float:
        """Convert a throughput to its y coordinate in the timeline chart."""
        top, bottom = SETTLED
        return round(bottom - (bottom - top) * per_second / self.highest, 2)

    def wait(self, ms: float) -> float:
        """Convert a latency to its y coordinate on the timeline chart's logarithmic scale."""
        top, bottom = LATENCY
        least, most = self.decades[0], self.decades[-1]
        share = (math.log10(max(ms, 10.0**least)) - least) / (most - least)
        return round(bottom - (bottom - top) * share, 2)

    def line(self, seconds: tuple[SecondMetrics, ...], name: str) -> str:
        """Return the SVG path of the p50 or p99 latency, with gaps for seconds without data."""
        parts = []
        for there, run in groupby(seconds, lambda each: getattr(each, name) is not None):
            points = [f"{self.x(e.at_s + 0.5)} {self.wait(getattr(e, name))}" for e in run if there]
            if points:  # a single one is a dot
                parts.append(f"M{' L'.join(points)}" + (" h0.01" if len(points) == 1 else ""))
        return " ".join(parts)

    def list_seconds(self, seconds: tuple[SecondMetrics, ...], name: str, value_format: str) -> str:
        """Return one figure of each second for pointer.js."""
        return join_points(
            ((each.at_s + 0.5, getattr(each, name)) for each in seconds), value_format
        )

    def list_samples(self, line: PlotLine) -> str:
        """Return the samples of a Prometheus series that the chart shows, for pointer.js."""
        shown = (
            (round(at_s, 1), value) for at_s, value in line.points if 0 <= at_s <= self.length_s
        )
        return join_points(shown, "{:,.6g}")

    def series(self, frame: PlotFrame, line: PlotLine) -> str:
        """Return the SVG path of a Prometheus series, with a gap wherever it has no samples."""
        step_s = min((b[0] - a[0] for a, b in pairwise(line.points)), default=0.0)
        is_sparse = len(line.points) <= _MAX_DOTS
        parts, last_s = [], -math.inf
        for at_s, value in line.points:
            if 0 <= at_s <= self.length_s:
                point = f"{self.x(at_s)} {frame.y(value)}"
                parts.append(f"L{point}" if at_s - last_s < 1.5 * step_s else f"M{point}h0")
                if is_sparse:
                    parts.append(_DOT)
                last_s = at_s
        return "".join(parts)


def round_step(rough: float) -> float:
    """Round an axis step up to the next of 1, 2, 5, 10, 20 and so on."""
    scale = 10.0 ** math.floor(math.log10(max(rough, 0.1)))
    return next(scale * each for each in (1, 2, 5, 10, 20) if scale * each >= rough)


def label_width(label: BilingualText) -> int:
    """Estimate the width of a bar's label with its margins, in SVG units."""
    return 7 * len(label.en) + 12


def lanes_of(timeline: Timeline, text_scale: float = 1.0) -> Iterator[Lane]:
    """Yield the rows of bars in the timeline chart: leaders, warm-up, replication mode, faults."""
    if timeline.knows_leaders:
        terms = (
            Bar(each.from_s, each.until_s, "reign", _label_term(each)) for each in timeline.reigns
        )
        yield Lane(word("lane_leader"), tuple(terms))
    if timeline.calibrated_s:
        ramp = Bar(0.0, timeline.calibrated_s, "reign", word("calibration"))
        yield Lane(word("lane_load"), (ramp,))
    if modes := tuple(_list_mode_bars(timeline)):
        yield Lane(word("lane_mode"), modes)
    is_planned = all(each.kind == OPERATION for each in timeline.faults)
    name = word("lane_operations" if is_planned else "lane_faults")
    for number, spans in enumerate(_pack_into_rows(timeline, text_scale)):
        done = (
            Bar(
                each.from_s,
                each.until_s,
                "reign" if each.kind == OPERATION else "fault",
                fault_label(each.kind, each.who),
            )
            for each in spans
        )
        yield Lane(BilingualText("", "") if number else name, tuple(done))
    for (kind, _), marks in groupby(timeline.marks, lambda mark: (mark.kind, mark.who)):
        bars = (
            Bar(each.from_s, each.until_s, f"mark_{kind}", same(each.who or f"{each.payments:,}"))
            for each in marks
        )
        yield Lane(word(f"mark_{kind}"), tuple(bars))


def _list_mode_bars(timeline: Timeline) -> Iterator[Bar]:
    """Yield the replication modes while a node led. Without a leader, nothing is replicated."""
    for mode, term in product(timeline.modes, timeline.reigns):
        from_s = max(mode.from_s, term.from_s)
        until_s = min((s for s in (mode.until_s, term.until_s) if s is not None), default=None)
        if until_s is None or from_s < until_s:
            yield Bar(from_s, until_s, mode.kind, word(mode.kind))


def _label_term(term: LeaderTerm) -> BilingualText:
    return filled("leader_term", term.node, term.epoch) if term.epoch else same(term.node)


def _pack_into_rows(timeline: Timeline, text_scale: float) -> list[list[Span]]:
    """Pack the faults into rows so that their labels do not overlap."""
    unit_s = text_scale * timeline.length_s / (RIGHT - LEFT)
    rows: list[list[Span]] = []
    for span in sorted(timeline.faults, key=lambda each: each.from_s):
        for row in rows:
            last = row[-1]
            end = timeline.length_s if last.until_s is None else last.until_s
            label_s = unit_s * label_width(fault_label(last.kind, last.who))
            if label_s >= end - last.from_s:  # the label is drawn after the bar
                end += label_s
            if end <= span.from_s:
                row.append(span)
                break
        else:
            rows.append([span])
    return rows
