"""Lets a topology use the runs of another, where their difference cannot matter. It does no I/O.

Two topologies agree in a scenario if they have the same engine and timeouts, the same traits that
the scenario `depends_on`, and the same ending by the quorum rules. For example, any topology with
two switches can lend its run of a switch failure, but one with a single switch cannot.
"""

import math
from collections.abc import Hashable, Iterable, Iterator, Sequence
from functools import lru_cache

from msgspec.structs import replace

from coordinator.monitor.settings import Mode
from deploy.topology import Site, Topology
from loadtest.client.services import OFFERED
from loadtest.reports.model import DowntimeEnd
from loadtest.review.endings import Ending, drill_rules, model_recovers, predict
from loadtest.review.observations import Impact, Observation, Run
from loadtest.review.scenarios import (
    LEADER,
    SCENARIOS,
    SITE,
    SITE_DURING_OUTAGE,
    STANDBY_OUTAGE_S,
    Scenario,
)
from loadtest.review.traits import Traits


def agree(scenario: Scenario, one: Topology, other: Topology) -> bool:
    """Whether a run of a scenario on one topology also holds for the other."""
    if len(one.sites) == len(other.sites) == 2 and one.rtt_ms != other.rtt_ms:
        return False
    if _list_conditions(one)[scenario.name] != _list_conditions(other)[scenario.name]:
        return False
    return not list_other_settings(one, other)


def list_other_settings(one: Topology, other: Topology) -> list[str]:
    """Name the differences between two topologies that change every result."""
    switching, others = (replace(each.switching, mode=Mode.MANUAL) for each in (one, other))
    differs = {
        "PostgreSQL": one.postgres != other.postgres,
        "acquirers": one.acquirers != other.acquirers,
        "its [timings]": one.timings != other.timings,
        "its [switching] times": switching != others,
    }
    return [setting for setting, is_different in differs.items() if is_different]


def borrow(topology: Topology, scenarios: Iterable[Scenario], runs: Sequence[Run]) -> Iterator[Run]:
    """Yield each scenario's runs on the most similar topology that agrees in it, if there is one.

    A borrowed run has one scenario, and keeps the name of the topology on which it was measured.
    """
    donors = {run.name: run.topology for run in runs}
    ranked = sorted(donors, key=lambda name: _list_differences(donors[name], topology))
    for scenario in scenarios:
        if scenario.unsupported(topology):
            continue
        measured = [run for run in runs if scenario.name in run.observations]
        names = {run.name for run in measured if not run.waits}
        agreeing = (n for n in ranked if n in names and agree(scenario, donors[n], topology))
        donor = next(agreeing, None)
        for run in measured:
            if run.name == donor:
                found = _adapt(run.observations[scenario.name], scenario, run.topology, topology)
                yield replace(run, topology=topology, observations={scenario.name: found})


@lru_cache(maxsize=256)
def _list_conditions(topology: Topology) -> dict[str, Hashable]:
    """Return for each scenario what decides its result on a topology."""
    rules, traits = drill_rules(topology), _list_traits(topology)
    return {
        name: each.unsupported(topology) or (each.depends_on(traits), predict(rules, each))
        for name, each in SCENARIOS.items()
    }


@lru_cache(maxsize=256)
def _list_traits(topology: Topology) -> Traits:
    """Return a topology's traits."""
    rules = drill_rules(topology)
    active, standby = topology.site(topology.active_site), _find_standby(topology)
    return Traits(
        servers=len(active.nodes),
        has_spare=predict(rules, LEADER) == Ending(DowntimeEnd.ITSELF),
        is_synchronous=standby is not None and not standby.batch_every_ms,
        switches=active.switches,
        takes_over=model_recovers(rules, SITE),
        waits_for_switch=active.switches == 1 and not topology.operators.network_failures,
    )


def _list_differences(one: Topology, other: Topology) -> list[bool]:
    """List where two topologies differ, first in what affects a failover's time most."""
    traits = zip(_list_traits(one), _list_traits(other), strict=True)
    return [
        *(ours != theirs for ours, theirs in traits),
        len(one.nodes) != len(other.nodes),
        one.copies_min != other.copies_min,
        one != other,
    ]


def _find_standby(topology: Topology) -> Site | None:
    """Return the site that is not active."""
    return next((site for site in topology.sites if site.name != topology.active_site), None)


def _adapt(
    found: Observation, scenario: Scenario, donor: Topology, topology: Topology
) -> Observation:
    """Give a donor's failover the operator, lag and services of another topology."""
    if not isinstance(found, Impact):
        return found
    if found.ended_by is DowntimeEnd.OPERATORS:
        found = found.lengthen(1000 * (topology.operators.decide_s - donor.operators.decide_s))
    if found.services:
        has_moved = found.site_failover or found.ended_by is DowntimeEnd.OPERATORS
        added = _count_services(topology, has_moved) - _count_services(donor, has_moved)
        found = replace(found, services=max(0, found.services + added))
    standby, donors_standby = _find_standby(topology), _find_standby(donor)
    outage_ms = 1000 * STANDBY_OUTAGE_S if scenario is SITE_DURING_OUTAGE else 0
    if standby and donors_standby and (behind_ms := outage_ms + donors_standby.batch_every_ms):
        share = (outage_ms + standby.batch_every_ms) / behind_ms
        found = replace(found, lost=math.ceil(found.lost * share))
    return found


def _count_services(topology: Topology, has_moved: bool) -> int:
    """Count the services of the site that serves after a failure."""
    standby = _find_standby(topology)
    site = standby if standby and has_moved else topology.site(topology.active_site)
    return len(site.services) or len(OFFERED)
