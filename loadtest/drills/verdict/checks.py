"""Turns a drill's thresholds, measurements and events into checks."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from loadtest.checkers import Finding
from loadtest.client.services import OFFERED
from loadtest.drills.definition.drill import Thresholds
from loadtest.drills.verdict.acquirer_metrics import AcquirerMetrics
from loadtest.drills.verdict.capacity import JudgedState
from loadtest.drills.verdict.halts import Halts
from loadtest.drills.verdict.summary import NOBODY, RunSummary
from loadtest.evidence.backlog import Backlog
from loadtest.evidence.customers import Impact
from loadtest.evidence.losses import Loss
from loadtest.evidence.metrics import Figures
from loadtest.evidence.operations import OperationResult
from loadtest.evidence.target import CLUSTER, RunTarget
from loadtest.verdicts.checks import (
    MeasuredCheck,
    Status,
    check_finding,
    compare,
    compare_limited,
    limit_or_default,
    without_result,
)
from loadtest.verdicts.formats import Rules
from loadtest.verdicts.metrics import LATENCIES, Metric, Trait, metrics_with
from loadtest.verdicts.periods import PERIOD_METRICS, split_type_limits
from loadtest.verdicts.request_figures import (
    ByType,
)
from loadtest.verdicts.requests import check_outage, check_requests
from loadtest.verdicts.situations import SituationResult
from loadtest.verdicts.type_limits import (
    check_types,
)

_PROVEN: Final = metrics_with(Trait.PROVEN)
_FIRST_CHECKS: Final = (
    Metric.DOWNTIME,
    Metric.P99,
    Metric.MAX_LATENCY,
    Metric.TIMEOUTS,
    Metric.UNKNOWN,
    Metric.UNSERVED,
    Metric.APPROVED,
    Metric.REFUSED_PERCENT,
)
"""The released order of the checks on requests. Any others follow them."""


@dataclass(frozen=True, slots=True)
class Measurements:
    """What a drill's checks are about. None means that it was not measured."""

    figures: Figures | None
    summary: RunSummary
    findings: tuple[Finding, ...]
    acquirers: AcquirerMetrics | None = None
    halts: Halts | None = None
    target: RunTarget = CLUSTER
    impact: Impact | None = None
    situations: tuple[SituationResult, ...] = ()
    losses: tuple[Loss, ...] = ()
    operations: tuple[OperationResult, ...] = ()
    limited_types: ByType = field(default_factory=dict)
    backlog: Backlog | None = None
    states: tuple[JudgedState, ...] = ()


def list_checks(
    thresholds: Thresholds, measured: Measurements, rules: Rules
) -> list[MeasuredCheck]:
    """Return all checks of a drill, before any allowance for delay."""
    checks = list(_check_course(measured))
    if measured.figures:
        checks += _check_requests(thresholds, measured.figures, measured.summary, rules)
        checks += _check_types(thresholds, measured)
        cleared_ms = measured.backlog.cleared_ms if measured.backlog else None
        checks += compare_limited((Metric.BACKLOG, cleared_ms, thresholds.max_backlog_ms))
        checks += check_outage(measured.impact, thresholds.longest_gap_ms)
        checks += (
            compare(Metric.OUTAGE, None, thresholds.longest_gap_ms or 0.0, str(number))
            for number, operation in enumerate(measured.operations, 1)
            if not operation.is_outage_over  # the next command may be all that ended it
        )
        checks += _check_earlier_payments(measured.operations)
        if thresholds.failover:
            has_waited = measured.summary.needed_repair or measured.figures.downtime_ongoing
            checks.append(compare(Metric.NEEDED_REPAIR, int(has_waited), 0))
        checks += _check_steps(thresholds, measured.summary, rules)
        checks += (check for state in measured.states for check in state.checks)
        checks += _check_acquirers(thresholds, measured.acquirers)
    checks += [result.to_check() for result in measured.situations]
    void = _find_void_metrics(checks, measured.summary, rules)
    if measured.target.is_unrepaired:
        # A system cannot be blamed for an outage that the user's command kept up.
        void = set(Metric)
    checks = [
        replace(e, status=Status.VOID) if e.status is Status.MISSED and e.metric in void else e
        for e in checks
    ]
    if halts := measured.halts:
        if halts.incomplete and not halts.reasons:
            why = f"cannot tell whether a node halted: {halts.describe_gaps()}"
            checks.append(without_result(Metric.HALTS, why))
        else:
            checks.append(compare(Metric.HALTS, len(halts.reasons), 0))
    return checks


