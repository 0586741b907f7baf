"""Computes, seals and rechecks the result of a load test, from its directory alone."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from coordinator.runtime.garbage import tune_garbage_collector
from deploy.downtime import OUTAGE_MS
from deploy.operations.outage_model import OutageAccount
from loadtest.checkers import Finding, Verdict, combine_verdicts, run_checkers
from loadtest.client import history_file
from loadtest.client.history import History
from loadtest.evidence import bundle, events
from loadtest.evidence.backlog import Backlog
from loadtest.evidence.breakdown import LatencyBreakdown
from loadtest.evidence.bundle import EvidenceError, Manifest
from loadtest.evidence.charges import Listing
from loadtest.evidence.cluster_events import read_account
from loadtest.evidence.cluster_health import ClusterHealth, read_cluster_health
from loadtest.evidence.customers import Impact
from loadtest.evidence.errors import ErrorCount, count_errors
from loadtest.evidence.events import Stopped
from loadtest.evidence.losses import Loss, explain_run
from loadtest.evidence.metrics import Figures, NothingMeasured, tally
from loadtest.evidence.notes import list_scenario_notes
from loadtest.evidence.pauses import measure_pause_ms, warn_of_pause
from loadtest.evidence.ruling import Ruling
from loadtest.evidence.target import RunTarget
from loadtest.evidence.usage import Limit, Usage, describe_blocking_scenario, summarise_usage
from loadtest.gate import delays, old_formats, ramp, unfinished
from loadtest.gate.advice import advise_workers
from loadtest.gate.baseline import Workload
from loadtest.gate.criteria import Criteria as Criteria
from loadtest.gate.criteria import measure_traffic, with_backlog, with_impact
from loadtest.gate.sampling_error import Ranges, estimate_ranges
from loadtest.gate.steps import Step, estimate_steps
from loadtest.gate.unfinished import CRITERIA as CRITERIA
from loadtest.load.peak_period import create_peak_meter
from loadtest.load.replay.compiler import Totals
from loadtest.load.replay.row_index import break_down_run
from loadtest.load.schedule import Profile
from loadtest.load.verdict import Check, display, error_percent
from loadtest.runs.countdown import counting_down
from loadtest.runs.seal import (
    EVENTS,
    VERDICT,
    VerificationResult,
    check_seal,
    differing,
    write_json,
)
from loadtest.verdicts.checks import MeasuredCheck, Status, check_finding, compare, without_result
from loadtest.verdicts.claims import Claim, Scope, list_claims
from loadtest.verdicts.decide import rule
from loadtest.verdicts.formats import Rules, rules_of
from loadtest.verdicts.metrics import Metric
from loadtest.verdicts.peak import LoadPeak
from loadtest.verdicts.request_figures import (
    ByType,
    LoadInterval,
    RequestFigures,
    add_up,
    measure_by_type,
    measure_over_time,
)
from loadtest.verdicts.text import describe_check, describe_source, format_checked_value
from loadtest.verdicts.verify import Shown, list_facts
from loadtest.verdicts.words import phrase
from loadtest.verdicts.wrong_payments import Example, list_examples, write_csv

HISTORY: Final = "history-load.ndjson"


@dataclass(frozen=True, slots=True)
class LoadResult:
    """The content of `verdict.json`. `totals` are those that a replay had approved.

    `reason` says why the test is inconclusive. `limited_by` is what limited it instead of the
    cluster; a ramp's `sustained_rate` is then a lower bound. `checks` displays `measured_checks`.
    `unfinished` is what ended the run early, unless it was `interrupted`. `listing` is set for a
    user's own system, and `cluster` for a Kessai cluster from format 7 on. `warnings` are about
    the way in which the user's code was run, and decide nothing. Evidence before format 10 lacks
    `total`, `by_type` and `over_time`. `peak` is set from format 11 on, if the rate varied, and
    `backlog` if a payment completed outside a ramp.
    """

    ruling: Ruling
    checks: tuple[Check, ...]
    requests: int
    outcomes: dict[str, int]
    error_percent: float
    figures: Figures
    workload: Workload
    findings: tuple[Finding, ...]
    steps: tuple[ramp.RampStep, ...]
    sustained_rate: float | None
    totals: Totals | None
    interrupted: bool
    latency_breakdown: LatencyBreakdown | None = None
    reason: str = ""
    limited_by: Limit | None = None
    usage: Usage | None = None
    measured_checks: tuple[MeasuredCheck, ...] = ()
    latency_ranges: Ranges = field(default_factory=dict)
    unfinished: str = ""
    listing: Listing | None = None
    cluster: ClusterHealth | None = None
    impact: Impact | None = None
    losses: tuple[Loss, ...] = ()
    advice: str = ""
    warnings: tuple[str, ...] = ()
    claims: tuple[Claim, ...] = ()
    errors: tuple[ErrorCount, ...] = ()
    examples: tuple[Example, ...] = ()
    total: RequestFigures | None = None
    by_type: ByType = field(default_factory=dict)
    over_time: tuple[LoadInterval, ...] = ()
    paused_ms: float = 0.0
    """The part of the downtime in which the generator stood still, if that is most of it."""
    outage_account: OutageAccount | None = None
    peak: LoadPeak | None = None
    backlog: Backlog | None = None

    @property
    def sustained_step(self) -> ramp.RampStep | None:
        """The step of a ramp that gave its `sustained_rate`, if any."""
        return next((step for step in self.steps if step.rate == self.sustained_rate), None)

    @property
    def is_lower_bound(self) -> bool:
        """Whether a ramp ended for another reason than the system's own limit."""
        is_cut_short = self.limited_by or self.interrupted or self.unfinished
        return bool(self.sustained_rate and (is_cut_short or self.steps[-1].sustained))

    @property
    def was_disturbed(self) -> bool:
        """Whether a cluster had a fault or an outage, so that its downtime is a main result."""
        has_outage = self.cluster is not None and self.figures.longest_gap_ms >= OUTAGE_MS
        return bool(self.figures.payments and (has_outage or self.degradation))

    @property
    def degradation(self) -> str:
        """What the cluster is known to have lacked, for the conclusion; otherwise empty."""
        cluster = self.cluster
        return cluster.describe() if cluster and (cluster.fault_count or cluster.failover) else ""


