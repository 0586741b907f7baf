"""The report of a load test: its verdict and checks, and the latency of every request."""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path

import msgspec

from loadtest.client import history_file
from loadtest.evidence import bundle
from loadtest.evidence.breakdown import LatencyBreakdown, break_down
from loadtest.evidence.bundle import EvidenceError, Manifest
from loadtest.gate.result import LoadResult
from loadtest.reports import page
from loadtest.reports.latency_plot import LatencyPlot, plot_latency
from loadtest.runs.seal import VERDICT


@dataclass(frozen=True, slots=True)
class LoadTestReport:
    """Everything that the report shows. `altered`: files that do not match the manifest."""

    folder: str
    manifest: Manifest
    altered: tuple[str, ...]
    result: LoadResult
    latency_breakdown: LatencyBreakdown | None
    latency_plot: LatencyPlot | None


def read(folder: Path) -> LoadTestReport:
    """Build a load test's report from its sealed evidence folder. Raises `EvidenceError`."""
    result = bundle.read_json(folder / VERDICT, LoadResult)
    try:
        history = history_file.read(sorted(folder.glob("history-*.ndjson")))
    except (OSError, history_file.HistoryError) as problem:
        raise EvidenceError(f"{folder}: {problem}") from problem
    figures = result.figures
    return LoadTestReport(
        folder.name,
        bundle.read_manifest(folder),
        tuple(bundle.altered(folder)),
        replace(result, latency_breakdown=None),
        break_down(history, figures.began_ms, None, bundle.list_acquirers(folder)),
        plot_latency(history, figures.began_ms, figures.stopped_ms),
    )


def write(report: LoadTestReport, out: Path) -> None:
    """Write a load test's HTML report to `out` and its JSON next to it. Raises `ValueError`."""
    html = page.environment().get_template("load_test.html").render(report=report)
    content = {"format": page.FORMAT, "kind": "kessai load test report", "report": report}
    page.write_files(out, html, msgspec.json.format(msgspec.json.encode(content), indent=2))
