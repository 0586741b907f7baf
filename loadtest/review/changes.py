"""Finds what each change of the renewal is worth, and which targets need it."""

from __future__ import annotations

import math
from collections.abc import Callable, Container, Iterator, Mapping
from dataclasses import dataclass
from typing import Final

from msgspec.structs import replace

from deploy.inputs.values import InputError, parse_choice
from deploy.topology import Topology, find
from deploy.topology.derived import OLD_SYSTEM
from loadtest.availability.assumptions import YEAR_S, Business, Input, Targets
from loadtest.availability.estimate import Estimate, downtime_function
from loadtest.review.costs import Cost
from loadtest.review.purchases import (
    AUTOMATIC_FAILOVER,
    REPLACEMENT,
    SECOND_SWITCH,
    STANDBY,
    THIRD_NODE,
    Design,
    Purchase,
    Renewal,
)
from loadtest.review.summary import MAX_DOWNTIME_MS, Review
from loadtest.review.targets import TargetStatus, judge
from loadtest.review.worth import CostBenefit

_INPUTS: Final = {
    THIRD_NODE: "node.per_year",
    SECOND_SWITCH: "switch.per_year",
    STANDBY: "operator.response_s",  # only an operator may promote a lagging standby
    AUTOMATIC_FAILOVER: "operator.response_s",
}
"""For each change, the model's input for the risk that the change addresses."""

_DEFAULT_PERCENT: Final = 99.999
_DOUBLINGS: Final = 4
_BISECTIONS: Final = 7  # to within 0.3%


@dataclass(frozen=True, slots=True)
class BreakEven:
    """The `value` of one input up to which a design has at least `availability_percent`.

    Unless it `is_found`, `value` is where the search ended, with the answer still as at `assumed`.
    """

    availability_percent: float
    input: str
    assumed: float
    value: float
    is_found: bool

    @property
    def is_met(self) -> bool:
        """Whether the design has that availability at the assumed value."""
        return self.value > self.assumed


@dataclass(frozen=True, slots=True)
class Change:
    """A change's `cost` and `worth` as a purchase, and savings against the design `without` it.

    `needed_for` lists the targets that the design misses only without it, and `undetermined` those
    for which that is unknown. The design misses the `unattainable` ones even with it. `break_even`
    is that of the system without it.
    """

    change: str
    without: str
    cost: Cost
    saved_downtime_s: float
    saved_payments: float
    needed_for: tuple[str, ...]
    undetermined: tuple[str, ...]
    unattainable: tuple[str, ...]
    break_even: BreakEven | None
    worth: CostBenefit


def change_targets(targets: Targets) -> Targets:
    """Return the targets that a change can be needed for: the centre's, or else usual ones."""
    if (targets.rto_s, targets.rpo_s, targets.availability_percent) != (None, None, None):
        return replace(targets, p99_ms=None, peak_per_s=None)
    return Targets(
        rto_s=MAX_DOWNTIME_MS / 1000,
        rpo_s=0,
        availability_percent=_DEFAULT_PERCENT,
        overlapping_failures=False,
    )


def systems_without(review: Review) -> dict[str, str]:
    """Name the system that lacks each change. A third node must beat a pair that may run alone."""
    names = {each.change: each.without for each in review.attribution}
    if pair := names.get("third_node_one_copy"):
        names[THIRD_NODE] = pair
    return {change: names[change] for change in _INPUTS if change in names}


def list_designs(review: Review) -> list[str]:
    """List the review's columns, and the design without its third node."""
    pair = systems_without(review).get(THIRD_NODE, review.design)
    return list(dict.fromkeys((*review.columns, pair)))


def find_old_system(review: Review, business: Business) -> str:
    """Return the design from which gains are counted; "" if there is none. Raises `InputError`."""
    if business.old_system:
        others = (name for name in list_designs(review) if name != review.design)
        try:
            return parse_choice(business.old_system, others)
        except InputError as problem:
            raise InputError(f"business.old_system: {problem}") from problem
    first = review.columns[0]
    return "" if first in (review.design, *review.derived) else first


