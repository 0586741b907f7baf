"""Counts what a topology needs, and prices it."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass

from deploy.topology import Topology
from loadtest.availability.assumptions import Assumptions


@dataclass(frozen=True, slots=True)
class Cost:
    """What a design or a change needs, by the keys of `Prices`.

    `yearly_yen` leaves out the `unpriced` items, and is None if no item has a price. `sources` says
    where the `measured` prices come from. The key keeps its name in any currency. A change also
    bears the difference in the prices of the items that it `upgrades`.
    """

    items: dict[str, int]
    yearly_yen: int | None
    unpriced: tuple[str, ...]
    sources: tuple[str, ...] = ()
    upgrades: tuple[str, ...] = ()


def count_items(topology: Topology) -> dict[str, int]:
    """Count a topology's servers, switches, locations and link."""
    sites = topology.sites
    return {
        "server": len(topology.nodes),
        "switch": sum(site.switches for site in sites),
        "site": len(sites),
        "link": len(sites) - 1,
        "witness": len(topology.places()) - len(sites),
    }


def price(counts: Mapping[str, int], assumptions: Assumptions) -> Cost:
    """Add up the prices of the items."""
    items = {key: count for key, count in counts.items() if count > 0}
    known = {key: yen for key, yen in assumptions.prices.by_item().items() if key in items}
    total = sum(items[key] * yen for key, yen in known.items()) if known else None
    sources = dict.fromkeys(assumptions.sources.get(f"prices.{key}") for key in known)
    unpriced = tuple(key for key in items if key not in known)
    return Cost(items, total, unpriced, tuple(filter(None, sources)))


def subtract(cost: Cost, other: Cost) -> Cost:
    """Return what is left of a cost without another. Counts and the price may be negative.

    If any item is unpriced, the result has no price, because the rest is not even a lower bound.
    """
    items = Counter(cost.items)
    items.subtract(other.items)
    unpriced = tuple(dict.fromkeys((*cost.unpriced, *other.unpriced)))
    total = None if unpriced else (cost.yearly_yen or 0) - (other.yearly_yen or 0)
    return Cost({key: count for key, count in items.items() if count}, total, unpriced)
