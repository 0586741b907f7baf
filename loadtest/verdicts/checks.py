"""A check is a metric, a value and a limit."""

from __future__ import annotations

import enum
from dataclasses import dataclass, field
from typing import Final

from loadtest.checkers import Finding, Verdict
from loadtest.evidence.payments import MAX_REFUSED_PERCENT
from loadtest.evidence.ruling import Ruling
from loadtest.evidence.thresholds import is_at_least, is_at_most


class Metric(enum.StrEnum):
    """What a check measures. The sealed name ends in its unit, unless it is a count."""

    APPROVED = "approved"
    DOWNTIME = "downtime_ms"
    OUTAGE = "outage_ms"
    P50 = "p50_ms"
    P95 = "p95_ms"
    P99 = "p99_ms"
    MAX_LATENCY = "max_latency_ms"
    TIMEOUTS = "timeouts"
    UNKNOWN = "unknown"
    UNSENT = "unsent"
    UNSERVED = "unserved"
    REFUSED = "refused"
    REFUSED_PERCENT = "refused_percent"
    UNDECIDED_PERCENT = "undecided_percent"
    DECLINED_PERCENT = "declined_percent"
    ERROR_PERCENT = "error_percent"
    SERVED_SHARE = "served_share"
    THROUGHPUT = "throughput_per_s"
    SUSTAINED_RATE = "sustained_per_s"
    FINAL_OUTAGES = "final_outages"
    REPLAY_DIFFERENCE = "replay_difference"
    VIOLATIONS = "violations"
    SCENARIO_ERRORS = "scenario_errors"
    CLUSTER_FAULTS = "cluster_faults"
    # Only drills have these.
    FAILED_STEPS = "failed_steps"
    HALTS = "halts"
    UNEXPECTED_LEADER = "unexpected_leader"
    NEEDED_REPAIR = "needed_repair"
    SITUATION = "situation"
    SERVICES = "services"
    RESUMPTION = "resumption_ms"
    STEADY_P50 = "steady_p50_ms"
    P50_RATIO = "p50_ratio"
    OVERLOADS = "overloads"
    GOODPUT = "goodput_percent"
    LEADER_CHANGES = "leader_changes"
    RECOVERY = "recovery_ms"
    ACQUIRERS = "acquirers"
    OUT_AT_ACQUIRERS = "out_at_acquirers"
    CHARGES_WITHOUT_SALE = "charges_without_sale"
    FAILOVER_DECLINES = "failover_declines"
    APPROVAL_GAP = "approval_gap_ms"
    ACQUIRER_P99 = "acquirer_p99_ms"
    ACQUIRER_P99_RATIO = "acquirer_p99_ratio"
    # These have no value. They say why a run cannot pass.
    COMPLETED = "completed"
    EVIDENCE = "evidence"
    LEDGER_CHECK = "ledger_check"
    OUTSIDE_LIMIT = "outside_limit"


MINIMUMS: Final = frozenset(
    {Metric.APPROVED, Metric.SERVED_SHARE, Metric.THROUGHPUT, Metric.SUSTAINED_RATE, Metric.GOODPUT}
    | {Metric.SERVICES, Metric.OVERLOADS, Metric.ACQUIRERS, Metric.OUT_AT_ACQUIRERS}
)
"""The limit of these is a minimum, and that of the others a maximum."""

DEFAULT_LIMITS: Final = {
    Metric.APPROVED: 1,
    Metric.UNKNOWN: 0,
    Metric.UNSENT: 0,
    Metric.REFUSED_PERCENT: MAX_REFUSED_PERCENT,
    Metric.UNDECIDED_PERCENT: MAX_REFUSED_PERCENT,
}
"""What every drill and load test must meet, unless its thresholds say otherwise."""

ABOUT_RATE: Final = frozenset(
    {Metric.SERVED_SHARE, Metric.SUSTAINED_RATE, Metric.THROUGHPUT, Metric.REPLAY_DIFFERENCE}
    | {Metric.UNKNOWN, Metric.UNSENT, Metric.UNSERVED, Metric.ERROR_PERCENT}
)
"""These suffer if the generator does not offer its rate."""

ABOUT_TIME: Final = ABOUT_RATE | (
    {metric for metric in Metric if metric.endswith("_ms")}
    | {Metric.TIMEOUTS, Metric.FAILED_STEPS, Metric.NEEDED_REPAIR}
    | {Metric.GOODPUT, Metric.P50_RATIO, Metric.ACQUIRER_P99_RATIO}
)
"""Delay can explain a miss of these, and of no others."""


class Status(enum.StrEnum):
    """The result of a check.

    DELAYED: it would be met without the measured delay. UNKNOWN: it has no result. VOID: it was
    missed, but depends on something that the run did not do.
    """

    MET = "met"
    MISSED = "missed"
    DELAYED = "delayed"
    UNKNOWN = "unknown"
    VOID = "void"

    @property
    def ruling(self) -> Ruling:
        """The best verdict that a run with such a check can get."""
        return {Status.MET: Ruling.PASS, Status.MISSED: Ruling.FAIL}.get(self, Ruling.INCONCLUSIVE)


@dataclass(frozen=True, slots=True)
class MeasuredCheck:
    """One measurement and its inclusive limit. `subject` tells apart several of one metric.

    `value` is None if it was not measured or has no bound. `without_delay` is the value that made
    the check DELAYED. `detail` is for display only.
    """

    metric: Metric
    status: Status
    value: float | None = None
    limit: float | None = None
    subject: str = ""
    without_delay: float | None = None
    detail: str = field(default="", compare=False)

    @property
    def key(self) -> tuple[Metric, str]:
        """What identifies the check in its run."""
        return self.metric, self.subject


def compare(
    metric: Metric, value: float | None, limit: float, subject: str = "", detail: str = ""
) -> MeasuredCheck:
    """Check a value against its limit. A value that was not measured misses every limit."""
    is_met = is_at_least(value, limit) if metric in MINIMUMS else is_at_most(value, limit)
    status = Status.MET if is_met else Status.MISSED
    return MeasuredCheck(metric, status, value, limit, subject, detail=detail)


def compare_limited(
    *measurements: tuple[Metric, float | None, float | None], subject: str = ""
) -> list[MeasuredCheck]:
    """Check each metric, value and limit, leaving out those without a limit."""
    return [
        compare(metric, value, limit, subject)
        for metric, value, limit in measurements
        if limit is not None
    ]


def limit_or_default(metric: Metric, given: float | None = None) -> float:
    """Return the user's limit, or else the one that drills and load tests share."""
    return DEFAULT_LIMITS[metric] if given is None else given


def without_result(metric: Metric, detail: str) -> MeasuredCheck:
    """Return a check that keeps a run from passing, for the reason in `detail`."""
    return MeasuredCheck(metric, Status.UNKNOWN, detail=detail)


def check_finding(finding: Finding) -> MeasuredCheck:
    """Turn a checker's finding into a check."""
    statuses = {Verdict.PASS: Status.MET, Verdict.FAIL: Status.MISSED}
    counts = f"{finding.affected:,} found, {finding.looked_at:,} compared"
    return MeasuredCheck(
        Metric.VIOLATIONS,
        statuses.get(finding.verdict, Status.UNKNOWN),
        value=None if finding.verdict is Verdict.UNKNOWN else finding.affected,
        limit=0,
        subject=finding.checker,
        detail="; ".join((counts, *finding.problems[:1], *finding.notes)),
    )
