"""What a load test must meet, and whether a miss is the cluster's (docs/load.md)."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Final

from loadtest.client.history import History, Result
from loadtest.evidence.attribution import attribute
from loadtest.evidence.books import AcquirerBooks
from loadtest.evidence.interference import FIRST_FORMAT, Interference, find_limit
from loadtest.evidence.metrics import Figures, measure
from loadtest.evidence.ruling import Ruling
from loadtest.evidence.usage import REMEDIES, Limit
from loadtest.gate import ramp
from loadtest.gate.baseline import Baseline, Workload, compare
from loadtest.load.replay.compiler import Totals, add_to
from loadtest.load.replay.script import SETUP_PREFIX
from loadtest.load.schedule import Profile
from loadtest.load.verdict import Check, LoadThresholds, check, check_undecided, served_share

LIMIT_CHECK: Final = "limit of the run"


@dataclass(frozen=True, slots=True)
class Criteria:
    """What a load test must meet. `exact_rate`: the user chose it. `totals`: those of a replay."""

    workload: Workload
    profile: Profile
    thresholds: LoadThresholds
    exact_rate: bool = False
    verify: bool = False
    totals: Totals | None = None
    baseline: Baseline | None = None
    interrupted: bool = False


@dataclass(frozen=True, slots=True)
class TrafficChecks:
    """The checks that need only the history, with what they measured."""

    checks: tuple[Check, ...]
    steps: tuple[ramp.RampStep, ...]
    sustained_rate: float | None
    totals: Totals | None
    limited_by: Limit | None


def check_traffic(
    history: History,
    figures: Figures,
    criteria: Criteria,
    acquirers: Sequence[AcquirerBooks],
    evidence_format: int,
) -> TrafficChecks:
    """Check a load test's rate, thresholds, replay totals and baseline.

    A miss that the generator or other programs can explain is inconclusive.
    """
    profile, limits = criteria.profile, criteria.thresholds
    knows_limits = evidence_format >= FIRST_FORMAT
    steps: tuple[ramp.RampStep, ...] = ()
    sustained = served = limit = None
    if profile.name == ramp.RAMP.name:
        steps = tuple(ramp.measure_steps(history, figures, profile, limits))
        sustained = ramp.sustained_rate(steps)
        if knows_limits:
            steps = ramp.without_sliver(steps, figures, profile)
            limit = ramp.find_ramp_limit(history, figures, profile, limits, acquirers)
    elif criteria.exact_rate:
        served = served_share(history, figures, profile)
    totals = None if criteria.totals is None else _approved_totals(history)

    def judge(figures: Figures, totals: Totals | None, sustained: float | None) -> list[Check]:
        """Return the checks that these measurements would get."""
        if profile.name == ramp.RAMP.name:
            checks = list(ramp.check_ramp(steps, figures, limits, limit))
        else:
            checks = [*check(figures, limits, served), *check_undecided(history, figures, limits)]
        if totals is not None and criteria.totals is not None:
            checks += _check_totals(totals, criteria.totals)
        if criteria.baseline:
            checks += compare(criteria.baseline, figures, sustained, limits.max_regression_percent)
        return checks

    checks = judge(figures, totals, sustained)
    if not knows_limits or all(each.ruling is Ruling.PASS for each in checks):
        return TrafficChecks(tuple(checks), steps, sustained, totals, limit)
    interference = Interference.find(history, acquirers)
    best_totals = totals
    if interference.is_limiting and totals is not None and criteria.totals:
        best_totals = _with_unserved(totals, criteria.totals, figures.unserved)
    best = judge(interference.measure_best(measure), best_totals, math.inf if limit else sustained)
    passing = {each.name for each in best}  # two checks can have the same name
    passing -= {each.name for each in best if each.ruling is not Ruling.PASS}
    excused = [each for each in checks if each.ruling is Ruling.FAIL and each.name in passing]
    checks = [replace(e, ruling=Ruling.INCONCLUSIVE) if e in excused else e for e in checks]
    if not limit and (excused or not steps):
        limit = interference.source if excused else _find_rate_limit(history, checks, acquirers)
        if limit:
            checks.append(Check(Ruling.INCONCLUSIVE, f"{LIMIT_CHECK}: {REMEDIES[limit][0]}"))
    return TrafficChecks(tuple(checks), steps, sustained, totals, limit)


def _find_rate_limit(
    history: History, checks: Sequence[Check], acquirers: Sequence[AcquirerBooks]
) -> Limit | None:
    """Return what kept a run from reaching its rate; None if it did, or if the cluster did."""
    if any(each.ruling is Ruling.INCONCLUSIVE for each in checks):
        return find_limit(attribute(history, acquirers), terminals=True)
    return None


def _approved_totals(history: History) -> Totals:
    """Return the count and amount of approved customer transactions per service and type."""
    totals: Totals = {}
    final = history.final()
    for intent in history.customers():
        request, last = intent.request, final.get(intent.ask)
        if last and last.result is Result.OK and not request.terminal.startswith(SETUP_PREFIX):
            add_to(totals, request.service, request.type, request.amount_minor)
    return dict(sorted(totals.items()))


def _with_unserved(approved: Totals, expected: Totals, unserved: int) -> Totals:
    """Return a replay's totals with what is missing, if that many requests were not served."""
    missing = {label: each[0] - approved.get(label, (0, 0))[0] for label, each in expected.items()}
    short = {label: expected[label] for label, count in missing.items() if count > 0}
    return approved | short if sum(missing[label] for label in short) <= unserved else approved


def _check_totals(approved: Totals, expected: Totals) -> Iterator[Check]:
    """Yield checks that the approved counts and amounts match the replayed traffic file."""
    for label in expected | approved:
        got, wanted = approved.get(label, (0, 0)), expected.get(label, (0, 0))
        yield Check(
            Ruling.PASS if got == wanted else Ruling.FAIL,
            f"replayed {label}: {got[0]:,} of {wanted[0]:,} approved, "
            f"amount {got[1]:,} of {wanted[1]:,}",
        )
