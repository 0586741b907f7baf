"""Decides a load test's checks as evidence formats 2 to 5 did, so that they can be verified."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace

from deploy.bilingual import BilingualText
from loadtest.client.history import History, Result
from loadtest.evidence.attribution import attribute
from loadtest.evidence.books import AcquirerBooks
from loadtest.evidence.interference import Interference, find_limit
from loadtest.evidence.ruling import Ruling
from loadtest.evidence.usage import REMEDIES, Limit
from loadtest.gate import old_steps, ramp
from loadtest.gate.criteria import Criteria, Measurements, check_traffic, with_unserved
from loadtest.verdicts.checks import MeasuredCheck, Status, without_result
from loadtest.verdicts.decide import WithoutDelay, allow_for_delay, rule
from loadtest.verdicts.formats import Rules
from loadtest.verdicts.metrics import Metric


def decide_checks(
    history: History,
    measured: Measurements,
    criteria: Criteria,
    acquirers: Sequence[AcquirerBooks],
    rules: Rules,
) -> tuple[list[MeasuredCheck], Limit | None]:
    """Return the decided checks, and what limited the run if that was not the cluster."""
    checks = check_traffic(measured, criteria, rules)
    limit = None
    if criteria.is_ramp:
        if rules.excuses_crowding:
            limit = _find_ramp_limit(history, measured, criteria, acquirers, rules)
        checks[0] = ramp.qualify_rate(
            checks[0], measured.steps, BilingualText(*REMEDIES[limit]) if limit else None
        )
        if limit and checks[0].status is Status.MISSED:
            checks[0] = replace(checks[0], status=Status.DELAYED)
    if not rules.excuses_crowding or rule(checks) is Ruling.PASS:
        return checks, limit
    interference = Interference.find(history, acquirers)
    unserved = measured.figures.unserved if interference.is_limiting else 0
    best = replace(
        measured,
        figures=replace(
            interference.measure_best(rules.measure), undecided=measured.figures.undecided
        ),
        totals=with_unserved(measured.totals, criteria.totals, unserved),
        sustained_rate=math.inf if limit else measured.sustained_rate,
    )
    estimate = WithoutDelay(interference.source, check_traffic(best, criteria, rules), set(Metric))
    checks, source = allow_for_delay(checks, [estimate])
    if limit:
        return checks, limit
    if not source and not measured.steps and any(e.status is Status.UNKNOWN for e in checks):
        source = find_limit(attribute(history, acquirers), terminals=True)
    if source:
        checks.append(without_result(Metric.OUTSIDE_LIMIT, REMEDIES[source][0]))
    return checks, source


def _find_ramp_limit(
    history: History,
    measured: Measurements,
    criteria: Criteria,
    acquirers: Sequence[AcquirerBooks],
    rules: Rules,
) -> Limit | None:
    """Return what ended a ramp; None if it was the cluster, or if the ramp reached its peak.

    The step after the highest sustained one decides. The cluster is its limit if it refused too
    many requests. Otherwise it is only if nothing else held the step back, and the step also fails
    without the delays that were not the cluster's.
    """
    figures = measured.figures
    profile, limits = criteria.profile, criteria.thresholds
    number = ramp.find_deciding_step(measured.steps)
    if number is None or not figures.payments_approved:
        return None
    start_ms, end_ms = (figures.began_ms + 1000 * at_s for at_s in profile.intervals[number][:2])
    due = [e for e in attribute(history, acquirers) if start_ms <= e.record.intended_ms < end_ms]
    refused = sum(each.record.result is Result.REFUSED for each in due)
    if 100 * refused / max(1, len(due)) > old_steps.step_limits(limits)[Metric.ERROR_PERCENT]:
        return None
    if limit := find_limit(due, terminals=True):
        return limit
    interference = Interference.find(history, acquirers)
    # Only the latencies change: each request stays in the step in which it was due.
    undisturbed = replace(interference.history, intents=history.intents)
    steps = list(old_steps.measure_steps(undisturbed, figures, profile, limits, rules))
    return interference.source if steps[number].sustained else None
