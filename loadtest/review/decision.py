"""Judges each design of a review by a centre's targets, and prices it and its changes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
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
    list_designs,
    list_savings,
)
from loadtest.review.costs import Cost, count_items, price, subtract
from loadtest.review.ranges import Case, Range, YearlyFigures
from loadtest.review.recommendation import Recommendation, recommend
from loadtest.review.summary import Review
from loadtest.review.targets import Figure, TargetStatus, can_meet_availability, judge, worst
from loadtest.review.worth import Worth, assess_worth, saving
from loadtest.review.yearly import measurements

_RESPONSE: Final = "operator.response_s"
"""The one assumption that affects more than the yearly figures: it is part of a manual RTO."""


@dataclass(frozen=True, slots=True)
class Assessment:
    """One design's status for each target that is set, its cost, and the figures to judge.

    `worth` compares it with the old system, if there is one and this is another design.
    """

    targets: dict[str, TargetStatus]
    cost: Cost
    figures: dict[str, Figure]
    downtime_s: Range
    single_copy_s: Range
    worth: Worth | None

    @property
    def status(self) -> TargetStatus:
        """The worst status of any target; `NOT_MEASURED` if none is set."""
        return worst(self.targets.values())


@dataclass(frozen=True, slots=True)
class Decision:
    """A centre's targets, and the assessment of each design and change. It is part of review.json.

    `designs` has the review's columns, and the design without its third node. The `changes` and the
    `remainder` add up to the design's `worth` against the `old_system`. There is a `recommendation`
    only with targets, or with prices and the costs of outages. `largest_influence` is the assumed
    input that moves the design's gain most, or its downtime if there is no old system.
    """

    targets: Targets
    designs: dict[str, Assessment]
    changes: tuple[Change, ...]
    change_targets: Targets
    business: Business
    old_system: str
    remainder: Worth | None
    recommendation: Recommendation | None
    largest_influence: str


def decide(review: Review, estimates: Mapping[str, Estimate], assumptions: Assumptions) -> Decision:
    """Assess a review's designs and changes by `assumptions`. Raises `InputError`."""
    own = {each.name: assumptions_for(each, assumptions) for each in measurements(review)}
    names = list_designs(review)
    business = assumptions.business
    old = find_old_system(review, business)
    yearly = YearlyFigures(estimates)
    costs = {name: price(count_items(review.systems[name].topology), own[name]) for name in names}

    def assess(name: str) -> Assessment:
        """Assess one design."""
        figures = judge(review, name, estimates[name], assumptions.targets)
        worth = None
        if old and old != name:
            extra_cost = subtract(costs[name], [costs[old]])
            worth = assess_worth(extra_cost, saving(old, name), yearly, business)
        return Assessment(
            targets={key: each.status for key, each in figures.items() if each.status},
            cost=costs[name],
            figures=figures,
            downtime_s=yearly.range_of(lambda case: yearly.at(name, case).downtime_s),
            single_copy_s=yearly.range_of(lambda case: yearly.at(name, case).single_copy_s),
            worth=worth,
        )

    designs = {name: assess(name) for name in names}
    changes = tuple(assess_changes(review, estimates, own, old))
    remainder = None
    if changes and (total := designs[review.design].worth):
        terms = Counter(saving(old, review.design))
        for each in list_savings(review).values():
            terms.subtract(each)
        other_cost = subtract(total.cost, (change.cost for change in changes))
        remainder = assess_worth(other_cost, terms, yearly, business)

    def outages(name: str, case: Case) -> float:
        """Return the cost of a design's outages in one case, or else its downtime."""
        found = yearly.at(name, case)
        if business.has_costs:
            return business.cost_of(found.downtime_s, found.lost_payments)
        return found.downtime_s

    # A fault that stops every design alike has no bearing on the choice.
    influence = yearly.find_largest_influence(
        lambda case: outages(review.design, case) - (outages(old, case) if old else 0)
    )
    return Decision(
        targets=assumptions.targets,
        designs=designs,
        changes=changes,
        change_targets=change_targets(assumptions.targets),
        business=business,
        old_system=old,
        remainder=remainder,
        recommendation=_recommend(review, designs, estimates, assumptions, influence),
        largest_influence=influence,
    )


def is_peak_open(designs: Mapping[str, Assessment]) -> bool:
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
    is_priced = not any(each.cost.unpriced for each in designs.values())
    if not (designs[review.design].targets or (business.has_costs and is_priced)):
        return None
    yearly = YearlyFigures({name: estimates[name] for name in designs})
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
        if is_peak_open(designs):
            others = replace(others, peak_per_s=None)
        figures = judge(review, name, estimates[name], others, response_factor).values()
        return all(each.status in (None, TargetStatus.MET) for each in figures)

    def meets_targets(name: str, case: Case) -> bool:
        """Whether a design meets every target in one case."""
        available = 100 * (1 - yearly.at(name, case).downtime_s / YEAR_S)
        is_available = name in eligible and available >= (percent or 0)
        is_varied = case.input == _RESPONSE and not estimates[name].inputs[_RESPONSE].measured
        return is_available and meets_other_targets(name, case.factor if is_varied else 1.0)

    costs = {name: design.cost for name, design in designs.items()}
    return recommend(costs, meets_targets, yearly, business, first_input)
