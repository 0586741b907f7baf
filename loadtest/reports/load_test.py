"""The report of a load test: its verdict, its limits, and its rates and latencies."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path

import msgspec

from deploy.bilingual import BilingualText, same
from deploy.operations.outage_text import tell
from deploy.state import COMMAND
from loadtest.client import history_file
from loadtest.evidence import bundle
from loadtest.evidence.attribution import Cause
from loadtest.evidence.breakdown import LatencyBreakdown
from loadtest.evidence.bundle import EvidenceError, Manifest
from loadtest.evidence.ruling import Ruling
from loadtest.gate import old_steps, ramp
from loadtest.gate.result import (
    CRITERIA,
    Criteria,
    LoadResult,
    evaluate,
    with_claims,
    with_request_figures,
)
from loadtest.gate.steps import Step, estimate_steps
from loadtest.gate.unfinished import is_unsealed, lacks_only_verdict, read_unsealed
from loadtest.load.replay.row_index import break_down_run
from loadtest.load.table_clock import TableClock
from loadtest.reports import page
from loadtest.reports.drift import Drift
from loadtest.reports.figure_rows import list_load_rows
from loadtest.reports.latency_plot import LatencyPlot
from loadtest.reports.leader_changes import LeaderChange
from loadtest.reports.load_charts import RunCharts, chart_over_time, chart_ramp, on_shared_scales
from loadtest.reports.load_plots import LOAD_PLOTS, LoadPlots, draw_plots
from loadtest.reports.load_text import (
    conclude_load_test,
    describe_health,
    describe_slowest,
    describe_workload,
    inconclusive_reason,
)
from loadtest.reports.model import Timeline
from loadtest.reports.outage_lanes import to_timeline
from loadtest.reports.request_tables import baseline_table, step_table
from loadtest.reports.tiles import list_load_tiles
from loadtest.reports.usage_plot import UsagePlot
from loadtest.reports.words import filled, join_words
from loadtest.runs.countdown import counting_down
from loadtest.runs.seal import VERDICT
from loadtest.verdicts.checks import compare
from loadtest.verdicts.formats import rules_of
from loadtest.verdicts.metrics import Metric
from loadtest.verdicts.periods import split_type_limits
from loadtest.verdicts.text import format_limit, label_check
from loadtest.verdicts.type_limits import check_types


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
    criteria: Criteria
    drift: Drift | None = None
    system_name: str = ""
    leader_changes: tuple[LeaderChange, ...] = ()
    seal: str = ""

    @property
    def needs_diagnostics(self) -> bool:
        """Whether the generator or its machine explains the result."""
        cause = self.latency_breakdown.cause if self.latency_breakdown else None
        is_outside = cause in (Cause.GENERATOR, Cause.MACHINE)
        return bool(self.result.limited_by) or (
            is_outside and self.result.ruling is not Ruling.PASS
        )


def read(folder: Path, say: Callable[[str], None] = lambda text: None) -> LoadTestReport:
    """Build a load test's report from its evidence folder. Raises `EvidenceError`."""
    try:
        return _build(folder, say)
    except (OSError, history_file.HistoryError) as problem:
        raise EvidenceError(f"{folder}: {problem}") from problem


def _build(folder: Path, say: Callable[[str], None]) -> LoadTestReport:
    """Compute the report's tables and plots. Raises `EvidenceError` and `OSError`."""
    manifest, altered, criteria, result = _read_result(folder, say)
    target = bundle.read_target(folder)
    system, breakdown = target.system, result.latency_breakdown
    if LOAD_PLOTS in manifest.files and result.total and not altered:
        plots = bundle.read_json(folder / LOAD_PLOTS, LoadPlots)
    else:  # earlier evidence lacks the figures by type, and before format 9 also the claims
        with counting_down(estimate_steps(folder) | {Step.BOOKS: 0, Step.LIMITS: 0}, say) as begin:
            history = history_file.scan(folder)
            begin(Step.FIGURES)
            plots = draw_plots(folder, history, result.figures)
            result = with_claims(result, target, history)
            begin(Step.LATENCY)
            if result.total is None:
                rules = rules_of(manifest.format)
                result = with_request_figures(result, history, rules, criteria.profile)
            breakdown = break_down_run(folder, history, result.figures.began_ms)
    return LoadTestReport(
        folder=folder.name,
        system_name=system.name if system else "",
        manifest=manifest,
        altered=altered,
        result=replace(result, latency_breakdown=None),
        reason=inconclusive_reason(result) if result.ruling is Ruling.INCONCLUSIVE else "",
        latency_breakdown=breakdown,
        latency_plot=plots.latency,
        usage_plot=plots.usage,
        drift=plots.drift,
        criteria=criteria,
        leader_changes=plots.leader_changes,
        seal="" if is_unsealed(folder) else bundle.digest(folder / bundle.MANIFEST),
    )


