"""The review's yearly estimates, including those for alternatives that no drill can run."""

from collections.abc import Iterator

from msgspec.structs import replace

from deploy.inputs.values import InputError
from deploy.topology import Topology
from loadtest.availability import majority
from loadtest.availability.assumptions import Assumptions
from loadtest.availability.comparison import (
    OLD_SERVERS,
    assumptions_for,
    assumptions_with_old_servers,
    check_topology_names,
    majority_alternative,
)
from loadtest.availability.estimate import Estimate, estimate
from loadtest.availability.measurements import MeasuredTopology
from loadtest.review.candidates import find_old_system, list_designs, systems_without
from loadtest.review.combinations import STANDBY
from loadtest.review.summary import Review
from loadtest.review.yearly import measurements


def subjects(review: Review) -> list[MeasuredTopology]:
    """Return the topologies to estimate downtime for: those measured, plus a majority quorum."""
    measured = measurements(review)
    return [*measured, majority_alternative(majority.DEFAULT_NAME, majority.layout(), measured)]


def check_overrides(review: Review, assumptions: Assumptions) -> None:
    """Raise `InputError` for a `[topology.NAME]` table that this review would not use."""
    check_topology_names(subjects(review), assumptions)
    designs = list_designs(review)
    for name, tables in assumptions.topology.items():
        if "prices" in tables and name not in designs:
            raise InputError(
                f"[topology.{name}.prices] would not be used, because only these designs have a "
                f"price: {', '.join(designs)}"
            )


def estimates(review: Review, assumptions: Assumptions) -> dict[str, Estimate]:
    """Estimate the yearly availability of each system in the review.

    Those in `server_comparison` get a second estimate with the old servers' failure rate.
    """
    by_name = {each.name: each for each in subjects(review)}
    rates = {name: assumptions_for(each, assumptions) for name, each in by_name.items()}
    old = find_old_system(review, assumptions.business)
    if old and (lagging := systems_without(review).get(STANDBY)):
        by_name[lagging] = _with_lag_of(by_name[lagging], by_name[old].topology)
    first = by_name[review.columns[0]]
    for name in server_comparison(review):
        by_name[with_old_servers(name)] = by_name[name]
        rates[with_old_servers(name)] = assumptions_with_old_servers(
            by_name[name], first, assumptions
        )
    return {
        name: estimate(name, each.topology, rates[name], each.measured)
        for name, each in by_name.items()
    }


def _with_lag_of(variant: MeasuredTopology, old: Topology) -> MeasuredTopology:
    """Give a lagging standby the old system's lag, which is what a synchronous one replaces."""
    lag_ms = max(site.batch_every_ms for site in old.sites)
    sites = tuple(
        replace(site, batch_every_ms=lag_ms) if lag_ms and site.batch_every_ms else site
        for site in variant.topology.sites
    )
    return replace(variant, topology=replace(variant.topology, sites=sites))


def server_comparison(review: Review) -> Iterator[str]:
    """Yield the names of the topologies to estimate again with the old servers' failure rate.

    They are the two-node variant, if any, and the design.
    """
    yield from (each.without for each in review.attribution if each.change == "third_node")
    if review.attribution:
        yield review.design


def with_old_servers(name: str) -> str:
    """Return `NAME-old-servers`, the key of an estimate made with the old servers' failure rate."""
    return name + OLD_SERVERS
