"""Adds retention to a seed's plan: a compressed calendar, wrong dates and the archiver's faults."""

import math
import random
from dataclasses import replace
from typing import Final

from loadtest.verification.simulator.faults.generator import FIRST_MS, LAST_MS
from loadtest.verification.simulator.plan import (
    At,
    Fault,
    FaultKind,
    Plan,
    Retention,
    Target,
    in_order,
)

_TERMINALS_MAX: Final = 5
_RATE_MAX: Final = 15.0
"""Closes and orders add log entries, so these runs have fewer payments than the others."""

_REQUESTS_PER_DATE: Final = 3
"""A terminal needs time for more than its daily close."""

_REVERSAL_MS: Final = 3_000.0
"""The time to queue the reversal of a late approval. As in production, the retention must exceed
an acquirer's longest delay by that much, because the payment's record is needed for it (Q6)."""

_JUMP_EVERY: Final = 5
_RESTART_MS: Final = 300.0


def with_retention(plan: Plan) -> Plan:
    """Return `plan` with retention settings that depend on its seed alone.

    The ledger keeps one to three dates, or enough to outlast an acquirer's latest approval. In one
    run of five, the clocks of the leader or of every node jump by a year.
    """
    rng, setup = random.Random(f"retention/{plan.seed}"), plan.setup
    terminals, rate = min(setup.terminals, _TERMINALS_MAX), min(setup.rate, _RATE_MAX)
    day_ms = max(rng.choice((800, 1_500)), round(1000 * _REQUESTS_PER_DATE * terminals / rate))
    days = rng.choice((1, 1, 2, 3))
    for each in setup.acquirers:
        days = max(days, math.ceil((each.profile.late_ms + _REVERSAL_MS) / day_ms))
    wrong_dates = (0, -1, -days, -days - 1, 1, 3)
    date_errors = tuple(rng.choice(wrong_dates) if number % 2 else 0 for number in range(terminals))
    retention = Retention(days, day_ms, date_errors, fault_share=rng.choice((0.0, 0.1, 0.25)))
    faults = list(plan.faults)
    if plan.seed % _JUMP_EVERY == 0:
        at_ms = round(rng.uniform(FIRST_MS, setup.safety_ms - LAST_MS))
        faults += clocks_jump_a_year(
            retention, rng.choice((Target.LEADER, Target.EVERYTHING)), at_ms
        )
    delay_ms = days * day_ms  # so that the faults meet deletions
    setup = replace(setup, safety_ms=setup.safety_ms + delay_ms, lasting_rounds=1)
    setup = replace(setup, terminals=terminals, rate=rate, retention=retention)
    return replace(plan, setup=setup, faults=tuple(_delay(f, delay_ms) for f in in_order(faults)))


def _delay(fault: Fault, ms: float) -> Fault:
    """Return a fault that begins, or awaits its trigger, `ms` later."""
    when = fault.when
    if isinstance(when, At):
        return replace(fault, when=At(when.ms + ms))
    return replace(fault, when=replace(when, since_ms=when.since_ms + ms))


def clocks_jump_a_year(retention: Retention, target: Target, at_ms: float) -> list[Fault]:
    """Return faults that restart some nodes with a wall clock that is 365 business dates ahead.

    If every node does, the ledger's time jumps too, until the operator corrects it (C3).
    """
    return [
        Fault(At(at_ms), FaultKind.CLOCK_JUMP, target, magnitude=365.0 * retention.day_ms),
        Fault(At(at_ms), FaultKind.CRASH, target, _RESTART_MS),
    ]