def _read_result(
    folder: Path, say: Callable[[str], None]
) -> tuple[Manifest, tuple[str, ...], Criteria, LoadResult]:
    """Return the manifest, the altered files, the criteria and the result, even if unsealed."""
    if is_unsealed(folder):
        if lacks_only_verdict(folder):
            say(f"this run has no verdict yet; to get it, run: {COMMAND} verify {folder.name}")
        started = read_unsealed(folder)
        result = evaluate(folder, started.criteria, started.manifest.format, say=say)
        return started.manifest, (), started.criteria, result
    criteria = bundle.read_json(folder / CRITERIA, Criteria)
    result = bundle.read_json(folder / VERDICT, LoadResult)
    return bundle.read_manifest(folder), tuple(bundle.altered(folder)), criteria, result


def write(report: LoadTestReport, out: Path) -> None:
    """Write a load test's HTML report to `out` and its JSON next to it. Raises `ValueError`."""
    result, baseline = report.result, report.criteria.baseline
    template = page.environment().get_template("load_test.html")
    html = template.render(
        report=report,
        is_altered=bool(report.altered),
        title="live_title" if report.criteria.is_live_demo else "load_report",
        about=describe_workload(result),
        clock=TableClock.of(report.criteria.profile),
        health=describe_health(result) if result.cluster else None,
        story=tell(result.outage_account),
        lanes=_lay_out_lanes(result),
        conclusion=conclude_load_test(replace(result, advice="")),  # the page has that below
        slowest=describe_slowest(result),
        tiles=list_load_tiles(result),
        rows=list_load_rows(result),
        steps=step_table(result.steps),
        step_limits=_describe_step_limits(report),
        comparison=baseline_table(baseline, result) if baseline else None,
        over_time=_chart_over_time(report),
        over_rate=on_shared_scales(
            chart_ramp(baseline.steps, baseline.sustained_rate) if baseline else None,
            chart_ramp(result.steps, result.sustained_rate),
        ),
    )
    content = {"format": page.FORMAT, "kind": "kessai load test report", "report": report}
    page.write_files(out, html, msgspec.json.format(msgspec.json.encode(content), indent=2))


def _lay_out_lanes(result: LoadResult) -> Timeline | None:
    length_s = (result.figures.stopped_ms - result.figures.began_ms) / 1000
    return to_timeline(result.outage_account, length_s) if result.outage_account else None


def _describe_step_limits(report: LoadTestReport) -> BilingualText:
    """List the limits that decided a ramp's steps, such as "p99 latency <= 500 ms"."""
    thresholds = report.criteria.thresholds
    if rules_of(report.manifest.format).judges_each_step:
        limits = ramp.step_limits(thresholds)
        by_type, _ = split_type_limits(thresholds.by_type)
    else:
        limits, by_type = old_steps.step_limits(thresholds), {}
    checks = [compare(metric, None, limits[metric]) for metric in Metric if metric in limits]
    checks += check_types({}, by_type)  # only their names and limits are shown
    return join_words(
        [same("{} {}").fill(label_check(check), format_limit(check)) for check in checks]
    )


def label_leader_changes(report: LoadTestReport) -> list[tuple[float, BilingualText]]:
    """Return the time and the description of each change of the approving server."""
    cluster = report.result.cluster
    key = "mark_leader" if cluster and cluster.before.leader else "mark_approver"
    return [
        (each.at_s, filled(key, each.before, each.after, each.at_s, each.downtime_ms / 1000))
        for each in report.leader_changes
    ]


def _chart_over_time(report: LoadTestReport) -> list[RunCharts]:
    result, profile, baseline = report.result, report.criteria.profile, report.criteria.baseline
    marks = label_leader_changes(report)
    clock = TableClock.of(profile)
    planned = profile if result.figures.unsent else None
    current = chart_over_time(result.over_time, planned, marks, peak=result.peak, clock=clock)
    if not (baseline and current):
        return on_shared_scales(current)
    planned = profile if baseline.figures.unsent else None
    earlier = chart_over_time(baseline.over_time, planned, peak=baseline.peak, clock=clock)
    return on_shared_scales(earlier, current)
