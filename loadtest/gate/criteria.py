"""What a load test must meet, and the checks that its measurements get."""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass, field, replace

from loadtest.client.history import History, Result
from loadtest.evidence.backlog import Backlog, estimate_late_threshold_ms, measure_backlog
from loadtest.evidence.charges import SystemFile
from loadtest.evidence.customers import Conditions, Impact, measure_impact
from loadtest.evidence.metrics import Figures
from loadtest.evidence.outcomes import DECLINED_BY_SYSTEM
from loadtest.evidence.payments import MAX_REFUSED_PERCENT
from loadtest.evidence.requests import sort_by_wait
from loadtest.gate import old_steps, ramp
from loadtest.gate.baseline import Baseline, Workload, check_regressions
from loadtest.gate.sampling_error import Ranges
from loadtest.load.replay.compiler import Totals, add_to
from loadtest.load.replay.script import SETUP_PREFIX
from loadtest.load.schedule import Profile
from loadtest.load.verdict import (
    LoadThresholds,
    list_checks,
    list_undecided_checks,
    share_served_in_time,
)
from loadtest.verdicts.checks import MeasuredCheck, compare
from loadtest.verdicts.formats import Rules
from loadtest.verdicts.metrics import Metric, error_percent
from loadtest.verdicts.periods import split_type_limits
from loadtest.verdicts.request_figures import ByType, list_p99s_over_time
from loadtest.verdicts.requests import check_outage
from loadtest.verdicts.type_limits import check_types, measure_limited_types
from loadtest.verdicts.words import phrase


