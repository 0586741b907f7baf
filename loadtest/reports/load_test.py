"""The report of a load test: its verdict and checks, and the latency of every request."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path

import msgspec

from deploy.state import COMMAND
from loadtest.client import history_file
from loadtest.evidence import bundle
from loadtest.evidence.breakdown import LatencyBreakdown
from loadtest.evidence.bundle import EvidenceError, Manifest
from loadtest.evidence.ruling import Ruling
from loadtest.gate.result import LoadResult, evaluate, with_claims
from loadtest.gate.steps import Step, estimate_steps
from loadtest.gate.unfinished import is_unsealed, lacks_only_verdict, read_unsealed
from loadtest.load.replay.row_index import break_down_run
from loadtest.reports import page
from loadtest.reports.drift import Drift
from loadtest.reports.latency_plot import LatencyPlot
from loadtest.reports.load_plots import LOAD_PLOTS, LoadPlots, draw_plots
from loadtest.reports.usage_plot import UsagePlot
from loadtest.runs.countdown import counting_down
from loadtest.runs.seal import VERDICT


@dataclass(frozen=True, slots=True)
class LoadTestReport:
    """Everything that the report shows. `altered`: files that do not match the manifest.

    `reason` says why the test is inconclusive, and is otherwise empty.
    """

    folder: str
    manifest: Manifest
    altered: tuple[str, ...]
    result: LoadResult
    reason: str
    latency_breakdown: LatencyBreakdown | None
    latency_plot: LatencyPlot | None
    usage_plot: UsagePlot | None
    drift: Drift | None = None
    system_name: str = ""


def read(folder: Path, say: Callable[[str], None] = lambda text: None) -> LoadTestReport:
    """Build a load test's report from its evidence folder. Raises `EvidenceError`."""
    try:
        return _build(folder, say)
    except (OSError, history_file.HistoryError) as problem:
        raise EvidenceError(f"{folder}: {problem}") from problem


def _build(folder: Path, say: Callable[[str], None]) -> LoadTestReport:
    """Compute the report's tables and plots. Raises `EvidenceError` and `OSError`."""
    manifest, altered, result = _read_result(folder, say)
    target = bundle.read_target(folder)
    system, breakdown = target.system, result.latency_breakdown
    if LOAD_PLOTS in manifest.files and not altered:
        plots = bundle.read_json(folder / LOAD_PLOTS, LoadPlots)
    else:  # as for evidence before format 9, which has no claims either
        with counting_down(estimate_steps(folder) | {Step.BOOKS: 0, Step.LIMITS: 0}, say) as begin:
            history = history_file.scan(folder)
            begin(Step.FIGURES)
            plots = draw_plots(folder, history, result.figures)
            result = with_claims(result, target, history)
            begin(Step.LATENCY)
            breakdown = break_down_run(folder, history, result.figures.began_ms)
    return LoadTestReport(
        folder=folder.name,
        system_name=system.name if system else "",
        manifest=manifest,
        altered=altered,
        result=replace(result, latency_breakdown=None),
        reason=_inconclusive_reason(result) if result.ruling is Ruling.INCONCLUSIVE else "",
        latency_breakdown=breakdown,
        latency_plot=plots.latency,
        usage_plot=plots.usage,
        drift=plots.drift,
    )


def _read_result(
    folder: Path, say: Callable[[str], None]
) -> tuple[Manifest, tuple[str, ...], LoadResult]:
    """Return the manifest, the altered files and the result, which an unsealed run gets now."""
    if is_unsealed(folder):
        if lacks_only_verdict(folder):
            say(f"this run has no verdict yet; to get it, run: {COMMAND} verify {folder.name}")
        started = read_unsealed(folder)
        result = evaluate(folder, started.criteria, started.manifest.format, say=say)
        return started.manifest, (), result
    result = bundle.read_json(folder / VERDICT, LoadResult)
    return bundle.read_manifest(folder), tuple(bundle.altered(folder)), result


def _inconclusive_reason(result: LoadResult) -> str:
    """Say why a load test has no verdict, also if its evidence is too old to have a `reason`."""
    doubts = "; ".join(each.text for each in result.checks if each.ruling is Ruling.INCONCLUSIVE)
    return result.reason or doubts or "the test was interrupted"


def write(report: LoadTestReport, out: Path) -> None:
    """Write a load test's HTML report to `out` and its JSON next to it. Raises `ValueError`."""
    html = page.environment().get_template("load_test.html").render(report=report)
    content = {"format": page.FORMAT, "kind": "kessai load test report", "report": report}
    page.write_files(out, html, msgspec.json.format(msgspec.json.encode(content), indent=2))