def _find_void_metrics(
    checks: Sequence[MeasuredCheck], summary: RunSummary, rules: Rules
) -> set[Metric]:
    """Return the metrics whose misses say nothing, because the drill did not run as written."""
    # A cluster cannot be blamed for not reacting to a fault that had no effect.
    is_ineffective = any(each.took_effect is False for each in summary.observed)
    proven = _PROVEN - {Metric.FAILED_STEPS} if is_ineffective else _PROVEN
    if not rules.is_unified:
        if any(each.status is Status.MISSED and each.metric in proven for each in checks):
            return set()
        has_gaps = any(each.status is Status.UNKNOWN for each in checks)
        return set(Metric) - proven if has_gaps else set()
    if not (summary.unplayed or summary.failed_steps):
        return set()
    # Until it has begun, a drill overloads the cluster on purpose, to fit its rate.
    has_begun = summary.steady_ms is not None or summary.disturbed_from_ms is not None
    measured = {each.metric for each in checks if each.value is not None} | {
        Metric.DOWNTIME,
        Metric.OUTAGE,
    }
    return set(Metric) - proven - (metrics_with(Trait.SUFFERED) & measured if has_begun else set())


def _check_course(measured: Measurements) -> Iterator[MeasuredCheck]:
    """Check that the drill ran to its end, its steps, and what the checkers found."""
    summary = measured.summary
    if summary.unplayed:
        yield without_result(Metric.COMPLETED, summary.unplayed)
    failed = summary.failed_steps
    # Evidence seals this value as 0 or 1.
    yield compare(Metric.FAILED_STEPS, min(1, len(failed)), 0, detail="; ".join(failed))
    for each in measured.findings:
        checked = check_finding(each)
        why = each.notes[-1] if each.notes else f"the check {each.checker} reached no result"
        yield replace(checked, detail=why) if checked.status is Status.UNKNOWN else checked
    if measured.figures is None or not measured.findings:
        yield without_result(Metric.EVIDENCE, "no load was measured")


def _check_earlier_payments(operations: Sequence[OperationResult]) -> Iterator[MeasuredCheck]:
    """Count the declines that chance does not explain. The subject is the operation's number."""
    for number, operation in enumerate(operations, 1):
        if results := operation.earlier_payments:
            declined = sum(each.declined for each in results if each.has_failed)
            yield compare(Metric.EARLIER_DECLINED, declined, 0, str(number))


def count_expected_refusals(thresholds: Thresholds, figures: Figures) -> int:
    """Count the refusals for services that the thresholds allow to stop."""
    is_limited = thresholds.services is not None and thresholds.services < len(OFFERED)
    return figures.restricted if is_limited else 0


def has_data(metric: Metric, figures: Figures, rules: Rules) -> bool:
    """Whether a figure rests on any payment, if it is a downtime or a latency."""
    amounts: dict[Metric, float] = dict.fromkeys(LATENCIES, figures.payments)
    amounts[Metric.DOWNTIME] = figures.payments or figures.longest_gap_ms
    amounts[Metric.MAX_LATENCY] = figures.longest_wait_ms
    return metric not in amounts or amounts[metric] > 0 or not rules.needs_payments


def _check_requests(
    thresholds: Thresholds, figures: Figures, summary: RunSummary, rules: Rules
) -> list[MeasuredCheck]:
    """Check the downtime, latency and errors that terminals saw."""
    limits = _list_request_limits(thresholds, figures, rules)
    if thresholds.at_peak:
        limits = {metric: limit for metric, limit in limits.items() if metric not in PERIOD_METRICS}
    checks = check_requests(
        figures,
        limits,
        without_data=[metric for metric in limits if not has_data(metric, figures, rules)],
        expected_refusals=count_expected_refusals(thresholds, figures),
        expected_undecided=summary.expected_undecided,
    )
    if figures.unknown_at_end and limits.get(Metric.UNKNOWN) != 0:
        # As with `load --verify`: a limit may allow them, but nobody knows what they were charged.
        detail = f"{figures.unknown_at_end:,} outcomes are still unknown"
        checks.append(without_result(Metric.LEDGER_CHECK, detail))
    return checks


def _list_request_limits(
    thresholds: Thresholds, figures: Figures, rules: Rules
) -> dict[Metric, float | None]:
    """Return the drill's own limits, and the defaults of its evidence format."""
    given = thresholds.given_limits
    limits: dict[Metric, float | None] = dict.fromkeys(_FIRST_CHECKS) | thresholds.limits
    # A drill's released default for unsent requests is `unserved`, which includes unknown outcomes.
    if Metric.UNSENT in limits and Metric.UNSENT not in given:
        if Metric.UNSERVED in given or not rules.is_unified:
            del limits[Metric.UNSENT]
        elif Metric.UNKNOWN not in given:
            limits[Metric.UNSERVED] = limits.pop(Metric.UNSENT)
    if rules.needs_payments:
        limits[Metric.APPROVED] = limit_or_default(Metric.APPROVED)
    else:
        del limits[Metric.REFUSED_PERCENT]
    if not (rules.is_unified and figures.undecided):
        limits[Metric.UNDECIDED_PERCENT] = None
    elif Metric.DECLINED_PERCENT not in given:
        default = limit_or_default(Metric.UNDECIDED_PERCENT, thresholds.max_error_percent)
        limits.setdefault(Metric.UNDECIDED_PERCENT, default)
    return limits


