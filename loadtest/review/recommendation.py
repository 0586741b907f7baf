"""Chooses the best design, and finds whether another assumption would change that choice."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import cache

from msgspec.structs import replace

from loadtest.availability.assumptions import YEAR_S, Business, Targets
from loadtest.review.candidates import Candidate
from loadtest.review.ranges import SensitivityCase, YearlyFigures
from loadtest.review.summary import Review
from loadtest.review.targets import RTO_INPUTS, can_meet_availability, judge


@dataclass(frozen=True, slots=True)
class Recommendation:
    """The `designs` to choose: none if no design meets every target, and several if they tie.

    Unless it `holds` in every case, the choice is `becomes` in that of `input` and `factor`.
    """

    designs: tuple[str, ...]
    holds: bool = True
    input: str = ""
    factor: float = 1.0
    becomes: tuple[str, ...] = ()


def recommend(
    review: Review,
    candidates: Mapping[str, Candidate],
    targets: Targets,
    business: Business,
    first_input: str,
) -> Recommendation:
    """Choose the candidate that meets every target at the least cost, including its outages.

    If prices are missing, it chooses every candidate that they could make the cheapest.
    """
    yearly = YearlyFigures({name: each.estimate for name, each in candidates.items()}, business)
    meets_targets = _build_check(review, candidates, targets, yearly)

    def choose(case: SensitivityCase) -> tuple[str, ...]:
        """Return the best candidates in one case."""
        totals = {}
        for name, each in candidates.items():
            if meets_targets(name, case):
                outages = yearly.outage_cost(name, case) if business.has_costs else 0
                totals[name] = (each.cost.yearly_yen or 0) + outages

        def is_cheaper(one: str, other: str) -> bool:
            is_lower = totals[one] < totals[other]
            return is_lower and candidates[one].cost.omits_no_more_than(candidates[other].cost)

        return tuple(name for name in totals if not any(is_cheaper(e, name) for e in totals))

    designs = choose(SensitivityCase())
    for case in yearly.rank_cases(first_input):
        if (other := choose(case)) != designs:
            return Recommendation(designs, False, case.input, case.factor, other)
    return Recommendation(designs)


def _build_check(
    review: Review, candidates: Mapping[str, Candidate], targets: Targets, yearly: YearlyFigures
) -> Callable[[str, SensitivityCase], bool]:
    """Return a function that says whether a candidate meets every target in one case."""
    percent = targets.availability_percent
    others = replace(targets, availability_percent=None)
    eligible = {
        name
        for name, each in candidates.items()
        if percent is None or can_meet_availability(review, each.system, each.estimate)
        if each.estimate.usable or not yearly.business.has_costs
    }

    @cache
    def meets_other_targets(name: str, case: SensitivityCase | None) -> bool:
        """Whether a candidate meets every target but availability."""
        candidate = candidates[name]
        figures = judge(review, candidate.system, candidate.estimate, others, case)
        return all(each.is_acceptable for each in figures.values())

    def meets_targets(name: str, case: SensitivityCase) -> bool:
        available = 100 * (1 - yearly.at(name, case).downtime_s / YEAR_S)
        is_available = name in eligible and available >= (percent or 0)
        return is_available and meets_other_targets(
            name, case if case.input in RTO_INPUTS else None
        )

    return meets_targets
