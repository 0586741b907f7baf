"""The parts of a run's page that only a load test has, such as a ramp's steps."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from deploy.bilingual import BilingualText, same
from deploy.operations.outage_text import tell
from loadtest.drills.verdict import ramp
from loadtest.drills.verdict.criteria import Criteria
from loadtest.drills.verdict.result import RunResult
from loadtest.evidence.attribution import Cause
from loadtest.evidence.ruling import Ruling
from loadtest.load.table_clock import TableClock
from loadtest.reports.drift import Drift
from loadtest.reports.figure_rows import FigureRow, list_load_rows
from loadtest.reports.latency_text import Table
from loadtest.reports.leader_changes import LeaderChange
from loadtest.reports.load_charts import RunCharts, chart_over_time, chart_ramp, on_shared_scales
from loadtest.reports.load_text import (
    describe_health,
    describe_slowest,
    describe_workload,
)
from loadtest.reports.model import Timeline
from loadtest.reports.outage_lanes import to_timeline
from loadtest.reports.request_tables import baseline_table, step_table
from loadtest.reports.tiles import Tile, list_load_tiles
from loadtest.reports.words import as_heading, filled, join_words, paragraph, word
from loadtest.verdicts.checks import compare
from loadtest.verdicts.customer_text import describe_affected
from loadtest.verdicts.metrics import Metric
from loadtest.verdicts.periods import split_type_limits
from loadtest.verdicts.request_figures import RequestFigures
from loadtest.verdicts.text import format_limit, label_check
from loadtest.verdicts.type_limits import check_types


@dataclass(frozen=True, slots=True, kw_only=True)
class LoadParts:
    """`needs_diagnostics` says whether the generator or its machine explains the result."""

    about: BilingualText
    story: Sequence[BilingualText]
    lanes: Timeline | None
    tiles: Sequence[Tile]
    remarks: Sequence[BilingualText]
    rows: Sequence[FigureRow]
    step_table: Table | None
    step_limits: BilingualText
    over_rate: Sequence[RunCharts]
    over_time: Sequence[RunCharts]
    interval_s: float
    comparison: Table | None
    total: RequestFigures | None
    clock: TableClock | None
    drift: Drift | None
    needs_diagnostics: bool


def lay_out(
    result: RunResult, criteria: Criteria, changes: Sequence[LeaderChange], drift: Drift | None
) -> LoadParts:
    """Build the tables and charts of a load test."""
    baseline, figures, account = criteria.baseline, result.load_figures, result.outage_account
    cause = result.latency_breakdown.cause if result.latency_breakdown else None
    is_outside = cause in (Cause.GENERATOR, Cause.MACHINE) and result.ruling is not Ruling.PASS
    length_s = (figures.stopped_ms - figures.began_ms) / 1000
    return LoadParts(
        about=describe_workload(result),
        story=tell(account),
        lanes=to_timeline(account, length_s) if account else None,
        tiles=list(list_load_tiles(result)),
        remarks=list(_list_remarks(result)),
        rows=list_load_rows(result),
        step_table=step_table(result.steps) if result.steps else None,
        step_limits=_describe_step_limits(criteria),
        over_rate=on_shared_scales(
            chart_ramp(baseline.steps, baseline.sustained_rate) if baseline else None,
            chart_ramp(result.steps, result.sustained_rate),
        ),
        over_time=_chart_over_time(result, criteria, changes),
        interval_s=result.over_time[0].until_s if result.over_time else 0.0,
        comparison=baseline_table(baseline, result) if baseline else None,
        total=result.total,
        clock=TableClock.of(criteria.profile),
        drift=drift,
        needs_diagnostics=bool(result.limited_by) or is_outside,
    )


def _list_remarks(result: RunResult) -> Iterator[BilingualText]:
    """Yield the paragraphs below the tiles."""
    figures = result.load_figures
    sentences = list(filter(None, [describe_slowest(result)]))
    if figures.payments and not result.unfinished:
        key = "load_outage" if figures.downtime_ongoing else "load_downtime"
        sentences.append(filled(key, figures.longest_gap_ms))
    if result.cluster and (result.ruling is Ruling.FAIL or not result.degradation):
        sentences.append(filled("health", describe_health(result)))
    if not (result.findings or result.listing):
        sentences.append(word("ledger_unchecked"))
    yield paragraph(sentences)
    if result.advice:
        yield same(f"Advice: {result.advice}.")
    if result.impact:
        yield as_heading(describe_affected(result.impact, figures.longest_gap_ms))


def _describe_step_limits(criteria: Criteria) -> BilingualText:
    """List the limits that decide a ramp's steps, such as "p99 latency <= 500 ms"."""
    limits = ramp.step_limits(criteria.thresholds)
    by_type, _ = split_type_limits(criteria.thresholds.by_type)
    checks = [compare(metric, None, limits[metric]) for metric in Metric if metric in limits]
    checks += check_types({}, by_type)  # only their names and limits are shown
    return join_words(
        [same("{} {}").fill(label_check(check), format_limit(check)) for check in checks]
    )


def label_leader_changes(
    result: RunResult, changes: Sequence[LeaderChange]
) -> list[tuple[float, BilingualText]]:
    """Return the time and the description of each change of the approving server."""
    cluster = result.cluster
    key = "mark_leader" if cluster and cluster.before.leader else "mark_approver"
    return [
        (each.at_s, filled(key, each.before, each.after, each.at_s, each.downtime_ms / 1000))
        for each in changes
    ]


def _chart_over_time(
    result: RunResult, criteria: Criteria, changes: Sequence[LeaderChange]
) -> list[RunCharts]:
    profile, baseline = criteria.profile, criteria.baseline
    marks = label_leader_changes(result, changes)
    clock = TableClock.of(profile)
    planned = profile if result.load_figures.unsent else None
    current = chart_over_time(result.over_time, planned, marks, peak=result.peak, clock=clock)
    if not (baseline and current):
        return on_shared_scales(current)
    planned = profile if baseline.figures.unsent else None
    earlier = chart_over_time(baseline.over_time, planned, peak=baseline.peak, clock=clock)
    return on_shared_scales(earlier, current)
