"""Adds the design's changes to the old system one at a time, the best gain first.

Each purchase is compared with the system that the earlier ones leave, and the last one completes
the design. So the purchases add up, even where two changes prevent the same outage.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

from msgspec.structs import replace

from deploy.topology import Site, Topology
from deploy.topology.derived import resized, with_manual_failover
from loadtest.availability.assumptions import Assumptions
from loadtest.availability.comparison import fails_over_alike
from loadtest.availability.estimate import Estimate, estimate_in_stages, fails_over_by_itself
from loadtest.availability.measurements import Measurement
from loadtest.review.costs import Cost, count_items, price
from loadtest.review.ranges import SensitivityCase, YearlyFigures
from loadtest.review.worth import CostBenefit, assess_worth

THIRD_NODE: Final = "third_node"
SECOND_SWITCH: Final = "second_switch"
STANDBY: Final = "synchronous_standby"
AUTOMATIC_FAILOVER: Final = "automatic_failover"
REPLACEMENT: Final = "replacement"
"""The remainder, which nobody can buy: the design's prices, failure rates and settings."""

_UPGRADED_BY: Final = {"site": STANDBY, "link": STANDBY, "witness": AUTOMATIC_FAILOVER}
_TIMED_BY: Final = {"switch": SECOND_SWITCH, "standby": STANDBY, "site": AUTOMATIC_FAILOVER}
"""The change that decides each kind of failover time. The number of nodes decides the others."""


@dataclass(frozen=True, slots=True)
class Design:
    """The inputs of the yearly model for one design, and its result if that is known."""

    topology: Topology
    assumptions: Assumptions
    measured: Mapping[str, Measurement]
    solved: Estimate | None = None

    @property
    def sites(self) -> list[Site]:
        """The active site, and then any standby."""
        return sorted(self.topology.sites, key=lambda site: site.name != self.topology.active_site)

    def has(self, change: str) -> bool:
        """Whether the design already includes a change."""
        active, *standbys = self.sites
        return {
            THIRD_NODE: len(active.nodes) > 2,
            SECOND_SWITCH: all(site.switches > 1 for site in self.sites),
            STANDBY: any(
                not site.batch_every_ms
                and set(site.services) == set(active.services)
                and len(site.nodes) >= len(active.nodes)
                for site in standbys
            ),
            AUTOMATIC_FAILOVER: fails_over_by_itself(self.topology),
        }[change]

    def is_like(self, other: Design) -> bool:
        """Whether two designs have the same layout, settings and assumptions, apart from prices."""
        ours, theirs = (
            {key: used.value for key, used in design.assumptions.inputs().items()}
            for design in (self, other)
        )
        return ours == theirs and fails_over_alike(self.topology, other.topology)

    def solve(self) -> tuple[Estimate, Callable[[], Estimate]]:
        """Return the yearly figures, and a function that returns them with their ranges."""
        if solved := self.solved:
            return solved, lambda: solved
        return estimate_in_stages("", self.topology, self.assumptions, self.measured)


class Purchase(NamedTuple):
    """What a purchase is worth, and the design that it and the earlier ones leave."""

    worth: CostBenefit
    design: Design
    estimate: Estimate


