"""Computes a drill's verdict from its evidence."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from loadtest.client.history import History
from loadtest.client.history_file import HistoryError
from loadtest.drills.control import survey
from loadtest.drills.definition.drill import Thresholds
from loadtest.drills.verdict import delays, format5
from loadtest.drills.verdict import old_evidence as old_layout
from loadtest.drills.verdict import result as verdict
from loadtest.drills.verdict.checks import Measurements
from loadtest.drills.verdict.halts import Halts, find_halts
from loadtest.drills.verdict.measurement import RecordedDrill
from loadtest.drills.verdict.outages import measure_outages
from loadtest.drills.verdict.record import (
    log_path,
    read_events,
    read_history,
    read_process_logs,
    read_topology,
    read_verdict,
)
from loadtest.drills.verdict.result import DrillVerdict, RunSummary, summarise_events
from loadtest.evidence import bundle, latency, metrics
from loadtest.evidence.bundle import EvidenceError
from loadtest.evidence.errors import count_errors, warn_of_lasting_errors
from loadtest.evidence.events import AnyEvent, Entry
from loadtest.evidence.ledger import Evidence
from loadtest.evidence.losses import list_commands
from loadtest.evidence.metrics import NothingMeasured
from loadtest.evidence.notes import list_scenario_notes
from loadtest.evidence.pauses import measure_pause_ms, warn_of_pause
from loadtest.evidence.ruling import Ruling
from loadtest.evidence.target import CLUSTER, RunTarget
from loadtest.evidence.usage import summarise_usage
from loadtest.load.replay.row_index import break_down_run
from loadtest.verdicts.decide import WithoutDelay
from loadtest.verdicts.formats import rules_of
from loadtest.verdicts.request_figures import (
    measure_by_type,
)
from loadtest.verdicts.wrong_payments import list_examples


def evaluate_folder(
    folder: Path, thresholds: Thresholds, evidence_format: int = bundle.FORMAT
) -> DrillVerdict:
    """Read a drill's recorded files, and compute its pass, fail or inconclusive verdict.

    `evidence_format` selects the version of the rules.
    """
    rules = rules_of(evidence_format)
    logged = read_events(folder)
    summary = summarise_events(logged)
    if old_layout.is_first_release(folder):
        summary = old_layout.merge_summary(read_verdict(folder).course, summary)
    try:
        summary = replace(summary, services=survey.min_services_available(folder))
        target = bundle.read_target(folder)
        evidence = bundle.read(folder)
        process_logs = read_process_logs(folder, evidence.history)
        halts = None
        if rules.checks_halts and target.has_node_logs:
            nodes = bundle.read_json(folder / bundle.REPLICAS, bundle.Replicas).states
            unlogged = [name for name in nodes if not log_path(folder, name).exists()]
            halts = find_halts(logged, process_logs, unlogged)
        evaluated = evaluate_evidence(
            thresholds, summary, evidence, evidence_format, logged, halts, target
        )
    except (EvidenceError, HistoryError, NothingMeasured) as problem:
        summary = replace(summary, unplayed=summary.unplayed or str(problem))
        return _evaluate_incomplete(folder, thresholds, summary, evidence_format, logged)
    evaluated = _with_outages(evaluated, folder, process_logs, logged, evidence.history)
    if not rules.needs_payments or evaluated.figures is None:
        return evaluated
    payments, stopped_ms = metrics.payments_of(evidence.history), evaluated.figures.stopped_ms
    began_ms = evaluated.figures.began_ms
    return replace(
        evaluated,
        latencies=tuple(latency.around_faults(payments, logged, stopped_ms)),
        latency_breakdown=break_down_run(folder, evidence.history, began_ms, summary.steady_ms),
    )


def _with_outages(
    judged: DrillVerdict,
    folder: Path,
    process_logs: Sequence[Entry],
    logged: Sequence[AnyEvent],
    history: History,
) -> DrillVerdict:
    try:
        topology = read_topology(folder)
    except EvidenceError:  # a user's own system has none, and no verdict depends on the file
        return judged
    account = measure_outages(process_logs, logged, topology, history, judged.figures)
    return replace(judged, outage_account=account)


def _evaluate_incomplete(
    folder: Path,
    thresholds: Thresholds,
    summary: RunSummary,
    evidence_format: int,
    logged: Sequence[AnyEvent],
) -> DrillVerdict:
    """Judge a drill without ledgers or load. It fails if a halt or an outage is the reason."""
    rules = rules_of(evidence_format)
    known = Measurements(figures=None, summary=summary, findings=())
    judged = unmeasured = verdict.compute_verdict(thresholds, known, evidence_format)
    with suppress(EvidenceError, NothingMeasured):
        if rules.checks_halts and (history := read_history(folder)).headers:
            process_logs = read_process_logs(folder, history)
            halts = find_halts(logged, process_logs)
            judged = verdict.compute_verdict(
                thresholds, replace(known, halts=halts), evidence_format
            )
            if rules.is_unified and judged.ruling is not Ruling.FAIL:
                evidence = Evidence(history, (), (), acquirers=bundle.list_acquirers(folder))
                judged = evaluate_evidence(thresholds, summary, evidence, evidence_format, logged)
                judged = _with_outages(judged, folder, process_logs, logged, history)
    chosen = judged if judged.ruling is Ruling.FAIL else unmeasured
    with suppress(EvidenceError):
        target = bundle.read_target(folder)
        return replace(verdict.with_claims(chosen, thresholds, target), warnings=target.warnings)
    return chosen


def evaluate_evidence(
    thresholds: Thresholds,
    summary: RunSummary,
    evidence: Evidence,
    evidence_format: int = bundle.FORMAT,
    logged: Sequence[AnyEvent] = (),
    halts: Halts | None = None,
    target: RunTarget = CLUSTER,
) -> DrillVerdict:
    """Compute a drill's verdict from evidence in memory. Raises `NothingMeasured`.

    The metrics about acquirers take the times of faults from the event log `logged`.
    """
    drill = RecordedDrill(thresholds, summary, evidence, logged, rules_of(evidence_format), target)
    measured = drill.measure()
    estimates: Iterable[WithoutDelay] = ()
    if drill.rules.is_unified:
        estimates = delays.estimate(drill, measured)
    elif drill.rules.excuses_crowding:
        estimates = format5.estimate(drill, measured)
    figures = measured.figures
    assert figures is not None
    from_ms = figures.began_ms if summary.steady_ms is None else summary.steady_ms
    judged = verdict.compute_verdict(
        thresholds,
        replace(measured, halts=halts),
        evidence_format,
        estimates=estimates,
        usage=summarise_usage(evidence.history, from_ms, figures.stopped_ms),
    )
    if drill.rules.has_request_figures:
        by_type = measure_by_type(evidence.history, figures, drill.rules, summary.steady_ms)
        judged = replace(judged, by_type=by_type)
    if target.system:
        lasting = warn_of_lasting_errors(
            evidence.history, list_commands(logged), figures.stopped_ms
        )
        judged = replace(judged, warnings=(*judged.warnings, *lasting))
    paused_ms = measure_pause_ms(evidence.history, figures)
    notes = (*warn_of_pause(paused_ms, figures), *list_scenario_notes(evidence.history))
    return replace(
        judged,
        paused_ms=paused_ms,
        warnings=(*judged.warnings, *notes),
        errors=count_errors(evidence.history, figures.began_ms),
        examples=list_examples(evidence.history, evidence.charges, measured.findings),
    )
