"""Verifies sealed evidence: checks the file hashes and recomputes the verdict.

The checkers and metrics are rerun and compared with the sealed results. Facts that only the runner
could observe, such as leaders and fault times, come from its event log.

The manifest is not signed. To detect a rewritten one, store its hash elsewhere.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import asdict, replace
from pathlib import Path

from loadtest.checkers import Finding
from loadtest.drills import record
from loadtest.drills.verdict import DrillVerdict, Row
from loadtest.evidence import bundle
from loadtest.evidence.bundle import EvidenceError
from loadtest.runs.seal import Difference, VerificationResult, check_seal, describe_value, differing


def verify(folder: Path) -> VerificationResult:
    """Check a drill's evidence against its manifest, and recompute its verdict.

    Raises `EvidenceError` if the folder has no readable evidence.
    """
    manifest = bundle.read_manifest(folder)
    found = check_seal(folder)
    try:
        sealed = record.read_verdict(folder)
        again = record.evaluate_folder(
            folder, record.read_drill(folder).thresholds, manifest.format
        )
    except EvidenceError as problem:
        if not found.altered:
            raise
        return replace(found, notes=(str(problem),))
    compared = (
        map(_without_commentary, (sealed, again)) if manifest.format == 1 else (sealed, again)
    )
    return replace(
        found,
        notes=() if again.findings else (again.course.unplayed,),
        sealed=sealed.ruling,
        now=again.ruling,
        findings=again.findings,
        differences=tuple(_differences(*compared)),
    )


def _without_commentary(verdict: DrillVerdict) -> DrillVerdict:
    """Strip release-specific wording from an old (format 1) drill verdict, for comparison.

    Rows without a threshold, questions and notes are dropped. Of each problem, the words with a
    digit remain: its keys, nodes, indexes and amounts.
    """
    return replace(
        verdict,
        figures=verdict.figures and replace(verdict.figures, slow=0),  # not always stored
        rows=tuple(
            replace(row, value=row.value.replace(" a second, ", " requests/s, "))
            for row in verdict.rows
            if row.good is not None
        ),
        findings=tuple(
            replace(
                each,
                question="",
                notes=(),
                problems=tuple(map(_extract_numbers_and_ids, each.problems)),
            )
            for each in verdict.findings
        ),
    )


def _extract_numbers_and_ids(problem: str) -> str:
    """Keep only the words with a digit in a checker's message, so that wording is ignored."""
    words = re.findall(r"[\w.-]+", problem)
    return " ".join(word for word in words if any(map(str.isdigit, word)))


def _differences(sealed: DrillVerdict, again: DrillVerdict) -> Iterator[Difference]:
    """Yield each value that differs between a drill's stored and recomputed verdicts."""
    acquirers = again.acquirers
    if acquirers and sealed.acquirers and sealed.acquirers.approval_gap_ms is None:
        acquirers = replace(acquirers, approval_gap_ms=None)  # earlier evidence has none
    pairs: tuple[tuple[Mapping[str, object], Mapping[str, object]], ...] = (
        ({"the verdict": sealed.ruling}, {"the verdict": again.ruling}),
        (_by_checker(sealed.findings), _by_checker(again.findings)),
        (_figures(sealed), _figures(again)),
        ({"acquirers": sealed.acquirers}, {"acquirers": acquirers}),
        ({row.what: row for row in sealed.rows}, {row.what: row for row in again.rows}),
    )
    if sealed.latencies:  # earlier evidence has none
        pairs += (({"fault latency": sealed.latencies}, {"fault latency": again.latencies}),)
    for before, after in pairs:
        yield from differing(before, after, _format_value)


def _figures(verdict: DrillVerdict) -> dict[str, object]:
    """Return a verdict's metrics by name; empty if it has none."""
    return asdict(replace(verdict.figures, undecided=0)) if verdict.figures else {}


def _by_checker(findings: Iterable[Finding]) -> dict[str, Finding]:
    """Return the invariant checkers' findings, keyed by checker name."""
    return {finding.checker: finding for finding in findings}


def _format_value(value: object) -> str:
    """Format a drill verdict's row or other value for the evidence verification report."""
    if isinstance(value, Row):
        return f"{value.value} (threshold {value.limit})" if value.limit else value.value
    return describe_value(value)