@dataclass(frozen=True, slots=True)
class Criteria:
    """What a load test must meet. `exact_rate`: the user chose it. `totals`: those of a replay.

    The last fields say how it ended early: by a signal, by another cause that left it `unfinished`,
    or by a failure of its scenario, unless that came only after the load.
    """

    workload: Workload
    profile: Profile
    thresholds: LoadThresholds
    exact_rate: bool = False
    verify: bool = False
    totals: Totals | None = None
    baseline: Baseline | None = None
    interrupted: bool = False
    unfinished: str = ""
    scenario_error: str = ""
    scenario_failed_after_load: bool = False

    interrupted_listing: bool = False
    """Whether the signal came only while an own system's charges were being listed."""

    target: str = ""
    """The name of the tested cluster, for the report."""

    is_live_demo: bool = False
    """Whether the load was that of `kessai demo --live`, whose report has its own title."""

    @property
    def is_ramp(self) -> bool:
        """Whether the load rises until saturation."""
        return self.profile.name == ramp.RAMP.name

    def lasting(self, duration_s: float) -> Criteria:
        """Return the criteria for a steady load that turned out to take this long."""
        return replace(
            self,
            workload=replace(self.workload, duration_s=duration_s),
            profile=replace(self.profile, duration_s=duration_s),
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Measurements:
    """What a load test's checks are about. What does not apply to it is None or empty."""

    figures: Figures
    steps: tuple[ramp.RampStep, ...] = ()
    sustained_rate: float | None = None
    served_share: float | None = None
    totals: Totals | None = None
    ranges: Ranges | None = None
    has_died: bool = False
    system: SystemFile | None = None
    impact: Impact | None = None
    backlog: Backlog | None = None
    limited_types: ByType = field(default_factory=dict)
    limit_checks: tuple[MeasuredCheck, ...] = ()
    """The checks of the limits on types, and of those that a ramp takes from its steps."""


def measure_traffic(
    history: History, figures: Figures, criteria: Criteria, rules: Rules, *, only_sent: bool = False
) -> Measurements:
    """Measure what the criteria need beyond the figures. `only_sent` is for a ramp's steps."""
    profile, limits = criteria.profile, criteria.thresholds
    totals = None if criteria.totals is None else _approved_totals(history)
    limited_types = measure_limited_types(history, figures, limits.by_type, rules)
    measured = Measurements(
        figures=figures,
        totals=totals,
        limited_types=limited_types,
        limit_checks=tuple(check_types(limited_types, limits.by_type)),
    )
    if criteria.is_ramp:
        if rules.judges_each_step:
            steps, checks = ramp.judge_steps(history, figures, profile, limits, only_sent=only_sent)
            _, of_run = split_type_limits(limits.by_type)
            measured = replace(
                measured, limit_checks=(*checks, *check_types(limited_types, of_run))
            )
        else:
            steps = tuple(
                old_steps.measure_steps(
                    history, figures, profile, limits, rules, only_sent=only_sent
                )
            )
        # The rate at which a cluster died is not its capacity.
        has_died = rules.is_unified and ramp.has_died(history, figures)
        rate = 0.0 if has_died else ramp.sustained_rate(steps)
        return replace(measured, steps=steps, sustained_rate=rate, has_died=has_died)
    if criteria.exact_rate:
        has_own_limit = (
            limits.max_error_percent is not None or limits.max_declined_percent is not None
        )
        times_ms = _time_requests(
            history, figures, counts_undecided=has_own_limit or not rules.is_unified
        )
        share = share_served_in_time(times_ms, history, figures, profile, float(rules.is_unified))
        return replace(measured, served_share=share)
    return measured


def _time_requests(
    history: History, figures: Figures, *, counts_undecided: bool
) -> Iterator[tuple[float, float]]:
    """Yield when each request was due, and when it was served; infinity if it never was."""
    for row in sort_by_wait(history, figures.began_ms):
        is_counted = row.is_answered and (counts_undecided or not row.is_undecided)
        # The limit on refusals judges a decline by a user's own system.
        yield row.due_ms, row.heard_ms if is_counted or row.code == DECLINED_BY_SYSTEM else math.inf


def with_backlog(
    measured: Measurements,
    history: History,
    criteria: Criteria,
    rules: Rules,
    recorded: Backlog | None = None,
) -> Measurements:
    """Add the longest backlog. In an estimate, a payment is late as it was in the `recorded` one.

    A ramp has none, because it overloads the system on purpose.
    """
    figures = measured.figures
    if criteria.is_ramp or not (rules.has_load_backlog and figures.payments):
        return measured
    if recorded:
        late_after_ms = recorded.late_after_ms
    else:
        late_after_ms = estimate_late_threshold_ms(list_p99s_over_time(history, figures, rules))
    has_errors = error_percent(figures) > 0 or figures.unknown_at_end or figures.downtime_ongoing
    if has_errors or max(figures.longest_wait_ms, figures.longest_gap_ms) > late_after_ms:
        backlog = measure_backlog(history, figures, figures.began_ms, late_after_ms)
    else:  # no payment was late, which saves a pass over the history
        backlog = Backlog(figures.longest_gap_ms, late_after_ms)
    return replace(measured, backlog=backlog)


def with_impact(
    measured: Measurements,
    history: History,
    criteria: Criteria,
    system: SystemFile | None,
    rules: Rules,
) -> Measurements:
    """Add what the customers of a user's own system met. A ramp overloads it on purpose."""
    if system is None or criteria.is_ramp:
        return measured
    limits = criteria.thresholds
    allowed = [MAX_REFUSED_PERCENT, limits.max_refused_percent, limits.max_error_percent]
    if limits.max_refused:
        allowed.append(100 * limits.max_refused / max(1, measured.figures.slots))
    conditions = Conditions(
        system=system,
        allowed_percent=max(filter(None, allowed)),
        counts_unsent=rules.counts_every_customer,
    )
    return replace(measured, system=system, impact=measure_impact(history, conditions))


def check_traffic(measured: Measurements, criteria: Criteria, rules: Rules) -> list[MeasuredCheck]:
    """Check a load test's rate, thresholds, replay totals and baseline. A ramp's rate is first."""
    figures = measured.figures
    limits = criteria.thresholds
    rate = measured.sustained_rate
    if rate is not None:
        checks = list(ramp.check_ramp(rate, figures, limits, rules, has_died=measured.has_died))
    else:
        checks = list_checks(figures, limits, measured.served_share, rules)
        checks += list_undecided_checks(figures, limits)
        checks += check_outage(measured.impact, limits.max_gap_ms)
        if limits.max_backlog_ms is not None:
            checks.append(_check_backlog(measured.backlog, limits.max_backlog_ms))
    checks += measured.limit_checks
    if measured.totals is not None and criteria.totals is not None:
        checks += _check_totals(measured.totals, criteria.totals)
    if criteria.baseline:
        checks += check_regressions(criteria.baseline, figures, rate, limits, measured.ranges)
    return checks


def _check_backlog(backlog: Backlog | None, limit_ms: float) -> MeasuredCheck:
    if backlog and backlog.cleared_ms is None:
        reading = phrase("not_cleared", backlog.longest_ms)
        return compare(Metric.BACKLOG, None, limit_ms, detail=reading.en, reading=reading)
    return compare(Metric.BACKLOG, backlog.cleared_ms if backlog else None, limit_ms)


def _approved_totals(history: History) -> Totals:
    """Return the count and amount of approved customer transactions per service and type."""
    totals: Totals = {}
    for intent, last in history.customer_calls():
        request = intent.request
        if last and last.result is Result.OK and not request.terminal.startswith(SETUP_PREFIX):
            add_to(totals, request.service, request.type, request.amount_minor)
    return dict(sorted(totals.items()))


def with_unserved(approved: Totals | None, expected: Totals | None, unserved: int) -> Totals | None:
    """Return a replay's totals with what is missing, if that many requests were not served."""
    if approved is None or expected is None:
        return None
    missing = {label: each[0] - approved.get(label, (0, 0))[0] for label, each in expected.items()}
    short = {label: expected[label] for label, count in missing.items() if count > 0}
    return approved | short if sum(missing[label] for label in short) <= unserved else approved


def _check_totals(approved: Totals, expected: Totals) -> Iterator[MeasuredCheck]:
    """Yield checks that the approved counts and amounts match the replayed traffic file."""
    for label in expected | approved:
        got, wanted = approved.get(label, (0, 0)), expected.get(label, (0, 0))
        detail = f"{got[0]:,} of {wanted[0]:,} approved, amount {got[1]:,} of {wanted[1]:,}"
        difference = abs(got[0] - wanted[0]) + abs(got[1] - wanted[1])
        yield compare(Metric.REPLAY_DIFFERENCE, difference, 0, label, detail)