SavePlots = Callable[[Path, History, Figures], None]


def evaluate(
    folder: Path,
    criteria: Criteria,
    evidence_format: int = bundle.FORMAT,
    *,
    history: History | None = None,
    save_plots: SavePlots | None = None,
    say: Callable[[str], None] = lambda text: None,
) -> LoadResult:
    """Compute a load test's metrics and checks, by the rules of `evidence_format`.

    `history` is the folder's, if that has been read already. For evidence that will be sealed, pass
    `save_plots`; the folder then also gets the list of wrong payments. `say` gets the progress.
    Raises `EvidenceError` if the directory has no measurable history.
    """
    rules = rules_of(evidence_format)
    try:
        steps = estimate_steps(folder, is_read=bool(history))
        with tune_garbage_collector(), counting_down(steps, say) as begin:
            if not rules.is_read_from_disk:
                history = history_file.read(sorted(folder.glob("history-*.ndjson")))
            history = history or history_file.scan(folder)
            result = _evaluate_history(folder, history, criteria, rules, bool(save_plots), begin)
            result = _with_pause(result, history)
            begin(Step.LATENCY)
            if rules.has_request_figures:
                result = with_request_figures(result, history, rules, criteria.profile)
            breakdown = break_down_run(folder, history, result.figures.began_ms)
            if save_plots:
                save_plots(folder, history, result.figures)
    except (NothingMeasured, history_file.HistoryError, OSError) as problem:
        raise EvidenceError(f"{folder}: {problem}") from problem
    return replace(result, latency_breakdown=breakdown)


