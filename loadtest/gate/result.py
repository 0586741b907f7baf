"""Computes, seals and rechecks the result of a load test, from its directory alone."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Final

import msgspec

from loadtest.checkers import Finding, Verdict, run_checkers
from loadtest.client import history_file
from loadtest.evidence import bundle, events, format2
from loadtest.evidence.breakdown import LatencyBreakdown, break_down
from loadtest.evidence.bundle import EvidenceError, Manifest
from loadtest.evidence.events import Stopped
from loadtest.evidence.metrics import Figures, NothingMeasured, measure
from loadtest.evidence.ruling import Ruling, worst
from loadtest.evidence.usage import REMEDIES, Limit, Usage, summarise_usage
from loadtest.gate import ramp
from loadtest.gate.baseline import Workload
from loadtest.gate.criteria import LIMIT_CHECK, check_traffic
from loadtest.gate.criteria import Criteria as Criteria
from loadtest.load.replay.compiler import Totals
from loadtest.load.replay.row_index import name_rows
from loadtest.load.verdict import (
    RATE_CHECK,
    Check,
    error_percent,
)
from loadtest.runs.seal import (
    EVENTS,
    VERDICT,
    VerificationResult,
    check_seal,
    differing,
    write_json,
)

CRITERIA: Final = "load-test.json"
HISTORY: Final = "history-load.ndjson"
_RULINGS: Final = {
    Verdict.PASS: Ruling.PASS,
    Verdict.FAIL: Ruling.FAIL,
    Verdict.UNKNOWN: Ruling.INCONCLUSIVE,
}


@dataclass(frozen=True, slots=True)
class LoadResult:
    """The content of `verdict.json`. `totals` are those that a replay had approved.

    `reason` says why the test is inconclusive. `limited_by` is what limited it instead of the
    cluster; a ramp's `sustained_rate` is then a lower bound.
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


def evaluate(folder: Path, criteria: Criteria, evidence_format: int = bundle.FORMAT) -> LoadResult:
    """Compute a load test's metrics and pass/fail checks from its evidence folder.

    Applies the rules of `evidence_format`.
    Raises `EvidenceError` if the directory has no measurable history.
    """
    verify = criteria.verify and not criteria.interrupted
    findings, ledger_checks = _check_ledgers(folder, evidence_format) if verify else ((), [])
    try:
        history = history_file.read(sorted(folder.glob("history-*.ndjson")))
        figures = format2.measure(history) if evidence_format == 2 else measure(history)
    except (NothingMeasured, history_file.HistoryError, OSError) as problem:
        raise EvidenceError(f"{folder}: {problem}") from problem
    acquirers = bundle.list_acquirers(folder)
    checked = check_traffic(history, figures, criteria, acquirers, evidence_format)
    checks = list(checked.checks)
    checks += ledger_checks
    if verify and figures.unknown_at_end:
        text = f"ledger check: {figures.unknown_at_end:,} outcomes are still unknown"
        checks.append(Check(Ruling.INCONCLUSIVE, text))
    ruling = Ruling.INCONCLUSIVE if criteria.interrupted else worst(c.ruling for c in checks)
    is_inconclusive = ruling is Ruling.INCONCLUSIVE
    return LoadResult(
        ruling=ruling,
        checks=() if criteria.interrupted else tuple(checks),
        requests=figures.slots,
        outcomes=figures.outcomes,
        error_percent=error_percent(figures),
        figures=figures,
        workload=criteria.workload,
        findings=findings,
        steps=checked.steps,
        sustained_rate=checked.sustained_rate,
        totals=checked.totals,
        interrupted=criteria.interrupted,
        latency_breakdown=name_rows(break_down(history, figures.began_ms, None, acquirers), folder),
        reason=_explain(checks, checked.limited_by, criteria) if is_inconclusive else "",
        limited_by=checked.limited_by,
        usage=summarise_usage(history, figures.began_ms, figures.stopped_ms),
    )


