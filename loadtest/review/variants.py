"""Topologies derived from the design under review: other sizes, and one change removed."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from msgspec.structs import replace

from coordinator.configuration import majority
from coordinator.monitor.settings import Mode
from deploy.topology import Topology, find
from deploy.topology.derived import (
    OLD_SYSTEM,
    resized,
    with_manual_failover,
    with_one_switch,
    with_standby_of,
)
from loadtest.review import scenarios
from loadtest.review.scenarios import Scenario

ONE_SITE_APPROVALS: Final = "one_site_approvals"
"""The change whose variant has a `copies_min` that only both sites together can meet."""


@dataclass(frozen=True, slots=True)
class Variant:
    """The design without one `change` (a key of words.toml), and the scenarios to compare.

    `base` names the topology that it was derived from, if that is not the design itself.
    """

    change: str
    name: str
    topology: Topology
    scenarios: tuple[Scenario, ...]
    base: str = ""


def variants(name: str, design: Topology) -> Iterator[Variant]:
    """Yield copies of a topology that each lack one feature, like a third node or second switch."""
    active = design.site(design.active_site)
    if len(active.nodes) > 2:
        yield from _two_node_variants(name, design)
    if active.switches > 1:
        affected = (scenarios.SWITCH, scenarios.LOSSY_SWITCH)
        yield Variant("second_switch", f"{name}-one-switch", with_one_switch(design), affected)
    if design.coordinators:
        yield from _weaker_standby_variants(name, design)
    if copies := copies_for_both_sites(design):
        yield Variant(
            ONE_SITE_APPROVALS,
            f"{name}-{copies}-copies",
            replace(design, copies_min=copies),
            (scenarios.STANDBY, scenarios.SITE, scenarios.SITE_DURING_OUTAGE),
        )


def needs_both_sites(topology: Topology) -> bool:
    """Whether `copies_min` makes every approval wait for both sites, even in an outage."""
    return not topology.postgres and topology.copies_min > _largest_majority(topology)


def copies_for_both_sites(topology: Topology) -> int | None:
    """Return the `copies_min` that makes a topology need both sites; None if it cannot, or does."""
    synchronous = [site for site in topology.sites if not site.batch_every_ms]
    if len(synchronous) < 2 or topology.postgres or needs_both_sites(topology):
        return None
    return _largest_majority(topology) + 1


def _largest_majority(topology: Topology) -> int:
    """Return the most copies of a payment that one site alone can guarantee."""
    return max(majority(len(site.nodes)) for site in topology.sites)


def _two_node_variants(name: str, design: Topology) -> Iterator[Variant]:
    """Yield the topology cut to two nodes per site, then also with `copies_min` lowered to 1."""
    name, pair = resized(name, design, 2)
    affected = (
        scenarios.LEADER,
        scenarios.FOLLOWER,
        scenarios.SITE,
        *scenarios.SILENT_LEADER_FAILURES,
        *scenarios.DOUBLE_FAILURES,
    )
    yield Variant("third_node", name, pair, (scenarios.STEADY, *affected))
    if pair.copies_min > 1:
        alone = replace(pair, copies_min=1)
        yield Variant(
            "third_node_one_copy", f"{name}-one-copy", alone, scenarios.DOUBLE_FAILURES, name
        )


def _weaker_standby_variants(name: str, design: Topology) -> Iterator[Variant]:
    """Yield variants with an asynchronous standby site or without automatic site failover."""
    if not any(site.batch_every_ms for site in design.sites):
        yield Variant(
            "synchronous_standby",
            f"{name}-async",
            with_standby_of(design, find(OLD_SYSTEM)),
            (scenarios.STEADY, scenarios.STANDBY, scenarios.SITE, scenarios.SLOW_STANDBY),
        )
    if design.switching.mode is Mode.AUTOMATIC:
        affected = (scenarios.LEADER, scenarios.SITE)
        yield Variant(
            "automatic_failover", f"{name}-manual", with_manual_failover(design), affected
        )
