"""Decides a load test's checks, allowing for the delay that was measured."""

from __future__ import annotations

import math
from dataclasses import replace
from functools import cache
from typing import Final

from loadtest.client.history import History
from loadtest.evidence.payments import SLOW_MS
from loadtest.evidence.ruling import Ruling
from loadtest.evidence.usage import Limit, Usage
from loadtest.gate import ramp
from loadtest.gate.criteria import (
    Criteria,
    Measurements,
    check_traffic,
    measure_traffic,
    with_backlog,
    with_impact,
    with_unserved,
)
from loadtest.gate.sampling_error import estimate_ranges
from loadtest.verdicts.checks import MeasuredCheck, Status, without_result
from loadtest.verdicts.decide import ABOUT_TIME, WithoutDelay, allow_for_delay, rule
from loadtest.verdicts.formats import Rules
from loadtest.verdicts.metrics import Metric, Trait, metrics_with
from loadtest.verdicts.text import word_source
from loadtest.verdicts.undelayed import UndelayedRun
from loadtest.verdicts.words import phrase

_AFFECTED: Final = {False: ABOUT_TIME, True: metrics_with(Trait.RATE)}
"""The metrics that an estimate can excuse, without and with spare terminals."""


def decide_checks(
    history: History, measured: Measurements, criteria: Criteria, usage: Usage | None, rules: Rules
) -> tuple[list[MeasuredCheck], Limit | None]:
    """Return the decided checks, and what limited the run if that was not the cluster."""

    @cache
    def estimate(spare_terminals: bool) -> tuple[WithoutDelay, float]:
        """Return the checks without the delay, and the rate that a ramp might have sustained."""
        # An own system gets so many terminals that an overloaded generator never reaches some.
        is_own = measured.system is not None
        run = UndelayedRun(history, spare_terminals=spare_terminals, excuses_free_terminals=is_own)
        best = _measure_undelayed(run, measured, criteria, rules, missed)
        checks, rate = check_traffic(best, criteria, rules), best.sustained_rate or 0.0
        return WithoutDelay(run.source, checks, _AFFECTED[spare_terminals]), rate

    checks = check_traffic(measured, criteria, rules)
    missed = {each.metric for each in checks if each.status is Status.MISSED}
    limit = None
    if (rate := measured.sustained_rate) is not None:
        bound = None
        if measured.has_died:
            bound = phrase("cluster_died")
        elif ramp.find_deciding_step(measured.steps) is not None:
            higher = (each for each, best in map(estimate, (False, True)) if best > rate)
            limit = next((each.source for each in higher), None)
            bound = word_source(limit, usage) if limit else None
        checks[0] = ramp.qualify_rate(checks[0], measured.steps, bound)
    if criteria.thresholds.strict:
        return checks, limit
    useful = (spare for spare, metrics in _AFFECTED.items() if missed & metrics)
    checks, source = allow_for_delay(checks, (estimate(each)[0] for each in useful))
    if usage and usage.queued_ms and _has_backlog_for_threads(history):
        # Such a client decides the rate and the latency, whatever the system could do.
        never_sent = set(criteria.thresholds.by_type or ()) - measured.limited_types.keys()
        unknown = [
            replace(each, status=Status.MET, value=math.inf)
            for each in checks
            if each.subject not in never_sent
        ]
        checks, client = allow_for_delay(checks, [WithoutDelay(Limit.GENERATOR, unknown)])
        source = source or client
    if source and not limit and rule(checks) is not Ruling.FAIL:
        limit = source
        remedy = word_source(limit, usage)
        checks.append(replace(without_result(Metric.OUTSIDE_LIMIT, remedy.en), reading=remedy))
    return checks, limit


def _has_backlog_for_threads(history: History) -> bool:
    return any(each.exchange and each.exchange.queued_ms > SLOW_MS for each in history.heard)


def _measure_undelayed(
    run: UndelayedRun, measured: Measurements, criteria: Criteria, rules: Rules, missed: set[Metric]
) -> Measurements:
    """Measure a run again without its delay, as far as the `missed` metrics need that.

    A ramp that delay stopped might have reached any rate, unless a step also fails without it.
    """
    figures = run.measure(measured.figures, rules.measure)
    only_sent = run.unsent > 0 and not run.history.unsent
    needed = replace(criteria, exact_rate=Metric.SERVED_SHARE in missed)
    best = measure_traffic(run.history, figures, needed, rules, only_sent=only_sent)
    if criteria.baseline:
        best = replace(best, ranges=estimate_ranges(run.history))
    if Metric.BACKLOG in missed:
        best = with_backlog(best, run.history, criteria, rules, measured.backlog)
    if Metric.OUTAGE in missed:
        best = with_impact(best, run.history, criteria, measured.system, rules)
    best = replace(best, totals=with_unserved(best.totals, criteria.totals, run.unsent))
    deciding = ramp.find_deciding_step(measured.steps)
    if measured.has_died:
        return replace(best, sustained_rate=0.0)
    complete = ramp.count_complete_steps(figures, criteria.profile)
    later = () if deciding is None else best.steps[deciding:complete]
    max_ms = ramp.step_limits(criteria.thresholds)[Metric.P99]
    if later and all(each.sustained for each in later) and figures.longest_gap_ms <= max_ms:
        return replace(best, sustained_rate=math.inf)
    return best
