"""Minimises a failing plan by delta debugging (Zeller and Hildebrandt 2002)."""

from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Final

from coordinator.configuration import majority
from loadtest.verification.simulator.network import LinkProfile
from loadtest.verification.simulator.plan import DiskProfile, EtcdProfile, Plan, Trigger, earliest
from loadtest.verification.simulator.run import run_plan

_TAIL_MS: Final = 1_500.0
_BRIEFEST_MS: Final = 20.0


def minimise(plan: Plan, invariant: str, budget: int) -> Plan:
    """Return a smaller plan that violates the same invariant, using at most `budget` runs."""

    def violates_same_invariant(smaller: Plan) -> bool:
        """Whether the smaller plan violates the same invariant as the original plan."""
        try:
            found = run_plan(smaller).violation
        except Exception:  # a simulator error does not reproduce the violation
            return False
        return found is not None and found.invariant == invariant

    return shrink(plan, violates_same_invariant, budget)


def shrink(plan: Plan, fails: Callable[[Plan], bool], budget: int) -> Plan:
    """Reduce a failing fault plan to the smallest one found that still fails.

    Calls `fails` at most `budget` times.
    Assumes that `plan` itself fails.
    """
    tried = [plan]

    def still_fails(smaller: Plan) -> bool:
        """Whether a smaller plan fails; False if it was tried before or the budget is spent."""
        if smaller in tried or len(tried) > budget:
            return False
        tried.append(smaller)
        return fails(smaller)

    before = None
    while plan != before:
        before = plan
        for step in (_fewer_faults, _simpler_setups, _milder_faults):
            while found := next(filter(still_fails, step(plan)), None):
                plan = found
    return plan


def _fewer_faults(plan: Plan) -> Iterator[Plan]:
    """Yield plans with all faults removed, then each half, each quarter, and so on."""
    faults = plan.faults
    size = len(faults)
    while size:
        for at in range(0, len(faults), size):
            yield replace(plan, faults=faults[:at] + faults[at + size :])
        size //= 2


def _simpler_setups(plan: Plan) -> Iterator[Plan]:
    """Yield plans with fewer nodes or terminals, no background faults, or a shorter duration."""
    setup = plan.setup
    sites = dict(setup.sites)
    clusters = [dict(list(sites.items())[:-1])] if len(sites) > 1 else []
    clusters += [{**sites, site: nodes[:-1]} for site, nodes in sites.items() if len(nodes) > 1]
    setups = [
        replace(setup, sites=each)
        for each in clusters
        if sum(majority(len(nodes)) for nodes in each.values()) >= setup.copies_min
    ]
    setups += [
        replace(setup, profile=LinkProfile(late=0.0)),
        replace(setup, disk=DiskProfile(stall=0.0)),
        replace(setup, etcd=EtcdProfile(answer_lost=0.0, late=0.0)),
        replace(setup, terminals=max(1, setup.terminals // 2)),
    ]
    calm = [replace(each, profile=each.profile.without_faults()) for each in setup.acquirers]
    setups.append(replace(setup, acquirers=tuple(calm)))
    if len(setup.acquirers) > 1:
        setups += [replace(setup, acquirers=(each,)) for each in setup.acquirers]
    # Keep the liveness limit: shortening it would cause false violations.
    last_ms = max((earliest(fault.when) for fault in plan.faults), default=0.0)
    setups.append(replace(setup, safety_ms=min(setup.safety_ms, last_ms + _TAIL_MS)))
    yield from (replace(plan, setup=each) for each in setups)


def _milder_faults(plan: Plan) -> Iterator[Plan]:
    """Yield plans with one fault shortened or its trigger simplified."""
    faults = plan.faults
    for number, fault in enumerate(faults):
        when, easier = fault.when, []
        if isinstance(when, Trigger):
            plain = (Trigger(when.point), replace(when, after_ms=0.0))
            easier = [replace(fault, when=each) for each in plain]
        if fault.for_ms > _BRIEFEST_MS:
            easier.append(replace(fault, for_ms=float(round(fault.for_ms / 2))))
        for each in easier:
            yield replace(plan, faults=(*faults[:number], each, *faults[number + 1 :]))
