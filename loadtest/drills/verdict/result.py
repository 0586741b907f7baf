"""Computes a drill's verdict from its measurements and thresholds (docs/verdicts.md)."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field, replace

from deploy.operations.outage_model import OutageAccount
from loadtest.checkers import Finding
from loadtest.drills.definition.drill import Thresholds
from loadtest.drills.verdict.acquirer_metrics import AcquirerMetrics
from loadtest.drills.verdict.capacity import with_rulings
from loadtest.drills.verdict.checks import Measurements, list_checks
from loadtest.drills.verdict.halts import Halts
from loadtest.drills.verdict.rows import Row as Row
from loadtest.drills.verdict.rows import RowMaker
from loadtest.drills.verdict.summary import RunSummary as RunSummary
from loadtest.drills.verdict.summary import summarise_events as summarise_events
from loadtest.drills.verdict.table import list_rows
from loadtest.evidence.backlog import Backlog
from loadtest.evidence.breakdown import LatencyBreakdown
from loadtest.evidence.bundle import FORMAT
from loadtest.evidence.charges import Listing
from loadtest.evidence.customers import Impact
from loadtest.evidence.errors import ErrorCount
from loadtest.evidence.latency import FaultLatency
from loadtest.evidence.losses import Loss
from loadtest.evidence.metrics import Figures
from loadtest.evidence.operations import OperationResult
from loadtest.evidence.ruling import Ruling
from loadtest.evidence.situations import Situation
from loadtest.evidence.target import RunTarget
from loadtest.evidence.usage import Limit, Usage
from loadtest.verdicts.checks import MeasuredCheck, Status
from loadtest.verdicts.claims import Claim, Scope, list_claims
from loadtest.verdicts.decide import WithoutDelay, allow_for_delay, rule
from loadtest.verdicts.formats import rules_of
from loadtest.verdicts.request_figures import (
    ByType,
)
from loadtest.verdicts.server_size import ServerSize, estimate_size
from loadtest.verdicts.situations import SituationResult
from loadtest.verdicts.text import describe_source
from loadtest.verdicts.wrong_payments import Example


@dataclass(frozen=True, slots=True)
class DrillVerdict:
    """A drill's result with its metrics and findings, as stored in `verdict.json`.

    `figures` is None if no load was measured, and `acquirers` also if the topology has none.
    `reason` says why the drill is inconclusive, and `limited_by` names it if it is such a limit.
    `rows` displays `measured_checks`, which evidence before format 6 lacks. `listing` is set for a
    user's own system, and so is `impact` from format 8 on.
    """

    ruling: Ruling
    rows: tuple[Row, ...]
    findings: tuple[Finding, ...]
    figures: Figures | None = None
    course: RunSummary = field(default_factory=RunSummary)
    latencies: tuple[FaultLatency, ...] = ()
    latency_breakdown: LatencyBreakdown | None = None
    acquirers: AcquirerMetrics | None = None
    reason: str = ""
    limited_by: Limit | None = None
    usage: Usage | None = None
    measured_checks: tuple[MeasuredCheck, ...] = ()
    listing: Listing | None = None
    impact: Impact | None = None
    situations: tuple[SituationResult, ...] = ()
    losses: tuple[Loss, ...] = ()
    operations: tuple[OperationResult, ...] = ()
    warnings: tuple[str, ...] = ()
    claims: tuple[Claim, ...] = ()
    errors: tuple[ErrorCount, ...] = ()
    examples: tuple[Example, ...] = ()
    ordinary: SituationResult | None = None
    by_type: ByType = field(default_factory=dict)
    backlog: Backlog | None = None
    size: ServerSize | None = None
    paused_ms: float = 0.0
    """The part of the downtime in which the generator stood still, if that is most of it."""
    outage_account: OutageAccount | None = None
    """The outages of a Kessai cluster, which decide nothing. Evidence before format 11 has none."""

    @property
    def situation_rows(self) -> tuple[SituationResult, ...]:
        """The result of any ordinary payments, and then those of the provoked `situations`."""
        return (self.ordinary, *self.situations) if self.ordinary else self.situations

    @property
    def partial_outage_ms(self) -> float | None:
        """The outage of some customers, if that was clearly longer than the downtime."""
        if self.impact and self.figures and self.impact.exceeds(self.figures.longest_gap_ms):
            return self.impact.outage_ms
        return None

    @property
    def is_only_provoked(self) -> bool:
        """Whether the drill was `retries`, whose result is its situations."""
        return bool(self.situations) and self.impact is None


def compute_verdict(
    thresholds: Thresholds,
    measured: Measurements,
    evidence_format: int = FORMAT,
    *,
    estimates: Iterable[WithoutDelay] = (),
    usage: Usage | None = None,
) -> DrillVerdict:
    """Decide a drill's checks, allowing for the delay in `estimates`, and lay out the result."""
    rules = rules_of(evidence_format)
    summary, target = measured.summary, measured.target
    checks = list_checks(thresholds, measured, rules)
    checks, source = allow_for_delay(checks, () if thresholds.strict else estimates)
    if measured.states:
        summary = replace(summary, carried=with_rulings(measured.states, checks))
        measured = replace(measured, summary=summary)
    hides_void = rules.is_unified or (rules.names_limits and summary.unplayed)
    maker = RowMaker(checks, shows_void=not hides_void)
    ordinary = next((e for e in measured.situations if e.situation is Situation.ORDINARY), None)
    verdict = DrillVerdict(
        ruling=rule(checks),
        rows=tuple(list_rows(maker, thresholds, measured, rules)),
        findings=measured.findings,
        figures=measured.figures,
        course=_with_halts(summary, measured.halts) if measured.halts else summary,
        acquirers=measured.acquirers,
        usage=usage,
        listing=target.listing,
        impact=measured.impact,
        situations=tuple(each for each in measured.situations if each is not ordinary),
        ordinary=ordinary,
        backlog=measured.backlog,
        size=estimate_size(summary.carried) if summary.is_complete else None,
        losses=measured.losses,
        operations=measured.operations,
        measured_checks=tuple(checks),
        warnings=target.warnings,
    )
    verdict = with_claims(verdict, thresholds, target)
    if verdict.ruling is not Ruling.INCONCLUSIVE:
        return verdict
    reasons = [each.detail for each in checks if each.status is Status.UNKNOWN][:1]
    if source:
        missed = [f"{row.label}: {row.value} (threshold {row.limit})" for row in maker.delayed]
        missed += [each.detail for each in checks if each.status is Status.DELAYED and each.detail]
        remedy = describe_source(source, usage)
        reasons.append(f"{remedy}. That delay explains what was missed: {'; '.join(missed)}")
    return replace(verdict, reason="; ".join(reasons), limited_by=source or summary.stopped_by)


def with_claims(verdict: DrillVerdict, thresholds: Thresholds, target: RunTarget) -> DrillVerdict:
    """Add what a drill on a user's own system has checked, and what it has not."""
    if not (target.system and target.listing):
        return verdict
    scope = Scope(
        system=target.system,
        listing=target.listing,
        findings=verdict.findings,
        impact=verdict.impact,
        situations=verdict.situations,
        skipped=verdict.course.skipped,
        observed=verdict.course.observed,
        operations=verdict.operations,
        has_downtime_limit=thresholds.longest_gap_ms is not None,
    )
    return replace(verdict, claims=list_claims(scope))


def _with_halts(summary: RunSummary, halts: Halts) -> RunSummary:
    """Add the unexplained halts to the summary's text about what failed."""
    problems = [f"{n} halted without an injected cause: {why}" for n, why in halts.reasons.items()]
    return replace(summary, broken="; ".join([*summary.failed_steps, *problems]))
