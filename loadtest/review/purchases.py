"""Prices the combinations of the design's changes, and ranks the changes as purchases.

Each purchase is compared with the system that the earlier ones leave, and the last one completes
the design. So the purchases add up, even where two changes prevent the same outage.
"""

from collections.abc import Callable, Collection, Container
from dataclasses import dataclass, replace
from typing import Final

from deploy.topology import Topology
from loadtest.availability.assumptions import Assumptions
from loadtest.availability.comparison import fails_over_alike
from loadtest.availability.estimate import Estimate
from loadtest.review.combinations import (
    AUTOMATIC_FAILOVER,
    CHANGES,
    REPLACEMENT,
    STANDBY,
    THIRD_NODE,
    list_combinations,
    list_missing,
    mix,
)
from loadtest.review.costs import Cost, add, count_items, price, subtract
from loadtest.review.ranges import SensitivityCase, YearlyFigures
from loadtest.review.worth import CostBenefit, assess_worth

_UPGRADED_BY: Final = {
    "site": (STANDBY,),
    "link": (STANDBY,),
    "witness": (STANDBY, AUTOMATIC_FAILOVER),  # an operator's failover needs etcd's quorum too
}
"""The changes that need the design's version of an item. The first that is bought pays for it."""


@dataclass(frozen=True, slots=True)
class Design:
    """A topology, with its prices and failure rates."""

    topology: Topology
    assumptions: Assumptions

    def is_like(self, other: Design) -> bool:
        """Whether two designs have the same layout, settings and assumptions, apart from prices."""
        is_alike = self._list_inputs() == other._list_inputs()
        return is_alike and fails_over_alike(self.topology, other.topology)

    def _list_inputs(self) -> tuple[object, ...]:
        """List what the yearly figures depend on, besides the layout and the timeouts."""
        topology = self.topology
        return (
            {key: used.value for key, used in self.assumptions.inputs().items()},
            sorted(sorted(site.services) for site in topology.sites),
            topology.operators.network_failures,
            topology.rtt_ms,
        )


def build(old: Design, new: Design, from_new: Collection[str]) -> Design:
    """Return `old` with some parts of `new`. Its failure rates change only with the replacement."""
    rest, standby = (new if each in from_new else old for each in (REPLACEMENT, STANDBY))
    assumptions = rest.assumptions.with_share_of(standby.assumptions)
    return Design(mix(old.topology, new.topology, from_new), assumptions)


class Renewal:
    """The ways from `old` to `new`, through those `changes` that the old design lacks.

    `designs` and `estimates` have every combination of them. The key of the old design is ().
    """

    def __init__(
        self, old: Design, new: Design, changes: Container[str], solve: Callable[[Design], Estimate]
    ) -> None:
        self._old = old
        self._new = new
        self._solve = solve
        self.changes = list_missing(old.topology, changes)
        self.designs = {
            bought: build(old, new, bought) if bought else old
            for bought in list_combinations(self.changes)
        }
        self.estimates = {bought: solve(design) for bought, design in self.designs.items()}
        self._new_estimate = solve(new)

    def cost_of(self, bought: tuple[str, ...]) -> Cost:
        """Return the cost of the whole system after some purchases."""
        owned, has = count_items(self._old.topology), count_items(self.designs[bought].topology)
        kept = {key: count for key, count in owned.items() if self._find_payer(key) not in bought}
        added = {key: count - kept.get(key, 0) for key, count in has.items()}
        cost = add(price(kept, self._old.assumptions), price(added, self._new.assumptions))
        return replace(cost, items=has)

    def _assess(self, change: str, others: Collection[str]) -> CostBenefit:
        """Value one purchase, as an addition to some `others`."""
        before, after = _in_order(set(others) - {change}), _in_order({*others, change})
        cost = self._price(change, self.designs[before], self.designs[after])
        return self._compare(cost, self.estimates[before], self.estimates[after])

    def assess_third_node(self, subject: Design) -> CostBenefit:
        """Value the third node in a design, which keeps its other equipment and failure rates."""
        before, after = (_with_nodes_of(subject, each.topology) for each in (self._old, self._new))
        cost = self._price(THIRD_NODE, before, after)
        return self._compare(cost, self._solve(before), self._solve(after))

    def rank(self, chosen: Container[str] = ()) -> dict[str, CostBenefit]:
        """Return the purchases in the order in which to buy, and then any remainder.

        The `chosen` come first, so that their gains add up to that of the choice.
        """
        bought: dict[str, CostBenefit] = {}
        while left := [change for change in self.changes if change not in bought]:
            offers = [change for change in left if _in_order({*bought, change}) in self.designs]
            preferred = [change for change in offers if change in chosen] or offers
            best = min(preferred, key=lambda change: self._total_with(change, bought))
            bought[best] = self._assess(best, bought)
        changed = self.designs[self.changes]
        cost = self._price(REPLACEMENT, changed, self._new)
        if cost.upgrades or not (changed.is_like(self._new) and self.changes):
            before = self.estimates[self.changes]
            bought[REPLACEMENT] = self._compare(cost, before, self._new_estimate)
        return bought

    def _total_with(self, change: str, others: Collection[str]) -> float:
        """Return a purchase's price plus the cost of the outages that remain after it."""
        business = self._new.assumptions.business
        before, after = _in_order(others), _in_order({*others, change})
        yearly = YearlyFigures({"after": self.estimates[after]}, business)
        total = yearly.outage_cost("after", SensitivityCase())
        if business.has_costs:
            total += self._price(change, self.designs[before], self.designs[after]).yearly_yen or 0
        return total

    def _compare(self, cost: Cost, before: Estimate, after: Estimate) -> CostBenefit:
        yearly = YearlyFigures({"before": before, "after": after}, self._new.assumptions.business)
        return assess_worth(cost, "before", "after", yearly)

    def _find_payer(self, item: str) -> str:
        """Return the purchase that bears the difference in an item's price."""
        payers = (change for change in _UPGRADED_BY.get(item, ()) if change in self.changes)
        return next(payers, REPLACEMENT)

    def _price(self, change: str, before: Design, after: Design) -> Cost:
        """Price the items that a purchase adds, and the rise for those that it upgrades."""
        owned, had, has = (count_items(design.topology) for design in (self._old, before, after))
        old, new = (design.assumptions.prices.by_item() for design in (self._old, self._new))
        items = {key: has[key] - had[key] for key in has if has[key] != had[key]}
        if change == AUTOMATIC_FAILOVER:
            items.setdefault("witness", 0)  # it needs one, even if it adds none
        upgrades = tuple(
            key
            for key, count in owned.items()
            if count and old.get(key) != new.get(key)
            if self._find_payer(key) == change
        )
        replaced = {key: owned[key] for key in upgrades}
        paid = add(*(price(each, self._new.assumptions) for each in (items, replaced)))
        cost = subtract(paid, price(replaced, self._old.assumptions))
        sources = price(dict.fromkeys((*items, *upgrades), 1), self._new.assumptions).sources
        total = cost.yearly_yen if new else None
        return replace(cost, items=items, yearly_yen=total, sources=sources, upgrades=upgrades)


def _with_nodes_of(design: Design, other: Topology) -> Design:
    """Return a design with as many nodes in its active site as another topology has."""
    ours, theirs = (len(each.site(each.active_site).nodes) for each in (design.topology, other))
    if ours == theirs:
        return design
    return Design(mix(design.topology, other, {THIRD_NODE}), design.assumptions)


def _in_order(bought: Container[str]) -> tuple[str, ...]:
    """Return the key of a combination."""
    return tuple(change for change in CHANGES if change in bought)
