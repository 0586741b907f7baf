"""Measures a drill from its evidence."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

from loadtest.checkers import Harm, Verdict, combine_verdicts, count_harm, run_checkers
from loadtest.client.history import History
from loadtest.drills.definition.drill import Thresholds
from loadtest.drills.verdict.acquirer_metrics import (
    AcquirerMetrics,
    count_expected_undecided,
    measure_acquirers,
)
from loadtest.drills.verdict.capacity import judge_states
from loadtest.drills.verdict.checks import Measurements
from loadtest.drills.verdict.summary import RunSummary, with_fault_medians
from loadtest.evidence.backlog import Backlog, find_late_threshold_ms, measure_backlog
from loadtest.evidence.charges import SystemFile
from loadtest.evidence.customers import Conditions, Impact, measure_impact
from loadtest.evidence.downtime import DowntimeEnd, downtime_horizon, ended_by
from loadtest.evidence.earlier_payments import FollowUpAnswers
from loadtest.evidence.events import AnyEvent, Healed, SituationsPlanned
from loadtest.evidence.ledger import Evidence
from loadtest.evidence.losses import Loss, explain_run, list_commands
from loadtest.evidence.metrics import Figures, payments_of
from loadtest.evidence.operations import list_states, measure_operations
from loadtest.evidence.repairs import split_downtime
from loadtest.evidence.situations import Situation
from loadtest.evidence.target import CLUSTER, RunTarget
from loadtest.verdicts.formats import Rules
from loadtest.verdicts.metrics import Metric
from loadtest.verdicts.request_figures import (
    ByType,
)
from loadtest.verdicts.situations import judge_situations
from loadtest.verdicts.type_limits import (
    measure_limited_types,
)


def find_conditions(
    system: SystemFile,
    thresholds: Thresholds,
    summary: RunSummary,
    events: Sequence[AnyEvent],
    history: History,
) -> Conditions:
    """Return what the outages of a drill on a user's own system are measured against."""
    repairs = (event for event in events if isinstance(event, Healed))
    return Conditions(
        system=system,
        allowed_percent=thresholds.allowed_refused_percent(len(history.intents)),
        steady_ms=-math.inf if summary.steady_ms is None else summary.steady_ms,
        disturbed_ms=summary.disturbed[0],
        repairs=[(event.began_ms or event.at_ms, event.at_ms) for event in repairs],
        commands=[(command.from_ms, command.to_ms) for command in list_commands(events)],
    )