def _evaluate_history(
    folder: Path,
    history: History,
    criteria: Criteria,
    rules: Rules,
    with_csv: bool,
    begin: Callable[[str], None],
) -> LoadResult:
    """Compute the result from a folder's history and its other files."""
    begin(Step.FIGURES)
    figures = rules.measure(history)
    begin(Step.BOOKS)
    verify = criteria.verify and not (criteria.interrupted or criteria.unfinished)
    checked = (
        _check_ledgers(folder, history, rules, figures.began_ms, with_csv) if verify else _Checked()
    )
    begin(Step.LIMITS)
    usage = summarise_usage(history, figures.began_ms, figures.stopped_ms)
    target = bundle.read_target(folder)
    measured = measure_traffic(history, figures, criteria, rules)
    measured = with_backlog(measured, history, criteria, rules)
    if rules.judges_customers:
        measured = with_impact(measured, history, criteria, target.system, rules)
    if rules.is_unified:
        measured = replace(measured, ranges=estimate_ranges(history))
        checks, limit = delays.decide_checks(history, measured, criteria, usage, rules)
    else:
        acquirers = bundle.list_acquirers(folder)
        checks, limit = old_formats.decide_checks(history, measured, criteria, acquirers, rules)
    cluster = read_cluster_health(folder)
    if criteria.thresholds.require_healthy:
        checks.append(_check_health(cluster))
    checks = _allow_for_early_end(checks, criteria)
    checks += checked.checks
    if verify and figures.unknown_at_end:
        detail = f"{figures.unknown_at_end:,} outcomes are still unknown"
        checks.append(without_result(Metric.LEDGER_CHECK, detail))
    if criteria.interrupted_listing:
        checks.append(without_result(Metric.EVIDENCE, "the listing of the charges was interrupted"))
    elif criteria.interrupted:
        checks = []
    steps = measured.steps
    if rules.names_limits:
        steps = ramp.without_sliver(steps, figures, criteria.profile)
    ruling = rule(checks)
    is_inconclusive = ruling is Ruling.INCONCLUSIVE
    result = LoadResult(
        ruling=ruling,
        checks=tuple(map(display, checks)),
        requests=figures.slots,
        outcomes=figures.outcomes,
        error_percent=error_percent(figures),
        figures=figures,
        workload=criteria.workload,
        findings=checked.findings,
        steps=steps,
        sustained_rate=measured.sustained_rate,
        totals=measured.totals,
        interrupted=criteria.interrupted,
        unfinished=criteria.unfinished,
        listing=target.listing,
        impact=measured.impact,
        backlog=measured.backlog,
        losses=checked.losses,
        examples=checked.examples,
        errors=count_errors(history, figures.began_ms),
        cluster=cluster,
        outage_account=read_account(folder, history, figures, cluster),
        reason=_explain(checks, checked.findings, limit, usage) if is_inconclusive else "",
        limited_by=limit,
        advice=advise_workers(history, usage, limit, criteria.profile.rate),
        warnings=(*target.warnings, *list_scenario_notes(history), *_warn_of_blocking(usage)),
        usage=usage,
        measured_checks=tuple(checks),
        latency_ranges=measured.ranges or {},
    )
    return with_claims(result, target, history)


def _with_pause(result: LoadResult, history: History) -> LoadResult:
    paused_ms = measure_pause_ms(history, result.figures)
    warnings = (*warn_of_pause(paused_ms, result.figures), *result.warnings)
    return replace(result, paused_ms=paused_ms, warnings=warnings)


def _warn_of_blocking(usage: Usage | None) -> tuple[str, ...]:
    scenario = describe_blocking_scenario(usage.blocked_ms) if usage else None
    return (scenario.en,) if scenario else ()


