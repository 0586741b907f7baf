"""Topologies derived from the design under review: other sizes, and one change removed."""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Final

from msgspec.structs import replace

from coordinator.configuration import majority
from coordinator.monitor.settings import Mode
from deploy.topology import Node, Site, Topology, find
from loadtest.review import scenarios
from loadtest.review.scenarios import Scenario

OLD_SYSTEM: Final = "legacy-2node"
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


def resized(name: str, topology: Topology, count: int) -> tuple[str, Topology]:
    """Return a derived name and a copy of the topology with `count` nodes in every site.

    `copies_min` is kept unless one site alone could no longer meet it.
    """
    if all(len(site.nodes) == count for site in topology.sites):
        return name, topology
    sites = tuple(
        replace(site, nodes=tuple(itertools.islice(_extendable_nodes(site, topology), count)))
        for site in topology.sites
    )
    copies_min = min(topology.copies_min, majority(count))
    derived = re.sub(r"-\d+node$", "", name) + f"-{count}node"
    return (
        f"{name}-both-sites" if derived == name else derived,
        replace(topology, sites=sites, copies_min=copies_min, hosts=()),
    )


def _extendable_nodes(site: Site, topology: Topology) -> Iterator[Node]:
    """Yield a site's existing nodes, then endless new ones with generated names and addresses."""
    yield from site.nodes
    for number in itertools.count(len(site.nodes) + 1):
        name, host = f"{site.name[:28]}{number}", f"127.1.{topology.sites.index(site)}.{number}"
        if name not in topology.programs:
            yield Node(name, f"{host}:7101", f"{host}:7201", f"{host}:7301")


def variants(name: str, design: Topology) -> Iterator[Variant]:
    """Yield copies of a topology that each lack one feature, like a third node or second switch."""
    active = design.site(design.active_site)
    if len(active.nodes) > 2:
        yield from _two_node_variants(name, design)
    if active.switches > 1:
        sites = tuple(replace(site, switches=1) for site in design.sites)
        affected = (scenarios.SWITCH, scenarios.LOSSY_SWITCH)
        yield Variant("second_switch", f"{name}-one-switch", replace(design, sites=sites), affected)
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
    manual = replace(design, switching=replace(design.switching, mode=Mode.MANUAL))
    if not any(site.batch_every_ms for site in design.sites):
        old = find(OLD_SYSTEM).sites[-1]
        # Coordinators never promote a standby that lacks data, so failover is manual too.
        lagging = _with_standby_settings(
            manual, batch_every_ms=old.batch_every_ms, services=old.services
        )
        local_copies = majority(len(design.site(design.active_site).nodes))
        yield Variant(
            "synchronous_standby",
            f"{name}-async",
            replace(lagging, copies_min=min(design.copies_min, local_copies)),
            (scenarios.STEADY, scenarios.STANDBY, scenarios.SITE),
        )
    if design.switching.mode is Mode.AUTOMATIC:
        affected = (scenarios.LEADER, scenarios.SITE)
        yield Variant("automatic_failover", f"{name}-manual", manual, affected)


def _with_standby_settings(topology: Topology, **settings: Any) -> Topology:
    """Return the topology with `settings` applied to every site except the active one."""
    sites = (
        s if s.name == topology.active_site else replace(s, **settings) for s in topology.sites
    )
    return replace(topology, sites=tuple(sites))
