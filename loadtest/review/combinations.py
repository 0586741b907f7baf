"""The topologies that a present system becomes with some of the design's changes.

Four changes allow twelve combinations, because automatic failover needs the identical standby.
"""

import itertools
from collections.abc import Collection, Container, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Final

from msgspec.structs import replace

from deploy.topology import Site, Topology
from deploy.topology.derived import resized, with_manual_failover
from deploy.topology.rules import broken
from loadtest.availability.rules import fails_over_by_itself
from loadtest.client.services import OFFERED
from loadtest.review.borrowing import agree
from loadtest.review.scenarios import CAPACITY, STEADY, UNPLANNED_SINGLE_FAILURES, Scenario

THIRD_NODE: Final = "third_node"
SECOND_SWITCH: Final = "second_switch"
STANDBY: Final = "synchronous_standby"
AUTOMATIC_FAILOVER: Final = "automatic_failover"
REPLACEMENT: Final = "replacement"
"""The remainder, which nobody can buy: the design's prices, failure rates and settings."""

CHANGES: Final = {
    SECOND_SWITCH: "switch",
    STANDBY: "standby",
    AUTOMATIC_FAILOVER: "failover",
    THIRD_NODE: "node",
}
"""The changes in the order in which names list them, and their words in a file's name."""


@dataclass(frozen=True, slots=True)
class Coverage:
    """A topology, and the scenarios that a review runs on it."""

    name: str
    topology: Topology
    scenarios: tuple[Scenario, ...]


def has_change(topology: Topology, change: str) -> bool:
    """Whether a topology already includes a change."""
    active, *standbys = _list_sites(topology)
    return {
        THIRD_NODE: len(active.nodes) > 2,
        SECOND_SWITCH: all(site.switches > 1 for site in topology.sites),
        STANDBY: any(
            not site.batch_every_ms
            and _list_services(site) == _list_services(active)
            and len(site.nodes) >= len(active.nodes)
            for site in standbys
        ),
        AUTOMATIC_FAILOVER: fails_over_by_itself(topology),
    }[change]


def list_missing(present: Topology, changes: Container[str]) -> tuple[str, ...]:
    """List those of the `changes` that a topology lacks."""
    return tuple(each for each in CHANGES if each in changes and not has_change(present, each))


def list_combinations(changes: Sequence[str]) -> Iterator[tuple[str, ...]]:
    """Yield each set of changes that can be bought, the smallest first."""
    for count in range(len(changes) + 1):
        for bought in itertools.combinations(changes, count):
            lacks_standby = STANDBY in changes and STANDBY not in bought
            # Coordinators never promote a lagging standby.
            if not (AUTOMATIC_FAILOVER in bought and lacks_standby):
                yield bought


def name_file(present: str, bought: Container[str]) -> str:
    """Name a combination as a topology, such as `legacy-2node-with-switch-standby`."""
    return "-".join((present, "with", *(word for each, word in CHANGES.items() if each in bought)))


def mix(old: Topology, new: Topology, from_new: Collection[str]) -> Topology:
    """Return `old` with some parts of `new`: any of the `CHANGES`, and the `REPLACEMENT`."""

    def source(change: str) -> Topology:
        return new if change in from_new else old

    nodes, standby, rest = map(source, (THIRD_NODE, STANDBY, REPLACEMENT))
    base = source(AUTOMATIC_FAILOVER)
    if len(base.sites) != len(standby.sites):  # etcd's members must be in sites that exist
        base = standby
    templates = _list_sites(standby)
    counts = [len(site.nodes) for site in (_list_sites(nodes)[0], *templates[1:])]
    copies_min = min(nodes.copies_min, standby.copies_min)
    if has_change(standby, STANDBY) or len(counts) == 1:  # an identical standby grows with its twin
        counts = [counts[0]] * len(counts)
        copies_min = nodes.copies_min
    switches = _list_sites(source(SECOND_SWITCH))
    _, spare = resized("", base, max(counts))
    sites = tuple(
        replace(
            templates[index],
            name=site.name,
            nodes=spare.site(site.name).nodes[: counts[index]],
            switches=switches[min(index, len(switches) - 1)].switches,
        )
        for index, site in enumerate(_list_sites(base))
    )
    topology = replace(base, sites=sites, copies_min=copies_min, postgres=rest.postgres)
    if STANDBY in from_new:  # operators can afford to fail over to it for a network failure too
        policy = replace(base.operators, network_failures=new.operators.network_failures)
        topology = replace(topology, operators=policy)
    if base is new and AUTOMATIC_FAILOVER not in from_new:
        topology = with_manual_failover(topology)  # a first standby does not include it
    return topology


def for_drills(topology: Topology) -> Topology:
    """Return a combination without `[[hosts]]`, which have no place for the added servers."""
    return replace(topology, hosts=())


@lru_cache(maxsize=32)
def plan_runs(
    present: Coverage,
    design: Topology,
    changes: tuple[str, ...],
    others: tuple[Coverage, ...],
    *,
    is_earlier: bool = False,
) -> tuple[Coverage, ...]:
    """Return the fewest further runs that give every combination each single failure and load test.

    Combinations that agree in a scenario share one run of it. They need none if they agree with
    the `present` system, or with one of the `others` that runs it. If the plan `is_earlier`, these
    are the runs that format 8 planned: no capacity, and new operators only with automatic failover.
    """
    planned: list[Coverage] = []
    load_tests = (STEADY,) if is_earlier else (STEADY, CAPACITY)
    for bought in list_combinations(list_missing(present.topology, changes)):
        new = design
        if is_earlier and AUTOMATIC_FAILOVER not in bought and present.topology.sites[1:]:
            new = replace(design, operators=present.topology.operators)
        topology = for_drills(mix(present.topology, new, bought))
        if not bought or any(broken(topology)):
            continue
        needed = tuple(
            scenario
            for scenario in (*load_tests, *UNPLANNED_SINGLE_FAILURES)
            if not scenario.unsupported(topology)
            if not _is_covered(scenario, topology, (present, *others, *planned))
        )
        if needed:
            planned.append(Coverage(name_file(present.name, bought), topology, needed))
    return tuple(planned)


def _is_covered(scenario: Scenario, topology: Topology, planned: Iterable[Coverage]) -> bool:
    """Whether a topology can borrow a planned run of a scenario."""
    return any(
        scenario in each.scenarios and agree(scenario, each.topology, topology) for each in planned
    )


def _list_services(site: Site) -> set[str]:
    """Return the names of a site's services. A site that lists none offers all."""
    return set(site.services) or {service.name for service in OFFERED}


def _list_sites(topology: Topology) -> list[Site]:
    """List the active site, and then any standby."""
    return sorted(topology.sites, key=lambda site: site.name != topology.active_site)
