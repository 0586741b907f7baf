"""Plots latency against throughput as a self-contained SVG: one row per mode, p50 beside p99."""

import math
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import jinja2

from deploy import own_files
from loadtest.bench.rounds import UNARY_ECHO, Comparison, Mode
from loadtest.reports.charts import round_step

_WIDTH: Final = 400
_HEIGHT: Final = 230
_COLOURS: Final = ("#666666", "#0072b2", "#d55e00", "#009e73", "#cc79a7", "#e69f00", "#56b4e9")
_TITLES: Final = {
    Mode.UNARY: "Unary calls, by requests in flight",
    Mode.STREAM: "Streams, by requests in flight",
    Mode.RATE: "Open loop, by arrival rate",
}

IS_PLOT: Final = own_files.matching(r"\s*<svg [^>]*>\s*<title>Latency against throughput</title>")


def as_svg(comparisons: Sequence[Comparison]) -> str:
    """Draw the benchmark's latency against throughput as an SVG plot.

    Each point is a median, and its bar spans the min and max throughput.
    """
    names = [name for name in comparisons[0].rounds if name != UNARY_ECHO]
    colours = {name: _COLOURS[number % len(_COLOURS)] for number, name in enumerate(names)}
    rows = [
        [_panel(found, names, percentile) for percentile in ("p50", "p99")]
        for mode in Mode
        if (
            found := sorted(
                (each for each in comparisons if each.case.mode is mode), key=_offered_load
            )
        )
    ]
    template = jinja2.Template(
        Path(__file__).with_name("plot.svg.jinja").read_text(encoding="utf-8"),
        autoescape=True,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    return str(template.render(rows=rows, colours=colours, width=_WIDTH, height=_HEIGHT))


def _offered_load(comparison: Comparison) -> float:
    """Return a benchmark case's offered load: requests in flight, or the arrival rate."""
    return comparison.case.in_flight or comparison.case.arrival_rate


def _panel(found: Sequence[Comparison], names: Sequence[str], percentile: str) -> dict[str, Any]:
    """Compute the axes and points of one latency percentile's panel."""
    series = {
        name: [
            (
                _offered_load(each),
                each.spread(name, "rate"),
                each.spread(name, f"{percentile}_ms").median,
            )
            for each in found
        ]
        for name in names
    }
    points = [point for line in series.values() for point in line]
    max_rate = max(rate.greatest for _, rate, _ in points)
    step = round_step(max_rate / 6)
    steps = math.ceil(max_rate / step)
    low = math.floor(math.log10(min(ms for _, _, ms in points)))
    high = math.floor(math.log10(max(ms for _, _, ms in points))) + 1

    def x(rate: float) -> float:
        """Convert a throughput to its horizontal position in the panel."""
        return round(_WIDTH * rate / (steps * step), 1)

    def y(ms: float) -> float:
        """Convert a latency to its vertical position on the logarithmic axis."""
        return round(_HEIGHT * (high - math.log10(ms)) / (high - low), 1)

    return {
        "title": _TITLES[found[0].case.mode],
        "percentile": percentile,
        "x_ticks": [(x(n * step), f"{n * step:,g}") for n in range(steps + 1)],
        "y_ticks": [(y(10.0**n), f"{10.0**n:,g}") for n in range(low, high + 1)],
        "series": {
            name: [
                {
                    "x": x(rate.median),
                    "y": y(ms),
                    "min": x(rate.least),
                    "max": x(rate.greatest),
                    "label": f"{load:g}",
                    "tooltip": f"{name}: {rate.median:,.0f} requests/s, {ms:,.1f} ms",
                }
                for load, rate, ms in line
            ]
            for name, line in series.items()
        },
    }