def _check_types(thresholds: Thresholds, measured: Measurements) -> Iterator[MeasuredCheck]:
    limits = split_type_limits(thresholds.by_type)[1] if thresholds.at_peak else thresholds.by_type
    for check in check_types(measured.limited_types, limits):
        # A drill that was stopped early may have had no time to send a rare type.
        is_void = check.value is None and bool(measured.summary.unplayed)
        yield replace(check, status=Status.VOID) if is_void else check


def _check_steps(
    thresholds: Thresholds, summary: RunSummary, rules: Rules
) -> Iterator[MeasuredCheck]:
    """Check what the steps measured. The subject of a repeated step is its number, from 1."""
    if thresholds.new_leader is not None:
        has_leader = summary.leader_after != NOBODY or not rules.needs_payments
        has_changed = summary.epoch_before != summary.epoch_after
        is_expected = has_leader and has_changed is thresholds.new_leader
        yield compare(Metric.UNEXPECTED_LEADER, int(not is_expected), 0)
    yield from compare_limited(
        (Metric.RESUMPTION, summary.resumed_ms, thresholds.resumed_ms),
        (Metric.STEADY_P50, summary.steady_p50_ms, thresholds.steady_p50_ms),
        (Metric.SERVICES, summary.services or 0, thresholds.services),
    )
    if thresholds.p50_ratio is not None:
        ratio = None
        if summary.steady_p50_ms and summary.fault_p50_ms is not None:
            ratio = summary.fault_p50_ms / summary.steady_p50_ms
        yield compare(Metric.P50_RATIO, ratio, thresholds.p50_ratio)
    if thresholds.at_peak and not summary.carried:  # the limits must not go unchecked
        yield compare(Metric.SUSTAINED_RATE, None, 0)
    for number, capacity in enumerate(summary.carried, 1):
        if capacity.saturation:  # it is among the `states`
            continue
        checked = compare(Metric.SUSTAINED_RATE, capacity.rate, capacity.peak, str(number))
        is_delayed = capacity.inconclusive and not thresholds.strict
        yield replace(checked, status=Status.DELAYED) if is_delayed else checked
    if {thresholds.goodput_percent, thresholds.recovery_ms, thresholds.leader_changes} != {None}:
        yield compare(Metric.OVERLOADS, len(summary.overloads), 1)
    for number, each in enumerate(summary.overloads, 1):
        recovery_ms = None if each.recovery_s is None else 1000 * each.recovery_s
        yield from compare_limited(
            (Metric.GOODPUT, 100 * each.goodput / each.peak, thresholds.goodput_percent),
            (Metric.LEADER_CHANGES, each.leader_changes, thresholds.leader_changes),
            (Metric.RECOVERY, recovery_ms, thresholds.recovery_ms),
            subject=str(number),
        )


def _check_acquirers(
    thresholds: Thresholds, metrics: AcquirerMetrics | None
) -> Iterator[MeasuredCheck]:
    """Check the metrics about acquirers. Without any, a threshold on them is missed."""
    if metrics is None:
        if thresholds.about_acquirers:
            yield compare(Metric.ACQUIRERS, 0, 1)
        return
    if metrics.without_sale is not None:
        yield compare(Metric.CHARGES_WITHOUT_SALE, len(metrics.without_sale), 0)
    yield from compare_limited(
        (Metric.OUT_AT_ACQUIRERS, metrics.out_at_fault, thresholds.out_at_acquirers),
        (Metric.FAILOVER_DECLINES, metrics.failover_declines, thresholds.failover_declines),
        (Metric.APPROVAL_GAP, metrics.approval_gap_ms, thresholds.approval_gap_ms),
    )
    for each in metrics.latencies:
        p99_ms = each.overall.p99_ms if each.overall else None
        max_ratio = None if each.has_fault else thresholds.healthy_p99_ratio
        yield from compare_limited(
            (Metric.ACQUIRER_P99, p99_ms, thresholds.acquirer_p99_ms),
            (Metric.ACQUIRER_P99_RATIO, each.p99_ratio, max_ratio),
            subject=each.name,
        )
    if thresholds.healthy_p99_ratio and all(each.has_fault for each in metrics.latencies):
        yield compare(Metric.ACQUIRERS, 0, 1)
