"""The series that a drill has read from the user's Prometheus. They decide no verdict."""

from typing import Final

import msgspec

PLOTS: Final = "prometheus.json"


class PlotLine(msgspec.Struct, frozen=True):
    """One series, with its labels as text. Its `points` are Unix times in seconds, with values."""

    label: str
    points: tuple[tuple[float, float], ...]


class Plot(msgspec.Struct, frozen=True):
    """The result of one query. `remark` says what is missing from it."""

    query: str
    lines: tuple[PlotLine, ...] = ()
    remark: str = ""
