"""Verifies sealed evidence: checks the file hashes and recomputes the verdict.

The checkers and metrics are rerun and compared with the sealed results. Facts that only the runner
could observe, such as leaders and fault times, come from its event log.

The manifest is not signed. To detect a rewritten one, store its hash elsewhere.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Final

from loadtest.checkers import Finding
from loadtest.drills import record
from loadtest.drills.verdict import DrillVerdict, Row, Ruling
from loadtest.evidence import bundle
from loadtest.evidence.bundle import EvidenceError

_TOLERANCE_MS: Final = 0.001


@dataclass(frozen=True, slots=True)
class Difference:
    """A recomputed value that differs from the sealed one."""

    what: str
    sealed: str
    now: str


@dataclass(frozen=True, slots=True)
class VerificationResult:
    """The result of verifying an evidence directory.

    `sealed` is None if the sealed verdict is unreadable. `altered`: changed, added and missing
    files. `notes`: why something could not be recomputed.
    """

    folder: str
    seal: str
    files: int
    altered: dict[str, str]
    notes: tuple[str, ...] = ()
    sealed: Ruling | None = None
    now: Ruling | None = None
    findings: tuple[Finding, ...] = ()
    differences: tuple[Difference, ...] = ()

    @property
    def holds(self) -> bool:
        """Whether all files are intact and all recomputed results match."""
        same = self.sealed is not None and self.sealed is self.now
        return same and not self.altered and not self.differences


def check_seal(folder: Path) -> VerificationResult:
    """Compare the files with the manifest. Raises `EvidenceError`."""
    files = len(bundle.read_manifest(folder).files)
    seal = bundle.digest(folder / bundle.MANIFEST)
    return VerificationResult(str(folder), seal, files, bundle.altered(folder))


def verify(folder: Path) -> VerificationResult:
    """Verify a directory. Raises `EvidenceError` if it has no readable evidence."""
    manifest = bundle.read_manifest(folder)
    found = check_seal(folder)
    try:
        sealed = record.read_verdict(folder)
        again = record.judge(folder, record.read_drill(folder).thresholds, manifest.format)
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
    """Reduce a format 1 verdict to what does not depend on that release's wording.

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
            replace(each, question="", notes=(), problems=tuple(map(_facts, each.problems)))
            for each in verdict.findings
        ),
    )


def _facts(problem: str) -> str:
    words = re.findall(r"[\w.-]+", problem)
    return " ".join(word for word in words if any(map(str.isdigit, word)))


def _differences(sealed: DrillVerdict, again: DrillVerdict) -> Iterator[Difference]:
    pairs: tuple[tuple[Mapping[str, object], Mapping[str, object]], ...] = (
        ({"the verdict": sealed.ruling}, {"the verdict": again.ruling}),
        (_by_checker(sealed.findings), _by_checker(again.findings)),
        (_figures(sealed), _figures(again)),
        ({row.what: row for row in sealed.rows}, {row.what: row for row in again.rows}),
    )
    if sealed.latencies:  # earlier evidence has none
        pairs += (({"fault latency": sealed.latencies}, {"fault latency": again.latencies}),)
    for before, after in pairs:
        yield from differing(before, after)


def differing(sealed: Mapping[str, object], again: Mapping[str, object]) -> Iterator[Difference]:
    """The named values that are not the same when recomputed."""
    for name in {**sealed, **again}:
        was, now = sealed.get(name), again.get(name)
        if not _alike(was, now):
            yield Difference(name, _words(was), _words(now))


def _figures(verdict: DrillVerdict) -> dict[str, object]:
    return asdict(verdict.figures) if verdict.figures else {}


def _by_checker(findings: Iterable[Finding]) -> dict[str, Finding]:
    return {finding.checker: finding for finding in findings}


def _words(told: object) -> str:
    match told:
        case None:
            return "missing"
        case Finding():
            return "; ".join((f"{told.verdict}, {told.looked_at:,} compared", *told.problems[:1]))
        case Row():
            return f"{told.value} (threshold {told.limit})" if told.limit else told.value
    return str(told)


def _alike(one: object, other: object) -> bool:
    if isinstance(one, int | float) and isinstance(other, int | float):
        return math.isclose(one, other, rel_tol=0.0, abs_tol=_TOLERANCE_MS)
    return one == other
