"""Prices each change of the renewal, and finds what it buys and which targets need it.

Each cost and each gain belongs to one change. Automatic failover needs a synchronous standby, so
the standby's gain is taken with manual failover.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Final

from msgspec.structs import replace

from deploy.inputs.values import InputError, parse_choice
from deploy.topology import Topology, find
from deploy.topology.derived import OLD_SYSTEM
from loadtest.availability.assumptions import YEAR_S, Assumptions, Business, Input, Targets
from loadtest.availability.estimate import Estimate, downtime_function
from loadtest.review.costs import Cost, count_items, price, subtract
from loadtest.review.ranges import YearlyFigures
from loadtest.review.summary import MAX_DOWNTIME_MS, Review
from loadtest.review.targets import TargetStatus, judge
from loadtest.review.worth import Terms, Worth, assess_worth, saving

THIRD_NODE: Final = "third_node"
STANDBY: Final = "synchronous_standby"
AUTOMATIC_FAILOVER: Final = "automatic_failover"
_SECOND_SWITCH: Final = "second_switch"

_INPUTS: Final = {
    THIRD_NODE: "node.per_year",
    _SECOND_SWITCH: "switch.per_year",
    STANDBY: "operator.response_s",  # only an operator may promote a lagging standby
    AUTOMATIC_FAILOVER: "operator.response_s",
}
"""For each change, the model's input for the risk that the change addresses."""

_STANDBY_UPGRADES: Final = ("site", "link")
"""An identical, synchronous standby needs larger sites and a better link than a lagging one."""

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
    """One change's yearly cost and gains, against the system `without` it.

    `needed_for` lists the targets that the design misses only without it, and `undetermined` those
    for which that is unknown. The design misses the `unattainable` ones even with it. `break_even`
    is that of the system without it. `worth` has the gains again, with their ranges.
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
    worth: Worth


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


def list_savings(review: Review) -> dict[str, Terms]:
    """Return the terms of each change's saving."""
    names = systems_without(review)
    manual = names.get(AUTOMATIC_FAILOVER, review.design)
    return {
        change: saving(name, manual if change == STANDBY else review.design)
        for change, name in names.items()
    }


def assess_changes(
    review: Review,
    estimates: Mapping[str, Estimate],
    own: Mapping[str, Assumptions],
    old_system: str,
) -> Iterator[Change]:
    """Assess each change of the design. `own` has each system's assumptions, by its name."""
    assumptions, yearly = own[review.design], YearlyFigures(estimates)
    targets = change_targets(assumptions.targets)
    percent = targets.availability_percent or _DEFAULT_PERCENT
    design = judge(review, review.design, estimates[review.design], targets)
    unattainable = tuple(key for key, each in design.items() if each.status is TargetStatus.MISSED)
    names = systems_without(review)
    for change, terms in list_savings(review).items():
        name = names[change]
        before = estimates[name]
        if change == STANDBY:
            cost = _price_standby(review, own, old_system)
        else:
            cost = price(_added_items(review, change, name), assumptions)
        worth = assess_worth(cost, terms, yearly, assumptions.business)
        figures = judge(review, name, before, targets)
        statuses = [(key, each.status) for key, each in figures.items() if key not in unattainable]
        yield Change(
            change=change,
            without=name,
            cost=cost,
            saved_downtime_s=worth.saved_downtime_s.value,
            saved_payments=worth.saved_payments.value,
            worth=worth,
            needed_for=tuple(key for key, each in statuses if each is TargetStatus.MISSED),
            undetermined=tuple(key for key, each in statuses if each is TargetStatus.NOT_MEASURED),
            unattainable=unattainable,
            break_even=_break_even(review.systems[name].topology, before, _INPUTS[change], percent),
        )


def _added_items(review: Review, change: str, without: str) -> dict[str, int]:
    """Count what a centre must buy for a change, even if the measured variant kept it."""
    items = count_items(review.systems[review.design].topology)
    if change == AUTOMATIC_FAILOVER:
        return {"witness": items["witness"]}
    kept = count_items(review.systems[without].topology)
    return {key: count - kept[key] for key, count in items.items()}


def _price_standby(review: Review, own: Mapping[str, Assumptions], old_system: str) -> Cost:
    """Price the servers that the old standby lacks, and the rise in the price of sites and link."""
    pairs = review.systems[systems_without(review).get(THIRD_NODE, review.design)].topology
    old = review.systems[old_system].topology if old_system else find(OLD_SYSTEM)
    cost = price({"server": _standby_servers(pairs) - _standby_servers(old)}, own[review.design])
    if not old_system:
        return cost
    for key in _STANDBY_UPGRADES:
        new_cost = price({key: count_items(pairs)[key]}, own[review.design])
        rise = subtract(new_cost, [price({key: count_items(old)[key]}, own[old_system])])
        if rise.yearly_yen:
            cost = dataclasses.replace(
                cost,
                items=cost.items | rise.items,
                yearly_yen=(cost.yearly_yen or 0) + rise.yearly_yen,
                upgrades=cost.upgrades if rise.items else (*cost.upgrades, key),
            )
    return cost


def _standby_servers(topology: Topology) -> int:
    """Count the servers outside the active site."""
    return len(topology.nodes) - len(topology.site(topology.active_site).nodes)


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
