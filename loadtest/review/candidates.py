"""What a review chooses from: its designs, and the present system with some of the changes."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from msgspec.structs import replace

from deploy.inputs.values import InputError, parse_choice
from deploy.topology import find
from deploy.topology.derived import OLD_SYSTEM
from loadtest.availability.assumptions import Assumptions, Business
from loadtest.availability.comparison import assumptions_for
from loadtest.availability.estimate import Estimate, estimate
from loadtest.review.combinations import (
    AUTOMATIC_FAILOVER,
    CHANGES,
    REPLACEMENT,
    SECOND_SWITCH,
    STANDBY,
    THIRD_NODE,
    has_change,
    list_missing,
)
from loadtest.review.completion import with_borrowed
from loadtest.review.costs import Cost, count_items, price, subtract
from loadtest.review.purchases import Design, Renewal, build
from loadtest.review.summary import Review, System
from loadtest.review.yearly import list_pauses, measurements

_REPORTED: Final = (THIRD_NODE, SECOND_SWITCH, STANDBY, AUTOMATIC_FAILOVER)
"""The order of `decision.changes` in review.json."""


@dataclass(frozen=True, slots=True)
class Candidate:
    """A topology with its results, its yearly figures and its price."""

    design: Design
    system: System
    estimate: Estimate
    cost: Cost

    @property
    def changes(self) -> tuple[str, ...]:
        """The changes that it includes."""
        return tuple(each for each in CHANGES if has_change(self.system.topology, each))


@dataclass(frozen=True, slots=True)
class Candidates:
    """A review's `designs`, and the `partial_renewals` of the `old` one that no design equals.

    `combinations` has the purchases that lead from the old system to each of its combinations.
    There is no `renewal` if the review has no variants.
    """

    old: str
    designs: dict[str, Candidate]
    partial_renewals: dict[str, Candidate]
    combinations: dict[str, tuple[str, ...]]
    renewal: Renewal | None


def find_candidates(
    review: Review, estimates: Mapping[str, Estimate], assumptions: Assumptions
) -> Candidates:
    """Price a review's designs, and generate the combinations. Raises `InputError`."""
    subjects = {each.name: each for each in measurements(review)}
    priced = {
        name: Design(subjects[name].topology, assumptions_for(subjects[name], assumptions))
        for name in list_designs(review)
    }
    designs = {
        name: Candidate(
            each,
            with_borrowed(review, name),
            estimates[name],
            price(count_items(each.topology), each.assumptions),
        )
        for name, each in priced.items()
    }
    old = find_old_system(review, assumptions.business)
    changes = systems_without(review)
    if not changes:
        return Candidates(old, designs, {}, {}, None)
    listed = list_candidates(review, old)

    def list_twins(design: Design) -> list[str]:
        """Name the designs that differ from this one in their prices at most."""
        twins = [name for name in listed if design.is_like(priced[name])]
        return sorted(twins, key=lambda name: priced[name] is not design)

    def solve(design: Design) -> Estimate:
        if twins := list_twins(design):
            return estimates[twins[0]]
        system = with_borrowed(review, "", design.topology)
        return estimate("", design.topology, design.assumptions, list_pauses(system))

    new = priced[review.design]
    renewal = Renewal(priced[old] if old else _strip(new, changes), new, changes, solve)
    if not old:
        return Candidates(old, designs, {}, {}, renewal)
    partial_renewals, combinations = {}, {}
    for bought, design in renewal.designs.items():
        cost = renewal.cost_of(bought)
        equal = [n for n in list_twins(design) if subtract(designs[n].cost, cost).yearly_yen == 0]
        name = " + ".join((old, *bought))
        if bought and equal:
            name = equal[0]
        elif bought:
            system = with_borrowed(review, name, design.topology)
            solved = replace(renewal.estimates[bought], name=name)
            partial_renewals[name] = Candidate(design, system, solved, cost)
        combinations[name] = bought
    return Candidates(old, designs, partial_renewals, combinations, renewal)


def _strip(design: Design, changes: Mapping[str, str]) -> Design:
    """Return the design without its changes, which stands in for a missing present system."""
    usual = Design(find(OLD_SYSTEM), design.assumptions)
    kept = {REPLACEMENT, *CHANGES} - set(list_missing(usual.topology, changes))
    return build(usual, design, kept)


def systems_without(review: Review) -> dict[str, str]:
    """Name the system that lacks each change. A third node must beat a pair that may run alone."""
    names = {each.change: each.without for each in review.attribution}
    if pair := names.get("third_node_one_copy"):
        names[THIRD_NODE] = pair
    return {change: names[change] for change in _REPORTED if change in names}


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
