"""Verifies sealed evidence: checks the file hashes and recomputes the verdict.

The checkers and metrics are rerun and compared with the sealed results. Facts that only the runner
could observe, such as leaders and fault times, come from its event log.

The manifest is not signed. To detect a rewritten one, store its hash elsewhere.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from loadtest.drills.verdict import record
from loadtest.drills.verdict.evaluation import evaluate_folder
from loadtest.drills.verdict.result import DrillVerdict
from loadtest.evidence import bundle
from loadtest.evidence.bundle import EvidenceError
from loadtest.evidence.events import sentence
from loadtest.runs.seal import Difference, VerificationResult, check_seal, differing
from loadtest.verdicts.formats import Rules, rules_of
from loadtest.verdicts.verify import Shown, list_facts


def verify(folder: Path) -> VerificationResult:
    """Check a drill's evidence against its manifest, and recompute its verdict.

    Raises `EvidenceError` if the folder has no readable evidence.
    """
    manifest = bundle.read_manifest(folder)
    found = check_seal(folder)
    try:
        sealed = record.read_verdict(folder)
        again = evaluate_folder(folder, record.read_drill(folder).thresholds, manifest.format)
    except EvidenceError as problem:
        if not found.altered:
            raise
        return replace(found, notes=(str(problem),))
    notes = [] if again.findings else [again.course.unplayed]
    if again.course.reduction:
        notes.append(sentence(again.course.reduction))
    return replace(
        found,
        notes=tuple(notes),
        sealed=sealed.ruling,
        now=again.ruling,
        findings=again.findings,
        differences=tuple(_differences(sealed, again, rules_of(manifest.format))),
    )


def _differences(sealed: DrillVerdict, again: DrillVerdict, rules: Rules) -> Iterator[Difference]:
    """Yield each value that differs between a drill's stored and recomputed verdicts."""
    # Earlier evidence lacks these two.
    if again.acquirers and sealed.acquirers and sealed.acquirers.approval_gap_ms is None:
        again = replace(again, acquirers=replace(again.acquirers, approval_gap_ms=None))
    if not sealed.latencies:
        again = replace(again, latencies=())
    return differing(_list_facts(sealed, rules), _list_facts(again, rules))


def _list_facts(verdict: DrillVerdict, rules: Rules) -> dict[str, object]:
    """Flatten a verdict into named values. Format 1 varied in its rows without a threshold."""
    facts = {
        "the verdict": verdict.ruling,
        **list_facts(verdict.figures, verdict.findings, verdict.measured_checks, rules),
        "acquirers": verdict.acquirers,
        "listing": verdict.listing,
        "impact": verdict.impact,
        "backlog": verdict.backlog,
        "server size": verdict.size,
        "capacity": [each for each in verdict.course.carried if each.saturation],
        "situations": verdict.situation_rows,
        "errors": verdict.errors,
        "losses": verdict.losses,
        "operations": verdict.operations,
        "fault latency": verdict.latencies,
        **{f"type {name}": figures for name, figures in verdict.by_type.items()},
    }
    for row in verdict.rows:
        if rules.needs_payments or row.good is not None:
            text = f"{row.value} (threshold {row.limit})" if row.limit else row.value
            facts[f"row {row.what}" if row.what in facts else row.what] = Shown.of(row.good, text)
    return facts
