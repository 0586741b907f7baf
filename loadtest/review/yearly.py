"""Passes measured failover times to the availability model, and checks it against the drills."""

from __future__ import annotations

from collections.abc import Iterator
from urllib.parse import quote

from msgspec.structs import replace

from loadtest.availability.measurements import MeasuredTopology, Measurement
from loadtest.availability.rules import Rules, rules_for
from loadtest.availability.state import Fault, State
from loadtest.reports.model import DowntimeEnd
from loadtest.review.observations import Impact
from loadtest.review.scenarios import (
    SCENARIOS,
    SILENT_FAILURES,
    SINGLE_FAILURES,
    SITE,
    Scenario,
)
from loadtest.review.summary import Origin, Review, System, samples


def anchor(system: str, subject: str) -> str:
    """Return the HTML id `SUBJECT.SYSTEM`, which links a table cell to its details."""
    return f"{subject}.{quote(system, safe='')}"


def measurements(review: Review) -> list[MeasuredTopology]:
    """Return each system's measured failover times, as input for the availability model.

    A variant inherits those that its change does not affect.
    """
    measured = {name: _automatic_failovers(system) for name, system in review.systems.items()}
    for each in review.attribution:
        if each.without not in review.columns:
            inherited = {k: v for k, v in measured[each.base].items() if k not in each.benefits}
            measured[each.without] = inherited | measured[each.without]
    designs = dict.fromkeys((review.design, *review.derived), review.design)
    return [
        MeasuredTopology(name, each.topology, measured[name], designs.get(name, ""))
        for name, each in review.systems.items()
    ]


def _automatic_failovers(system: System) -> dict[str, Measurement]:
    """Return the measured payment pauses, by failure name, that ended without an operator.

    The model adds repair times, operator response times and site failovers by itself.
    """
    found = {}
    for scenario in (*SINGLE_FAILURES, *SILENT_FAILURES):
        # The model expects no site failover after a silent leader failure, so its cost counts here.
        any_site = scenario is SITE or scenario in SILENT_FAILURES
        pauses = tuple(
            round(each.pause_ms / 1000, 3)
            for each in samples(system.runs, scenario, Impact)
            if each.ended_by is DowntimeEnd.ITSELF and (any_site or not each.site_failover)
        )
        if pauses and scenario.name in system.failures:
            found[scenario.name] = Measurement(
                pauses,
                source=f"#{anchor(system.name, scenario.name)}",
                estimated=system.origins.get(scenario.name) is Origin.ESTIMATED,
            )
    return found


def contradictions(system: System) -> Iterator[str]:
    """Yield the failures where the drill and the Markov model disagree on automatic recovery."""
    rules = rules_for(replace(system.topology, hosts=()))  # drills kill processes, not hosts
    for name, outcome in system.failures.items():
        if SCENARIOS[name].planned or SCENARIOS[name].degraded_s:
            continue
        if model_recovers(rules, SCENARIOS[name]) != (outcome.ended_by is DowntimeEnd.ITSELF):
            yield name


def model_recovers(rules: Rules, scenario: Scenario) -> bool:
    """Whether the availability model predicts recovery from a scenario without an operator."""
    return state_after(rules, scenario).serving


def state_after(rules: Rules, scenario: Scenario) -> State:
    """Return the model's state once the cluster has reacted to a scenario's faults."""
    state = rules.healthy()
    for fault in scenario.faults:
        state = rules.react(_state_after_failure(fault.target, rules, state))
    return state


def _state_after_failure(target: str, rules: Rules, state: State) -> State:
    """Return the availability model's state with `target` (a node, site, switch or link) failed."""
    components = {
        "switch-1": Fault("switch", state.active),
        "between-sites": Fault("link"),
        "active-site": Fault("site", state.active),
        "standby-site": Fault("site", rules.standby(state)),
        "site:witness": Fault("etcd", "witness"),
    }
    if target in components:
        return state.with_fault(components[target])
    site = rules.standby(state) if target == "standby-node" else state.active
    running = (each for each in state.servers if each.site == site and not each.down)
    return state.with_down([s for s in running if s.leader == (target == "leader")][:1], "node")
