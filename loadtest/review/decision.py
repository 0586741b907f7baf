"""Judges each design of a review by a centre's targets, and prices it and its changes."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import cache
from typing import Final

from msgspec.structs import replace

from loadtest.availability.assumptions import YEAR_S, Assumptions, Business, Targets
from loadtest.availability.comparison import assumptions_for
from loadtest.availability.estimate import Estimate
from loadtest.review.changes import (
    Change,
    assess_changes,
    change_targets,
    find_old_system,
    list_candidates,
    list_designs,
    rank_purchases,
    systems_without,
)
from loadtest.review.combined import with_estimate
from loadtest.review.costs import Cost, count_items, price, subtract
from loadtest.review.purchases import REPLACEMENT, Design, Purchase
from loadtest.review.ranges import Range, SensitivityCase, YearlyFigures
from loadtest.review.recommendation import Recommendation, recommend
from loadtest.review.summary import Review
from loadtest.review.targets import NOISE, Figure, TargetStatus, can_meet_availability, judge, worst
from loadtest.review.worth import CostBenefit, assess_worth
from loadtest.review.yearly import measurements

_RESPONSE: Final = "operator.response_s"
"""The one assumption that affects more than the yearly figures: it is part of a manual RTO."""


@dataclass(frozen=True, slots=True)
class Assessment:
    """One design's status for each target that is set, its cost, and the figures to judge.

    `worth` compares it with the old system, if there is one and this is another design.
    A partial renewal is the old system after its `purchases`.
    """

    targets: dict[str, TargetStatus]
    cost: Cost
    figures: dict[str, Figure]
    downtime_s: Range
    single_copy_s: Range
    worth: CostBenefit | None
    reduced_service_s: Range
    reduced_service_cost: Range | None
    outage_cost: float | None
    purchases: tuple[str, ...]

    @property
    def status(self) -> TargetStatus:
        """The worst status of any target; `NOT_MEASURED` if none is set."""
        return worst(self.targets.values())

    def list_targets(self, status: TargetStatus) -> list[str]:
        """List the targets that have a status."""
        return [key for key, found in self.targets.items() if found is status]


@dataclass(frozen=True, slots=True)
class Decision:
    """A centre's targets, and the assessment of each design and change. It is part of review.json.

    `designs` has the review's columns, and the design without its third node. The worths of the
    `changes` and the `remainder` add up to the design's against the `old_system`. `purchases` has
    them in the order in which to buy, with any remainder as `replacement`. A `recommendation` needs
    targets, or prices and the costs of outages. `largest_influence` is the assumed input that moves
    the design's gain most, or its downtime if there is no old system.

    The `recommendation` is the best of the `designs`. The `choice` applies the same rule to the
    `partial_renewals` too, which are the running totals of the purchases.
    """

    targets: Targets
    designs: dict[str, Assessment]
    changes: tuple[Change, ...]
    change_targets: Targets
    business: Business
    old_system: str
    remainder: CostBenefit | None
    recommendation: Recommendation | None
    largest_influence: str
    purchases: dict[str, CostBenefit]
    not_recommended: tuple[str, ...]  # the purchases that no recommended design includes
    partial_renewals: dict[str, Assessment]
    choice: Recommendation | None

    @property
    def candidates(self) -> dict[str, Assessment]:
        """The designs and the partial renewals."""
        return self.designs | self.partial_renewals

    @property
    def chosen(self) -> tuple[str, ...]:
        """The names of the best candidates."""
        return self.choice.designs if self.choice else ()


def decide(review: Review, estimates: Mapping[str, Estimate], assumptions: Assumptions) -> Decision:
    """Assess a review's designs and changes by `assumptions`. Raises `InputError`."""
    own = {
        each.name: Design(
            each.topology, assumptions_for(each, assumptions), each.measured, estimates[each.name]
        )
        for each in measurements(review)
    }
    names = list_designs(review)
    business = assumptions.business
    old = find_old_system(review, business)
    yearly = YearlyFigures(estimates, business)
    costs = {name: price(count_items(own[name].topology), own[name].assumptions) for name in names}
    designs = {name: _assess(review, estimates, costs, assumptions, name) for name in names}
    listed = list_candidates(review, old)
    candidates = {name: designs[name] for name in names if name in listed}
    # A fault that stops every design alike has no bearing on the choice.
    influence = yearly.find_largest_influence(
        lambda case: (
            yearly.outage_cost(review.design, case) - (yearly.outage_cost(old, case) if old else 0)
        )
    )
    recommendation = _recommend(review, candidates, estimates, assumptions, influence)
    chosen = [own[name] for name in recommendation.designs if name != old] if recommendation else []
    unwanted = tuple(
        change
        for change in systems_without(review)
        if chosen
        and not any(design is own[review.design] or design.has(change) for design in chosen)
    )
    ranked = rank_purchases(review, own, old, unwanted)
    purchases = {change: each.worth for change, each in ranked.items()}
    partial: dict[str, Assessment] = {}
    extended, solved = review, dict(estimates)
    totals = _add_up(costs[old], ranked) if old and recommendation else ()
    for bought, cost, last in totals:
        same_price = (each for each in candidates if costs[each].yearly_yen == cost.yearly_yen)
        if not any(last.design.is_like(own[each]) for each in same_price):
            name = " + ".join((old, *bought))
            extended = with_estimate(extended, name, last.design.topology)
            costs[name], solved[name] = cost, last.estimate
            partial[name] = _assess(extended, solved, costs, assumptions, name, bought)
    whole = costs[review.design]
    free = Cost(dict.fromkeys(whole.items, 0), None if whole.unpriced else 0, whole.unpriced)
    nothing = assess_worth(free, review.design, review.design, yearly)
    worths = defaultdict(lambda: nothing, purchases)  # the old system may already have a change
    targets = change_targets(assumptions.targets)
    return Decision(
        targets=assumptions.targets,
        designs=designs,
        changes=tuple(assess_changes(review, estimates, targets, worths)),
        change_targets=targets,
        business=business,
        old_system=old,
        remainder=worths[REPLACEMENT] if old and purchases else None,
        recommendation=recommendation,
        largest_influence=influence,
        purchases=purchases,
        not_recommended=tuple(change for change in purchases if change in unwanted),
        partial_renewals=partial,
        choice=_recommend(extended, candidates | partial, solved, assumptions, influence),
    )