def list_candidates(review: Review, old: str) -> list[str]:
    """List the designs to choose from, the old one first. A user's own replaces the published."""
    others = sorted(list_designs(review), key=lambda name: name in review.derived)
    names = dict.fromkeys(filter(None, (old, review.design, *reversed(others))))
    if review.published_rtt_ms is not None and old not in (OLD_SYSTEM, *review.derived):
        names.pop(OLD_SYSTEM, None)
    return list(names)


def rank_purchases(
    review: Review, designs: Mapping[str, Design], old: str, unwanted: Container[str]
) -> dict[str, Purchase]:
    """Rank the purchases. Without an old system, start from the design without its changes."""
    if not (changes := systems_without(review)):
        return {}
    new = designs[review.design]
    if old:
        return Renewal(designs[old], new, changes).rank(unwanted)
    pair = designs[changes.get(THIRD_NODE, review.design)]
    usual = Design(find(OLD_SYSTEM), new.assumptions, pair.measured)
    bare = Renewal(usual, new, changes).build({REPLACEMENT})
    if AUTOMATIC_FAILOVER in changes and new.assumptions.prices.witness:  # which then pays for it
        without_witness = bare.assumptions.with_tables({"prices": {"witness": 0}})
        bare = Design(bare.topology, without_witness, bare.measured)
    return Renewal(bare, new, changes).rank(unwanted)


def assess_changes(
    review: Review,
    estimates: Mapping[str, Estimate],
    targets: Targets,
    worths: Mapping[str, CostBenefit],
) -> Iterator[Change]:
    """Judge the design without each of its changes."""
    percent = targets.availability_percent or _DEFAULT_PERCENT
    design = judge(review, review.design, estimates[review.design], targets)
    unattainable = tuple(key for key, each in design.items() if each.status is TargetStatus.MISSED)
    names = systems_without(review)
    manual = names.get(AUTOMATIC_FAILOVER, review.design)
    for change, name in names.items():
        before = estimates[name]
        # A lagging standby also rules out automatic failover, whose savings are not the standby's.
        after = estimates[manual if change == STANDBY else review.design]
        figures = judge(review, name, before, targets)
        statuses = [(key, each.status) for key, each in figures.items() if key not in unattainable]
        yield Change(
            change=change,
            without=name,
            cost=worths[change].cost,
            saved_downtime_s=before.downtime_s - after.downtime_s,
            saved_payments=before.lost_payments - after.lost_payments,
            worth=worths[change],
            needed_for=tuple(key for key, each in statuses if each is TargetStatus.MISSED),
            undetermined=tuple(key for key, each in statuses if each is TargetStatus.NOT_MEASURED),
            unattainable=unattainable,
            break_even=_break_even(review.systems[name].topology, before, _INPUTS[change], percent),
        )


def _break_even(
    topology: Topology, estimate: Estimate, key: str, percent: float
) -> BreakEven | None:
    """Vary the input `key` of an estimate. Returns None if it is 0, or the estimate is unusable."""
    assumed = estimate.inputs[key].value
    if not (estimate.usable and assumed):
        return None
    budget_s = YEAR_S * (1 - percent / 100)
    # The model leaves out unlikely states, so build it for the highest value that may be tried.
    highest = assumed * 2**_DOUBLINGS if estimate.downtime_s <= budget_s else assumed
    inputs = estimate.inputs | {key: Input(highest)}
    downtime_s = downtime_function(topology, replace(estimate, inputs=inputs))
    value, is_found = _find_limit(lambda tried: downtime_s({key: tried}) <= budget_s, assumed)
    return BreakEven(percent, key, assumed, value, is_found=is_found)


def _find_limit(holds: Callable[[float], bool], start: float) -> tuple[float, bool]:
    """Return the value up to which a condition holds and True, or the last one tried and False."""
    at_start = holds(start)
    near = start
    for _ in range(_DOUBLINGS):
        far = near * 2 if at_start else near / 2
        if holds(far) != at_start:
            break
        near = far
    else:
        return near, False
    for _ in range(_BISECTIONS):
        middle = math.sqrt(near * far)
        if holds(middle) == at_start:
            near = middle
        else:
            far = middle
    return math.sqrt(near * far), True