class Renewal:
    """The way from `old` to `new`, through those `changes` that the old design lacks."""

    def __init__(self, old: Design, new: Design, changes: Iterable[str]) -> None:
        self._old = old
        self._new = new
        self._changes = [change for change in changes if not old.has(change)]

    def rank(self, unwanted: Container[str] = ()) -> dict[str, Purchase]:
        """Return the purchases in the order in which to buy, and then any remainder.

        The first is the best single one. After it the `unwanted` come last, because bought early
        they would take the credit for outages that the wanted ones prevent anyway.
        """
        purchases = [*self._changes, REPLACEMENT] if self._needs_replacement() else self._changes
        business = self._new.assumptions.business
        bought: dict[str, Purchase] = {}
        present = self._old
        _, add_ranges = present.solve()
        before = add_ranges()
        while left := [change for change in purchases if change not in bought]:
            offers = {
                change: self.build({*bought, change}) if len(left) > 1 else self._new
                for change in left
                # Coordinators never promote a lagging standby.
                if not (change == AUTOMATIC_FAILOVER and STANDBY in left)
                if change != REPLACEMENT or len(left) == 1
            }
            preferred = [change for change in offers if not (bought and change in unwanted)]
            stages = {change: offers[change].solve() for change in preferred or offers}
            yearly = YearlyFigures(
                {change: quick for change, (quick, _) in stages.items()}, business
            )
            costs = {change: self._price(change, present, offers[change]) for change in stages}
            totals = {change: yearly.outage_cost(change, SensitivityCase()) for change in stages}
            if business.has_costs:
                for change, cost in costs.items():
                    totals[change] += cost.yearly_yen or 0
            best = min(totals, key=totals.__getitem__)
            _, add_ranges = stages[best]
            after = add_ranges()
            yearly = YearlyFigures({"before": before, "after": after}, business)
            present = offers[best]
            worth = assess_worth(costs[best], "before", "after", yearly)
            bought[best] = Purchase(worth, present, after)
            before = after
        return bought

    def build(self, bought: set[str]) -> Design:
        """Return the old design after some purchases."""

        def source(change: str) -> Design:
            return self._new if self._purchase_of(change) in bought else self._old

        nodes, standby, rest = map(source, (THIRD_NODE, STANDBY, REPLACEMENT))
        base = source(AUTOMATIC_FAILOVER)
        if len(base.sites) != len(standby.sites):  # etcd's members must be in sites that exist
            base = standby
        counts = [len(site.nodes) for site in (nodes.sites[0], *standby.sites[1:])]
        copies_min = min(nodes.topology.copies_min, standby.topology.copies_min)
        if standby.has(STANDBY) or len(counts) == 1:  # an identical standby grows with its twin
            counts = [counts[0]] * len(counts)
            copies_min = nodes.topology.copies_min
        switches = source(SECOND_SWITCH).sites
        _, spare = resized("", base.topology, max(counts))
        sites = tuple(
            replace(
                standby.sites[index],
                name=site.name,
                nodes=spare.site(site.name).nodes[: counts[index]],
                switches=switches[min(index, len(switches) - 1)].switches,
            )
            for index, site in enumerate(base.sites)
        )
        topology = replace(
            base.topology, sites=sites, copies_min=copies_min, postgres=rest.topology.postgres
        )
        if base is self._new and source(AUTOMATIC_FAILOVER) is self._old:
            topology = with_manual_failover(topology)  # a first standby does not include it
        measured = {
            scenario: times
            for design in (self._old, self._new)
            for scenario, times in design.measured.items()
            if source(_TIMED_BY.get(scenario.partition("-")[0], THIRD_NODE)) is design
        }
        return Design(topology, rest.assumptions.with_share_of(standby.assumptions), measured)

    def _purchase_of(self, change: str) -> str:
        return change if change in self._changes else REPLACEMENT

    def _needs_replacement(self) -> bool:
        """Whether the changes alone fall short of the new design."""
        changed = self.build(set(self._changes))
        is_repriced = bool(self._price(REPLACEMENT, changed, self._new).upgrades)
        return is_repriced or not (changed.is_like(self._new) and self._changes)

    def _price(self, change: str, before: Design, after: Design) -> Cost:
        """Price the items that a purchase adds, and the rise for those that it upgrades."""
        owned, had, has = (count_items(design.topology) for design in (self._old, before, after))
        old, new = (design.assumptions.prices.by_item() for design in (self._old, self._new))
        items = {key: has[key] - had[key] for key in has if has[key] != had[key]}
        if change == AUTOMATIC_FAILOVER:
            items.setdefault("witness", 0)  # it needs a price, even if the old model has one
        upgrades = tuple(
            key
            for key, count in owned.items()
            if count and old.get(key) != new.get(key)
            if self._purchase_of(_UPGRADED_BY.get(key, REPLACEMENT)) == change
        )
        unpriced = [key for key in items if key not in new]
        unpriced += [key for key in upgrades if key not in old or key not in new]
        total = None
        if new and not unpriced:
            total = sum(count * new[key] for key, count in items.items())
            total += sum(owned[key] * (new[key] - old[key]) for key in upgrades)
        sources = price(dict.fromkeys((*items, *upgrades), 1), self._new.assumptions).sources
        return Cost(items, total, tuple(dict.fromkeys(unpriced)), sources, upgrades)
