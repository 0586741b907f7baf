"""How far a yearly figure moves if any one assumed input is halved, doubled or reversed.

A difference between two designs is taken with the same input changed in both. Subtracting their
separate ranges would count an error that they share, such as the rate of software faults.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from loadtest.availability.assumptions import NETWORK_FAILOVER, Business
from loadtest.availability.estimate import Estimate, Variation


class SensitivityCase(NamedTuple):
    """One input multiplied by `factor`, or a yes or no set to it. The default changes nothing."""

    input: str = ""
    factor: float = 1.0


@dataclass(frozen=True, slots=True)
class Range:
    """A figure at the assumed inputs, and its least and greatest value in any case."""

    value: float
    low: float
    high: float

    def map(self, convert: Callable[[float], float]) -> Range:
        """Apply a function that only rises or only falls."""
        low, high = sorted((convert(self.low), convert(self.high)))
        return Range(convert(self.value), low, high)


class YearlyFigures:
    """The estimates of several designs in each of `cases`. A measured input is never changed."""

    def __init__(self, estimates: Mapping[str, Estimate], business: Business) -> None:
        self.business = business
        self.estimates = estimates
        self._varied = {
            name: {
                SensitivityCase(each.input, each.factor): each
                for each in (*estimate.reversals, *estimate.variations)
                if not estimate.inputs[each.input].measured
            }
            for name, estimate in estimates.items()
        }
        self.cases = list(dict.fromkeys(case for each in self._varied.values() for case in each))

    def at(self, name: str, case: SensitivityCase) -> Estimate | Variation:
        """Return a design's figures in one case."""
        return self._varied[name].get(case) or self.estimates[name]

    def outage_cost(self, name: str, case: SensitivityCase) -> float:
        """Return the cost of a design's outages, or their seconds if the centre gave no costs."""
        figures = self.at(name, case)
        seconds = figures.downtime_s + figures.weighted_reduced_service_s
        return self.cost_of(seconds, figures.lost_payments) if self.business.has_costs else seconds

    def cost_of(self, downtime_s: float, lost_payments: float = 0.0) -> float:
        """Return the cost of some downtime and lost payments. One without a cost counts as 0."""
        per_s = (self.business.downtime_per_hour or 0) / 3600
        return downtime_s * per_s + lost_payments * (self.business.lost_payment or 0)

    def rank_cases(self, first_input: str) -> list[SensitivityCase]:
        """List the cases in the order in which to report one: a yes or no, then `first_input`."""
        ranks = {NETWORK_FAILOVER: 0, first_input: 1}
        return sorted(self.cases, key=lambda case: ranks.get(case.input, 2))

    def range_of(self, figure: Callable[[SensitivityCase], float]) -> Range:
        """Evaluate a figure in every case."""
        values = [figure(case) for case in (SensitivityCase(), *self.cases)]
        return Range(values[0], min(values), max(values))

    def find_largest_influence(self, figure: Callable[[SensitivityCase], float]) -> str:
        """Return the assumed input that moves a figure most; "" if none does."""
        expected = figure(SensitivityCase())
        largest = max(
            (SensitivityCase(), *self.cases), key=lambda case: abs(figure(case) - expected)
        )
        return largest.input