def _allow_for_early_end(checks: list[MeasuredCheck], criteria: Criteria) -> list[MeasuredCheck]:
    if criteria.scenario_error and not criteria.scenario_failed_after_load:
        checks = []  # it cut the load short, so the thresholds say nothing
    elif criteria.unfinished:
        checks = [without_result(Metric.COMPLETED, f"unfinished: {criteria.unfinished}")]
    if criteria.scenario_error:
        checks.append(compare(Metric.SCENARIO_ERRORS, 1, 0, detail=criteria.scenario_error))
    return checks


def with_request_figures(
    result: LoadResult, history: History, rules: Rules, profile: Profile
) -> LoadResult:
    """Add the figures of all requests, of each type, of each interval and of the peak."""
    figures = result.figures
    by_type = measure_by_type(history, figures, rules)
    meter = create_peak_meter(history, figures, profile) if rules.has_peak_and_declines else None
    over_time = measure_over_time(history, figures, rules, meter)
    return replace(
        result,
        total=add_up(by_type, figures, rules),
        by_type=by_type,
        over_time=over_time,
        peak=meter.read(rules) if meter else None,
    )


def with_claims(result: LoadResult, target: RunTarget, history: History) -> LoadResult:
    """Add what a load test on a user's own system has checked, and what it has not."""
    if not (target.system and target.listing):
        return result
    unanswered = tally(history).unanswered_repeats
    scope = Scope(
        system=target.system,
        listing=target.listing,
        findings=result.findings,
        impact=result.impact,
        answered_repeats=max(0, result.figures.repeats - unanswered),
        has_downtime_limit=any(check.metric is Metric.OUTAGE for check in result.measured_checks),
    )
    return replace(result, claims=list_claims(scope))


def _check_health(cluster: ClusterHealth | None) -> MeasuredCheck:
    """Check that the cluster was whole. An unknown state misses the limit."""
    if cluster is None:
        return compare(Metric.CLUSTER_FAULTS, None, 0, detail="it was not recorded")
    return compare(
        Metric.CLUSTER_FAULTS,
        cluster.fault_count,
        0,
        detail=cluster.describe(),
        reading=cluster.wording,
    )


def _explain(
    checks: Sequence[MeasuredCheck],
    findings: Sequence[Finding],
    limit: Limit | None,
    usage: Usage | None,
) -> str:
    """Say in one sentence why a load test is inconclusive, with the remedy if there is one."""
    notes = {finding.checker: finding.notes[-1] for finding in findings if finding.notes}
    reasons = [
        notes.get(each.subject) or describe_check(each)
        for each in checks
        if each.status is Status.UNKNOWN and each.metric is not Metric.OUTSIDE_LIMIT
    ]
    if limit and any(each.status is Status.DELAYED for each in checks):
        reasons.append(phrase("delay_excuses", describe_source(limit, usage)).en)
    return "; ".join(dict.fromkeys(reasons)) or "the test was interrupted, and is unfinished"


class _Checked(NamedTuple):
    findings: tuple[Finding, ...] = ()
    checks: Sequence[MeasuredCheck] = ()
    losses: tuple[Loss, ...] = ()
    examples: tuple[Example, ...] = ()


def _check_ledgers(
    folder: Path, history: History, rules: Rules, began_ms: float, with_csv: bool
) -> _Checked:
    """Run the checkers; return their findings, a check for each, and an own system's losses."""
    losses: tuple[Loss, ...] = ()
    examples: tuple[Example, ...] = ()
    gaps = [each.why for each in _read_events(folder) if isinstance(each, Stopped)]
    try:
        evidence = replace(bundle.scan(folder, history), before_format_3=rules.has_early_checkers)
        findings = run_checkers(evidence)
        if rules.judges_customers and combine_verdicts(findings) is Verdict.FAIL:
            losses = explain_run(history, evidence.charges, (), began_ms)
        if rules.judges_customers:
            examples = list_examples(history, evidence.charges, findings)
        if examples and with_csv:
            write_csv(folder, history, evidence.charges, (), findings)
    except EvidenceError as problem:
        findings, gaps = (), gaps or [str(problem)]
    if rules.is_read_from_disk:  # what is sealed must not depend on the size of the partitions
        findings = tuple(replace(each, problems=tuple(sorted(each.problems))) for each in findings)
    checks = list(map(check_finding, findings))
    if gaps:
        checks.append(without_result(Metric.EVIDENCE, "; ".join(gaps)))
    return _Checked(findings, checks, losses, examples)


