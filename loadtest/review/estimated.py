"""Estimates the runs of a topology that nobody has measured, without I/O.

The yearly model's rules, which use the servers' own quorum code, say how each failure ends. The
times then come from the most similar published topology on which that failure ended the same way.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from coordinator.monitor.settings import Mode
from deploy.topology import Site, Topology
from loadtest.availability.rules import Rules, rules_for
from loadtest.client.services import OFFERED
from loadtest.drills.control.operators import OperatorPolicy, RecoveryPath, recovery_path
from loadtest.reports.model import DowntimeEnd
from loadtest.review.observations import Impact, Observation, Run
from loadtest.review.plan import ReviewError
from loadtest.review.scenarios import (
    CAPACITY,
    LOSSY_SWITCH,
    SITE,
    SITE_DURING_OUTAGE,
    SLOW_DISK,
    SLOW_SITE,
    STANDBY_OUTAGE_S,
    Scenario,
)
from loadtest.review.yearly import state_after


class Ending(NamedTuple):
    """How a failure ends. `moves_site` is set only if the standby takes over by itself."""

    ended_by: DowntimeEnd
    is_forced: bool = False
    moves_site: bool = False

    def fits(self, impact: Impact) -> bool:
        """Whether a run ended like this. A slow election may also lead to a site failover."""
        is_alike = (impact.ended_by, impact.forced) == (self.ended_by, self.is_forced)
        return is_alike and (impact.site_failover or not self.moves_site)


def predict(rules: Rules, scenario: Scenario) -> Ending | None:
    """Return how a failure ends under the review's operator; None if the model lacks it."""
    if not scenario.faults or scenario.planned or scenario.degraded_s:
        return None
    topology, state = rules.topology, state_after(rules, scenario)
    if state.serving:
        return Ending(DowntimeEnd.ITSELF, moves_site=state.active != topology.active_site)
    if recovery_path(topology, scenario.faults, OperatorPolicy.FAIL_OVER) is RecoveryPath.MANUAL:
        for is_forced in (False, True):
            if rules.switch(state, force=is_forced):
                return Ending(DowntimeEnd.OPERATORS, is_forced)
    return Ending(DowntimeEnd.REPAIR)


def estimate_runs(
    name: str, topology: Topology, scenarios: Sequence[Scenario], published: Sequence[Run]
) -> Iterator[Run]:
    """Yield runs of these scenarios, at the published round trip. Raises `ReviewError`."""
    donors = [run for run in published if run.observations]
    _require_published_settings(name, topology, donors[0].topology)
    rules = rules_for(replace(topology, hosts=()))  # drills kill processes, not hosts
    as_measured = replace(topology, rtt_ms=donors[0].topology.rtt_ms)
    can_fail_over = state_after(rules, SITE).serving
    for scenario in scenarios:
        if scenario is CAPACITY or scenario.unsupported(topology):
            continue
        ending = predict(rules, scenario)
        for source in _list_sources(scenario, ending, topology):
            unlike = {
                run.name for run in donors if _is_unlike(run, source, topology, can_fail_over)
            }
            similar = (run for run in donors if run.name not in unlike)
            fitting = [run for run in similar if _has_ending(run, source, ending)]
            if not fitting:
                continue
            donor = min(fitting, key=lambda run: _differences(run.topology, topology)).name
            for run in donors:
                if run.name == donor and (found := run.observations.get(source.name)):
                    adapted = {scenario.name: _adapt(found, source, run.topology, topology)}
                    yield replace(
                        run, name=name, topology=as_measured, observations=adapted, problem=""
                    )
            break


def _require_published_settings(name: str, topology: Topology, published: Topology) -> None:
    """Raise `ReviewError` if a topology has a setting that changes every failover time."""
    switching = replace(topology.switching, mode=published.switching.mode)
    differing = {
        "PostgreSQL": topology.postgres,
        "acquirers": topology.acquirers,
        "its [timings]": topology.timings != published.timings,
        "its [switching] times": switching != published.switching,
    }
    if causes := " or ".join(cause for cause, differs in differing.items() if differs):
        raise ReviewError(
            f"{name} cannot be estimated, because no published run has {causes}; "
            "measure it without --published first"
        )


def _list_sources(scenario: Scenario, ending: Ending | None, topology: Topology) -> list[Scenario]:
    """List the published scenarios that can stand in for one, the closest first."""
    if ending:  # every ending occurs after the loss of a site, on one published topology or another
        return [scenario, SITE]
    is_alone = len(topology.site(topology.active_site).nodes) == 1
    return [SLOW_SITE if scenario is SLOW_DISK and is_alone else scenario]


def _is_unlike(run: Run, scenario: Scenario, topology: Topology, can_fail_over: bool) -> bool:
    """Whether a run's result rests on an automatic site failover, or on other switches."""
    if scenario is LOSSY_SWITCH:
        ours, theirs = (each.site(each.active_site).switches for each in (topology, run.topology))
        if ours != theirs:
            return True
    found = run.observations.get(scenario.name)
    has_moved = isinstance(found, Impact) and Ending(DowntimeEnd.ITSELF, moves_site=True).fits(
        found
    )
    return has_moved and not can_fail_over


def _has_ending(run: Run, scenario: Scenario, ending: Ending | None) -> bool:
    """Whether a run measured a scenario, with this ending if one is given."""
    found = None if run.waits else run.observations.get(scenario.name)
    if ending is None:
        return found is not None
    return isinstance(found, Impact) and ending.fits(found)


def _differences(one: Topology, other: Topology) -> list[bool]:
    """List where two topologies differ, first in what affects a failover's time most."""
    return [a != b for a, b in zip(_list_traits(one), _list_traits(other), strict=True)]


def _list_traits(topology: Topology) -> tuple[bool, ...]:
    """Return what decides the path of a failover. Three nodes or more need no eviction first."""
    active, standby = topology.site(topology.active_site), _find_standby(topology)
    return (
        len(active.nodes) > 2,
        standby is not None and not standby.batch_every_ms,
        active.switches > 1,
        bool(topology.coordinators) and topology.switching.mode is Mode.AUTOMATIC,
        standby is not None and len(standby.nodes) > 2,
        topology.copies_min > 1,
    )


def _find_standby(topology: Topology) -> Site | None:
    """Return the site that is not active."""
    return next((site for site in topology.sites if site.name != topology.active_site), None)


def _adapt(
    found: Observation, source: Scenario, donor: Topology, topology: Topology
) -> Observation:
    """Give a donor's failover the operator, lag and services of another topology."""
    if not isinstance(found, Impact):
        return found
    standby, donors_standby = _find_standby(topology), _find_standby(donor)
    if found.ended_by is DowntimeEnd.OPERATORS:
        added_ms = 1000 * (topology.operators.decide_s - donor.operators.decide_s)
        found = found.lengthen(added_ms)
    has_moved = found.site_failover or found.ended_by is DowntimeEnd.OPERATORS
    if standby and has_moved and found.services:
        found = replace(found, services=len(standby.services) or len(OFFERED))
    elif offered := topology.site(topology.active_site).services:
        found = replace(found, services=min(found.services, len(offered)))
    outage_ms = 1000 * STANDBY_OUTAGE_S if source is SITE_DURING_OUTAGE else 0
    if standby and donors_standby and (behind_ms := outage_ms + donors_standby.batch_every_ms):
        share = (outage_ms + standby.batch_every_ms) / behind_ms
        found = replace(found, lost=math.ceil(found.lost * share))
    return found