def _explain(checks: Sequence[Check], limit: Limit | None, criteria: Criteria) -> str:
    """Say in one sentence why a load test is inconclusive, with the remedy if there is one."""
    if criteria.interrupted:
        return "the test was interrupted"
    doubts = {each.name: each.text for each in checks if each.ruling is Ruling.INCONCLUSIVE}
    remedy = REMEDIES[limit][0] if limit else ""
    if LIMIT_CHECK in doubts:
        return f"the cluster may not be to blame for what was missed, because {remedy}"
    if RATE_CHECK in doubts:
        option = "--speed" if criteria.profile.name in ("replay", "table") else "--rate"
        return f"{doubts[RATE_CHECK]}; the cluster did not keep up, so lower {option}"
    text = doubts.get(ramp.SUSTAINED_RATE) or "; ".join(doubts.values())
    return f"{text}; {remedy}" if remedy not in text else text


def _check_ledgers(folder: Path, evidence_format: int) -> tuple[tuple[Finding, ...], list[Check]]:
    """Run the ledger consistency checkers; return their findings and a pass/fail check for each."""
    gaps = [each.why for each in _read_events(folder) if isinstance(each, Stopped)]
    try:
        findings = run_checkers(replace(bundle.read(folder), before_format_3=evidence_format < 3))
    except EvidenceError as problem:
        findings, gaps = (), gaps or [str(problem)]
    checks = [Check(_RULINGS[each.verdict], _describe(each)) for each in findings]
    if gaps:
        checks.append(Check(Ruling.INCONCLUSIVE, f"evidence: {'; '.join(gaps)}"))
    return findings, checks


def _read_events(folder: Path) -> tuple[events.AnyEvent, ...]:
    """Read the run's event log. Raises `EvidenceError`."""
    try:
        return events.read(folder / EVENTS)
    except (OSError, msgspec.MsgspecError) as problem:
        raise EvidenceError(f"{folder / EVENTS}: {problem}") from problem


def _describe(finding: Finding) -> str:
    """Summarise a checker's finding on one line."""
    counts = f"{finding.checker}: {finding.affected:,} found, {finding.looked_at:,} compared"
    return "; ".join((counts, *finding.problems[:1], *finding.notes))


def seal(folder: Path, criteria: Criteria, result: LoadResult, manifest: Manifest) -> None:
    """Write a load test's criteria and result, then a manifest of its files' hashes."""
    for name, content in ((CRITERIA, criteria), (VERDICT, result)):
        write_json(folder / name, content)
    bundle.seal(folder, manifest)


def is_load_test(folder: Path) -> bool:
    """Whether sealed evidence is from a load test, not a drill. Raises `EvidenceError`."""
    return CRITERIA in bundle.read_manifest(folder).files


def recheck(folder: Path) -> VerificationResult:
    """Check a load test's evidence hashes and recompute its result. Raises `EvidenceError`."""
    found = check_seal(folder)
    try:
        sealed = bundle.read_json(folder / VERDICT, LoadResult)
        criteria = bundle.read_json(folder / CRITERIA, Criteria)
        again = evaluate(folder, criteria, bundle.read_manifest(folder).format)
    except EvidenceError as problem:
        if not found.altered:
            raise
        return replace(found, notes=(str(problem),))
    return replace(
        found,
        notes=() if again.findings else ("no ledger was checked in this load test (--verify)",),
        sealed=sealed.ruling,
        now=again.ruling,
        findings=again.findings,
        differences=tuple(differing(_flatten_result(sealed), _flatten_result(again))),
    )


def _flatten_result(result: LoadResult) -> dict[str, object]:
    """Flatten a load test's result into named values, to compare it with the stored result."""
    # The breakdown and the reason decide nothing, and may improve between releases.
    values = asdict(replace(result, checks=(), findings=(), latency_breakdown=None, reason=""))
    figures = values.pop("figures") | {"undecided": 0}  # earlier evidence has none
    checks = {f"check {n}": f"{c.ruling}, {c.text}" for n, c in enumerate(result.checks, 1)}
    return {**values, **figures, **checks, **{each.checker: each for each in result.findings}}
