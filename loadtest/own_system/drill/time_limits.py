"""Derives the time limits of a drill on a user's own system from the drill.

A limit that ends a drill before its own thresholds do would spend a failover without a verdict.
"""

from collections.abc import Collection
from typing import Final

from deploy.inputs.values import InputError
from loadtest.drills.control.guard import SafetyLimits
from loadtest.drills.definition.drill import Drill
from loadtest.drills.faults.command import Command
from loadtest.drills.steps.load import Hold, Steady
from loadtest.drills.steps.repair import Heal

_MARGIN_S: Final = 10.0
"""The guard sees whole seconds, and a missed limit should show by how much it was missed."""

_TO_STEADY_S: Final = 60.0


def list_holds(drill: Drill, operations: Collection[str]) -> list[float]:
    """Return the least time between each fault's `inject` and its `repair`.

    `operations` names the commands that have no repair.
    """
    holds_s: list[float] = []
    is_active = False
    for step in drill.steps:
        if isinstance(step, Command) and step.target in operations:
            continue
        if isinstance(step, Command):
            holds_s.append(0.0)
        elif is_active and isinstance(step, Hold | Steady):
            holds_s[-1] += step.for_s
        if isinstance(step, Command | Heal):
            is_active = isinstance(step, Command)
    return holds_s


def fit_timeout(drill: Drill, recover_s: float, *, has_operations: bool = False) -> float:
    """Return a `longest_s` that leaves time for the waits, and for each fault's commands."""
    waits_s = sum(step.for_s for step in drill.steps if isinstance(step, Hold | Steady))
    commands = sum(isinstance(step, Command) for step in drill.steps)
    # A fault may be held for the whole downtime limit.
    waits_s += commands * (drill.thresholds.longest_gap_ms or 0.0) / 1000
    # `inject`, `repair` and the recovery may each take `recover_s`.
    needed_s = waits_s + 3 * recover_s * commands + _TO_STEADY_S * max(1, commands)
    if has_operations and commands > 1:
        # A listing between two commands repeats the load so far. It may wait `recover_s` for open
        # calls, for missing bookings, for answers to its repeats, and for their charges.
        needed_s += waits_s + (4 * recover_s + _TO_STEADY_S) * (commands - 1)
    return max(drill.longest_s, needed_s)


def fit_limits(
    drill: Drill,
    recover_s: float,
    *,
    abort_after_s: float | None,
    repair_after_s: float | None,
    operations: Collection[str] = (),
) -> SafetyLimits:
    """Return the safety limits, with defaults that suit the drill. Raises `InputError`."""
    limit_s = (drill.thresholds.longest_gap_ms or 0.0) / 1000
    hold_s = max(list_holds(drill, operations), default=0.0)
    if repair_after_s is not None and repair_after_s <= hold_s:
        raise InputError(
            f"--repair-after {repair_after_s:g} would cut short the fault of {drill.name}, which "
            f"lasts {hold_s:g} s; raise it or leave it out"
        )
    usual = SafetyLimits()
    return SafetyLimits(
        abort_after_s or max(usual.abort_after_s, limit_s + _MARGIN_S),
        repair_after_s or max(usual.repair_after_s, recover_s + hold_s + limit_s + _MARGIN_S),
    )
