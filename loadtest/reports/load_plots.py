"""The plots of a load test. They are sealed with its verdict, while its history is at hand."""

from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import msgspec

from coordinator.runtime.atomic_files import write_atomically
from loadtest.client.history import History
from loadtest.evidence.metrics import Figures
from loadtest.reports.drift import Drift, measure_drift
from loadtest.reports.latency_plot import LatencyPlot, plot_latency
from loadtest.reports.leader_changes import LeaderChange, list_leader_changes
from loadtest.reports.usage_plot import UsagePlot, plot_usage

LOAD_PLOTS: Final = "plots.json"


@dataclass(frozen=True, slots=True)
class LoadPlots:
    """Each is None if the run has no data for it."""

    latency: LatencyPlot | None
    usage: UsagePlot | None
    drift: Drift | None
    leader_changes: tuple[LeaderChange, ...] = ()


def draw_plots(folder: Path, history: History, figures: Figures) -> LoadPlots:
    """Compute the plots from the run's history."""
    run = history, figures.began_ms, figures.stopped_ms
    return LoadPlots(
        plot_latency(*run, folder),
        plot_usage(*run),
        measure_drift(*run),
        list_leader_changes(folder, history, figures.began_ms),
    )


def save_plots(folder: Path, history: History, figures: Figures) -> None:
    """Add the plots to the evidence. Without space for them, a report draws them again."""
    with suppress(OSError):
        write_atomically(
            folder / LOAD_PLOTS, msgspec.json.encode(draw_plots(folder, history, figures))
        )