def _read_events(folder: Path) -> tuple[events.AnyEvent, ...]:
    """Read the run's event log. Raises `EvidenceError`."""
    try:
        return events.read(folder / EVENTS)
    except (OSError, msgspec.MsgspecError) as problem:
        raise EvidenceError(f"{folder / EVENTS}: {problem}") from problem


def seal(folder: Path, criteria: Criteria, result: LoadResult, manifest: Manifest) -> None:
    """Write a load test's criteria and result, then a manifest of its files' hashes."""
    for name, content in ((CRITERIA, criteria), (VERDICT, result)):
        write_json(folder / name, content)
    bundle.seal(folder, manifest)


def is_load_test(folder: Path) -> bool:
    """Whether evidence is from a load test, not a drill. Raises `EvidenceError`."""
    return unfinished.is_unsealed(folder) or CRITERIA in bundle.read_manifest(folder).files


def recheck(folder: Path, say: Callable[[str], None] = lambda text: None) -> VerificationResult:
    """Check a load test's evidence hashes and recompute its result. Raises `EvidenceError`."""
    if unfinished.is_unsealed(folder):
        raise EvidenceError(f"{folder}: this load test is unfinished; `kessai report` shows it")
    found = check_seal(folder)
    evidence_format = bundle.read_manifest(folder).format
    rules = rules_of(evidence_format)
    try:
        sealed = bundle.read_json(folder / VERDICT, LoadResult)
        criteria = bundle.read_json(folder / CRITERIA, Criteria)
        again = evaluate(folder, criteria, evidence_format, say=say)
    except EvidenceError as problem:
        if not found.altered:
            raise
        return replace(found, notes=(str(problem),))
    notes = [again.degradation] if again.degradation else []
    if not again.findings:
        why = "" if criteria.verify else " (--verify)"
        notes.append(f"no ledger was checked in this load test{why}")
    return replace(
        found,
        notes=tuple(notes),
        sealed=sealed.ruling,
        now=again.ruling,
        findings=again.findings,
        differences=tuple(differing(_list_facts(sealed, rules), _list_facts(again, rules))),
    )


def _list_facts(result: LoadResult, rules: Rules) -> dict[str, object]:
    """Flatten a load test's result into named values, to compare it with the stored result."""
    # The breakdown and the wording decide nothing, and may improve between releases.
    values = asdict(replace(result, latency_breakdown=None))
    values |= {"impact": result.impact, "losses": result.losses}  # without their newer fields
    values["steps"] = result.steps  # as objects, whose checks are equal whatever their wording
    for name in ("reason", "advice", "warnings", "paused_ms", "claims", "examples"):
        del values[name]
    for name in ("figures", "findings", "checks", "measured_checks", "by_type", "over_time"):
        del values[name]
    values |= {f"type {name}": figures for name, figures in result.by_type.items()}
    values |= {f"interval {number}": each for number, each in enumerate(result.over_time, 1)}
    for number, each in enumerate(result.checks, 1):
        shown = Shown.of(each.ruling, each.text.removeprefix(each.name))
        values[f"check {number}"] = replace(shown, text=f"{each.ruling}, {each.text}")
    if rules.has_request_figures:
        for number, check in enumerate(result.measured_checks, 1):
            values[f"shown value {number}"] = Shown.of(
                None, " / ".join(format_checked_value(check))
            )
    return values | list_facts(result.figures, result.findings, result.measured_checks, rules)