@dataclass(frozen=True, slots=True)
class RecordedDrill:
    """A drill's evidence and rules. Its parts can also be measured on a history without delay."""

    thresholds: Thresholds
    summary: RunSummary
    evidence: Evidence
    events: Sequence[AnyEvent]
    rules: Rules
    target: RunTarget = CLUSTER

    def measure(self) -> Measurements:
        """Measure the recorded history, and run the checkers. Raises `NothingMeasured`."""
        history = self.evidence.history
        figures = self.measure_figures(history)
        payments = payments_of(history)
        until_ms = downtime_horizon(history, payments, figures.stopped_ms)
        impact = self.measure_impact(history)
        summary = replace(
            self.with_medians(self.summary, history, figures),
            resumed_ms=self.rules.measure_resumption(history, self.summary.healed_ms),
            downtime_parts=split_downtime(payments, self.events, until_ms),
            needed_repair=self.needed_repair(figures, impact),
        )
        if figures.undecided and self.rules.is_unified:
            counts_failover = self.thresholds.failover_declines is not None
            expected = count_expected_undecided(self.evidence, self.events, counts_failover)
            summary = replace(summary, expected_undecided=expected)
        evidence = replace(self.evidence, before_format_3=self.rules.has_early_checkers)
        findings = run_checkers(evidence)
        losses: tuple[Loss, ...] = ()
        if self.rules.judges_customers and combine_verdicts(findings) is Verdict.FAIL:
            losses = explain_run(history, evidence.charges, self.events, figures.began_ms)
        known = None if count_harm(findings, Harm.LOST) is None else losses
        periods = impact.periods if impact else ()
        follow_ups = None
        if self.rules.has(Metric.EARLIER_DECLINED) and list_states(self.events):
            follow_ups = FollowUpAnswers(history, self.events)
        operations = measure_operations(self.events, payments, periods, known, until_ms, follow_ups)
        return Measurements(
            figures,
            summary,
            findings,
            self.measure_acquirers(history),
            target=self.target,
            impact=impact,
            situations=judge_situations(
                self._planned,
                evidence,
                has_faults=self._has_faults,
                system=self.target.system if self.rules.needs_answered_retries else None,
            ),
            losses=losses,
            operations=tuple(operations),
            limited_types=self.measure_limited_types(history, figures),
            backlog=self.measure_backlog(history, figures),
            states=judge_states(summary.carried, evidence, figures, self.thresholds),
        )

    def measure_backlog(self, history: History, figures: Figures) -> Backlog | None:
        """Measure the backlog, against the recorded latency; None without a fault or a payment."""
        summary = self.summary
        fault_ms = summary.disturbed_from_ms
        if fault_ms is None or not figures.payments or not self.rules.has(Metric.BACKLOG):
            return None
        steady_ms = figures.began_ms if summary.steady_ms is None else summary.steady_ms
        late_after_ms = find_late_threshold_ms(self.evidence.history, steady_ms, fault_ms)
        return measure_backlog(history, figures, fault_ms, late_after_ms)

    def measure_limited_types(self, history: History, figures: Figures) -> ByType:
        """Measure the types of request that have limits of their own."""
        limits, steady_ms = self.thresholds.by_type, self.summary.steady_ms
        return measure_limited_types(history, figures, limits, self.rules, steady_ms)

    def needed_repair(self, figures: Figures, impact: Impact | None) -> bool:
        """Whether it was a repair that ended the downtime, or the outage of some customers."""
        ending = ended_by(figures.longest_gap_at_ms, figures.longest_gap_ms, self.events)
        has_waited = ending is DowntimeEnd.REPAIR or bool(impact and impact.needed_repair)
        return has_waited and not figures.downtime_ongoing

    @property
    def _planned(self) -> list[Situation]:
        plans = (event for event in self.events if isinstance(event, SituationsPlanned))
        return [situation for plan in plans for situation in plan.situations]

    @property
    def _has_faults(self) -> bool:
        return self.summary.disturbed_from_ms is not None

    def measure_figures(self, history: History) -> Figures:
        """Compute the figures from the first steady state. Raises `NothingMeasured`."""
        disturbed = self.summary.disturbed
        if not self._has_faults and self.rules.needs_payments:
            disturbed = -math.inf, math.inf  # the longest wait is then that of the run
        return self.rules.measure(history, self.summary.steady_ms, disturbed)

    def measure_impact(self, history: History) -> Impact | None:
        """Measure what the customers of a user's own system met; None for a cluster."""
        if self.target.system is None or not self.rules.judges_customers:
            return None
        if self._planned and self.summary.steady_ms is None and not self._has_faults:
            return None  # `retries` keeps its terminals waiting on purpose
        conditions = find_conditions(
            self.target.system, self.thresholds, self.summary, self.events, history
        )
        conditions = replace(conditions, counts_unsent=self.rules.counts_every_customer)
        if self.rules.judges_from_full_rate and (fit := self.summary.fit):
            conditions = replace(conditions, steady_ms=min(conditions.steady_ms, fit.at_ms))
        if self.rules.spares_follow_up_sample and list_states(self.events):
            declines = FollowUpAnswers(history, self.events).list_sampled_declines()
            conditions = replace(conditions, sampled_declines=tuple(declines))
        return measure_impact(history, conditions)

    def measure_acquirers(self, history: History) -> AcquirerMetrics | None:
        """Compute the metrics about acquirers, if the topology has any."""
        evidence = replace(self.evidence, history=history)
        return measure_acquirers(evidence, self.events, self.summary.steady_ms)

    def with_medians(self, summary: RunSummary, history: History, figures: Figures) -> RunSummary:
        """Add the median latencies before and during the faults, if a threshold needs them."""
        if self.thresholds.p50_ratio is None and self.thresholds.steady_p50_ms is None:
            return summary
        after_ms = self.thresholds.p50_after_ms
        return with_fault_medians(summary, payments_of(history), after_ms, figures.stopped_ms)
