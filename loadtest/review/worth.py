"""What a change or a design saves in a year, and whether that is worth its price."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass

from loadtest.availability.assumptions import Business
from loadtest.review.costs import Cost
from loadtest.review.ranges import Case, Range, YearlyFigures

Terms = Mapping[str, int]
"""A saving as a sum of designs' yearly figures: how often each is added, by its name."""


@dataclass(frozen=True, slots=True)
class Worth:
    """A yearly cost, and what it buys.

    `net_gain` is the value of the savings less the cost. It needs the centre's cost of downtime or
    of a lost payment. `price_per_hour` is the cost of each hour of downtime saved, if any is saved
    in every case. Both are None unless every item has a price.
    """

    cost: Cost
    saved_downtime_s: Range
    saved_payments: Range
    net_gain: Range | None
    price_per_hour: Range | None


def saving(before: str, after: str) -> Terms:
    """Return the terms of what the design `after` saves against `before`."""
    terms = Counter({before: 1})
    terms[after] -= 1
    return terms


def assess_worth(cost: Cost, terms: Terms, yearly: YearlyFigures, business: Business) -> Worth:
    """Value a saving against its cost."""

    def saved_s(case: Case) -> float:
        """Return the downtime that is saved in one case."""
        return sum(count * yearly.at(name, case).downtime_s for name, count in terms.items())

    def saved_payments(case: Case) -> float:
        """Return the payments that are saved in one case."""
        return sum(count * yearly.at(name, case).lost_payments for name, count in terms.items())

    downtime = yearly.range_of(saved_s)
    net_gain = price_per_hour = None
    if not cost.unpriced:
        price = cost.yearly_yen or 0
        if business.has_costs:
            gross = yearly.range_of(
                lambda case: business.cost_of(saved_s(case), saved_payments(case))
            )
            net_gain = gross.map(lambda value: value - price)
        if downtime.low > 0 and cost.yearly_yen is not None:
            price_per_hour = downtime.map(lambda seconds: price * 3600 / seconds)
    return Worth(cost, downtime, yearly.range_of(saved_payments), net_gain, price_per_hour)
