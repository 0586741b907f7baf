"""What a change or a design saves in a year, and whether that is worth its price."""

from collections import defaultdict
from dataclasses import dataclass
from operator import attrgetter
from typing import Literal

from loadtest.availability.estimate import Contributor, Estimate
from loadtest.review.costs import Cost
from loadtest.review.ranges import Range, SensitivityCase, YearlyFigures


@dataclass(frozen=True, slots=True)
class CostBenefit:
    """A yearly cost, and what it buys.

    `net_gain` is the value of the savings less the cost. It needs the centre's cost of downtime or
    of a lost payment. `price_per_hour` is the cost of each hour of downtime saved, if any is saved
    in every case. Both are None unless every item has a price. `reversal` is a case in which the
    net gain has the other sign, and its value then.

    If a saving is negative, the `more_` fields say what rises most: the causes of the downtime,
    and `forced_failover` or `disk_loss` for the lost payments. Otherwise `largest_saving` is the
    cause whose downtime falls most, and by how much. Unless it `is_measured`, a failover time on
    either side is only assumed, so the gain does not show whether the purchase pays.
    """

    cost: Cost
    saved_downtime_s: Range
    saved_payments: Range
    net_gain: Range | None
    price_per_hour: Range | None
    saved_reduced_service_s: Range
    reversal: tuple[SensitivityCase, float] | None
    more_downtime_from: tuple[str, ...] | None = None
    more_losses_from: Literal["forced_failover", "disk_loss"] | None = None
    largest_saving: Contributor | None = None
    is_measured: bool = True


def assess_worth(cost: Cost, before: str, after: str, yearly: YearlyFigures) -> CostBenefit:
    """Value what the design `after` saves against `before`, at this cost."""

    def saved(figure: str) -> Range:
        read = attrgetter(figure)
        return yearly.range_of(
            lambda case: read(yearly.at(before, case)) - read(yearly.at(after, case))
        )

    def gain(case: SensitivityCase) -> float:
        return yearly.outage_cost(before, case) - yearly.outage_cost(after, case) - price

    price = cost.yearly_yen or 0
    downtime = saved("downtime_s")
    net_gain = price_per_hour = reversal = None
    if not cost.unpriced:
        if yearly.business.has_costs:
            net_gain = yearly.range_of(gain)
            cases = yearly.rank_cases(yearly.find_largest_influence(gain))
            opposite = (
                (case, gain(case)) for case in cases if gain(case) * gain(SensitivityCase()) < 0
            )
            reversal = next(opposite, None)
        if downtime.low > 0 and cost.yearly_yen is not None:
            price_per_hour = downtime.map(lambda seconds: price * 3600 / seconds)
    payments = saved("lost_payments")
    reduced = saved("reduced_service_s")
    estimates = yearly.estimates[before], yearly.estimates[after]
    savings = _list_savings(*estimates)
    return CostBenefit(
        cost=cost,
        saved_downtime_s=downtime,
        saved_payments=payments,
        net_gain=net_gain,
        price_per_hour=price_per_hour,
        saved_reduced_service_s=reduced,
        reversal=reversal,
        more_downtime_from=savings[0].causes if downtime.value < 0 else None,
        more_losses_from=_find_added_losses(*estimates) if payments.value < 0 else None,
        largest_saving=savings[-1] if downtime.value > 0 else None,
        is_measured=all(each.is_measured for each in estimates),
    )


def _list_savings(before: Estimate, after: Estimate) -> list[Contributor]:
    """List how much each cause's downtime falls, the smallest saving first."""
    saved_s: dict[tuple[str, ...], float] = defaultdict(float)
    for each in after.contributors:
        saved_s[each.causes] -= each.downtime_s
    for each in before.contributors:
        saved_s[each.causes] += each.downtime_s
    return [
        Contributor(causes, saved_s[causes]) for causes in sorted(saved_s, key=saved_s.__getitem__)
    ]


def _find_added_losses(
    before: Estimate, after: Estimate
) -> Literal["forced_failover", "disk_loss"]:
    """Return the way of losing payments that rises most."""
    by_disks = after.lost_by_disk_loss - before.lost_by_disk_loss
    by_failovers = after.lost_payments - before.lost_payments - by_disks
    return "disk_loss" if by_disks > by_failovers else "forced_failover"