def _assess(
    review: Review,
    estimates: Mapping[str, Estimate],
    costs: Mapping[str, Cost],
    assumptions: Assumptions,
    name: str,
    bought: tuple[str, ...] = (),
) -> Assessment:
    """Assess one candidate."""
    business = assumptions.business
    old = find_old_system(review, business)
    figures = judge(review, name, estimates[name], assumptions.targets)
    yearly = YearlyFigures(estimates, business)
    worth = None
    if old and old != name:
        worth = assess_worth(subtract(costs[name], costs[old]), old, name, yearly)
    weighted_s = yearly.range_of(lambda case: yearly.at(name, case).weighted_reduced_service_s)
    return Assessment(
        targets={key: each.status for key, each in figures.items() if each.status},
        cost=costs[name],
        figures=figures,
        downtime_s=yearly.range_of(lambda case: yearly.at(name, case).downtime_s),
        single_copy_s=yearly.range_of(lambda case: yearly.at(name, case).single_copy_s),
        worth=worth,
        reduced_service_s=yearly.range_of(lambda case: yearly.at(name, case).reduced_service_s),
        reduced_service_cost=weighted_s.map(yearly.cost_of) if business.has_costs else None,
        outage_cost=yearly.outage_cost(name, SensitivityCase()) if business.has_costs else None,
        purchases=bought,
    )


def _add_up(
    cost: Cost, purchases: Mapping[str, Purchase]
) -> Iterator[tuple[tuple[str, ...], Cost, Purchase]]:
    """Yield each running total: its changes, the whole system's cost, and its last purchase."""
    bought: tuple[str, ...] = ()
    for change, purchase in purchases.items():
        if change != REPLACEMENT:
            bought += (change,)
            added = purchase.worth.cost
            unpriced = tuple(dict.fromkeys((*cost.unpriced, *added.unpriced)))
            total = None if unpriced else (cost.yearly_yen or 0) + (added.yearly_yen or 0)
            cost = Cost(count_items(purchase.design.topology), total, unpriced)
            yield bought, cost, purchase


def _is_peak_open(designs: Mapping[str, Assessment]) -> bool:
    """Whether a peak is undetermined for every design, and other targets can decide instead."""
    return all(
        each.targets.get("capacity") is TargetStatus.NOT_MEASURED and len(each.targets) > 1
        for each in designs.values()
    )


def _recommend(
    review: Review,
    designs: Mapping[str, Assessment],
    estimates: Mapping[str, Estimate],
    assumptions: Assumptions,
    first_input: str,
) -> Recommendation | None:
    """Return the recommendation, if the centre has said enough to choose by."""
    business, percent = assumptions.business, assumptions.targets.availability_percent
    is_priced = not any(each.cost.unpriced for each in designs.values() if not each.purchases)
    if not (designs[review.design].targets or (business.has_costs and is_priced)):
        return None
    yearly = YearlyFigures({name: estimates[name] for name in designs}, business)
    eligible = {
        name
        for name in designs
        if (percent is None or can_meet_availability(review, name, estimates[name]))
        and (estimates[name].usable or not business.has_costs)
    }

    @cache
    def meets_other_targets(name: str, response_factor: float) -> bool:
        """Whether a design meets every target but availability, at another response time."""
        others = replace(assumptions.targets, availability_percent=None)
        if _is_peak_open(designs):
            others = replace(others, peak_per_s=None)
        figures = judge(review, name, estimates[name], others, response_factor).values()
        return all(
            each.status in (None, TargetStatus.MET) or each.doubt in NOISE for each in figures
        )

    def meets_targets(name: str, case: SensitivityCase) -> bool:
        """Whether a design meets every target in one case."""
        available = 100 * (1 - yearly.at(name, case).downtime_s / YEAR_S)
        is_available = name in eligible and available >= (percent or 0)
        is_varied = case.input == _RESPONSE and not estimates[name].inputs[_RESPONSE].measured
        return is_available and meets_other_targets(name, case.factor if is_varied else 1.0)

    costs = {name: design.cost for name, design in designs.items()}
    return recommend(costs, meets_targets, yearly, first_input)
