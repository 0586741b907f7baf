"""How far a yearly figure moves if any one assumed input is halved or doubled.

A difference between two designs is taken with the same input changed in both. Subtracting their
separate ranges would count an error that they share, such as the rate of software faults.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from loadtest.availability.estimate import Estimate, Variation


class Case(NamedTuple):
    """One input multiplied by `factor`. The default changes nothing."""

    input: str = ""
    factor: float = 1.0


@dataclass(frozen=True, slots=True)
class Range:
    """A figure at the assumed inputs, and its least and greatest value in any `Case`."""

    value: float
    low: float
    high: float

    def map(self, convert: Callable[[float], float]) -> Range:
        """Apply a function that only rises or only falls."""
        low, high = sorted((convert(self.low), convert(self.high)))
        return Range(convert(self.value), low, high)


class YearlyFigures:
    """The estimates of several designs in each of `cases`. A measured input is never changed."""

    def __init__(self, estimates: Mapping[str, Estimate]) -> None:
        self._estimates = estimates
        self._varied = {
            name: {
                Case(each.input, each.factor): each
                for each in estimate.variations
                if not estimate.inputs[each.input].measured
            }
            for name, estimate in estimates.items()
        }
        self.cases = list(dict.fromkeys(case for each in self._varied.values() for case in each))

    def at(self, name: str, case: Case) -> Estimate | Variation:
        """Return a design's figures in one case."""
        return self._varied[name].get(case) or self._estimates[name]

    def range_of(self, figure: Callable[[Case], float]) -> Range:
        """Evaluate a figure in every case."""
        values = [figure(case) for case in (Case(), *self.cases)]
        return Range(values[0], min(values), max(values))

    def find_largest_influence(self, figure: Callable[[Case], float]) -> str:
        """Return the assumed input that moves a figure most; "" if none does."""
        expected = figure(Case())
        largest = max((Case(), *self.cases), key=lambda case: abs(figure(case) - expected))
        return largest.input
