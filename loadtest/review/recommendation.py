"""Chooses the best design, and finds whether another assumption would change that choice."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from loadtest.review.costs import Cost
from loadtest.review.ranges import SensitivityCase, YearlyFigures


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
    costs: Mapping[str, Cost],
    meets_targets: Callable[[str, SensitivityCase], bool],
    yearly: YearlyFigures,
    first_input: str,
) -> Recommendation:
    """Choose the design that meets every target at the least cost, including that of its outages.

    Without all their prices, every such design is chosen.
    """

    def choose(case: SensitivityCase) -> tuple[str, ...]:
        """Return the best designs in one case."""
        totals = {}
        for name, cost in costs.items():
            if meets_targets(name, case):
                outages = yearly.outage_cost(name, case) if yearly.business.has_costs else 0
                totals[name] = (cost.yearly_yen or 0) + outages
        if any(costs[name].unpriced for name in totals):
            return tuple(totals)
        return tuple(name for name, total in totals.items() if total == min(totals.values()))

    designs = choose(SensitivityCase())
    for case in yearly.rank_cases(first_input):
        if (other := choose(case)) != designs:
            return Recommendation(designs, False, case.input, case.factor, other)
    return Recommendation(designs)
