"""Counts what a topology needs, and prices it."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from deploy.topology import Topology
from loadtest.availability.assumptions import Assumptions


@dataclass(frozen=True, slots=True)
class Cost:
    """What a design or a change needs, by the keys of `Prices`.

    `yearly_yen` leaves out the `unpriced` items, and is None if no item has a price. The key keeps
    its name in any currency. `unpriced_counts` says how many of each it leaves out. `sources` says
    where the `measured` prices come from. A change also bears the difference in the prices of the
    items that it `upgrades`.
    """

    items: dict[str, int]
    yearly_yen: int | None
    unpriced: tuple[str, ...]
    sources: tuple[str, ...] = ()
    upgrades: tuple[str, ...] = ()
    unpriced_counts: dict[str, int] = field(default_factory=dict)

    def omits_no_more_than(self, other: Cost) -> bool:
        """Whether no missing price can add more to this cost than to the other."""
        return all(
            n <= other.unpriced_counts.get(key, 0) for key, n in self.unpriced_counts.items()
        )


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
    items = {key: count for key, count in counts.items() if count}
    known = {key: yen for key, yen in assumptions.prices.by_item().items() if key in items}
    total = sum(items[key] * yen for key, yen in known.items()) if known else None
    sources = filter(None, dict.fromkeys(assumptions.sources.get(f"prices.{key}") for key in known))
    unpriced = {key: count for key, count in items.items() if key not in known}
    return Cost(items, total, tuple(unpriced), tuple(sources), unpriced_counts=unpriced)


def add(cost: Cost, other: Cost) -> Cost:
    """Return the cost of two sets of items together."""
    unpriced = _add_counts(cost.unpriced_counts, other.unpriced_counts)
    known = [each.yearly_yen for each in (cost, other) if each.yearly_yen is not None]
    items = _add_counts(cost.items, other.items)
    return Cost(items, sum(known) if known else None, tuple(unpriced), unpriced_counts=unpriced)


def subtract(cost: Cost, other: Cost) -> Cost:
    """Return what is left of a cost without another. Counts and the price may be negative.

    An item that both have equally often needs no price. If any other is unpriced, the result has
    no price, because the rest is not even a lower bound.
    """
    unpriced = _add_counts(cost.unpriced_counts, other.unpriced_counts, sign=-1)
    total = None if unpriced else (cost.yearly_yen or 0) - (other.yearly_yen or 0)
    items = _add_counts(cost.items, other.items, sign=-1)
    return Cost(items, total, tuple(unpriced), unpriced_counts=unpriced)


def _add_counts(
    counts: Mapping[str, int], others: Mapping[str, int], sign: int = 1
) -> dict[str, int]:
    sums = {key: counts.get(key, 0) + sign * others.get(key, 0) for key in (*counts, *others)}
    return {key: count for key, count in sums.items() if count}
