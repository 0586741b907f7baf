"""Passes measured failover times to the availability model, and checks it against the drills."""

from collections.abc import Iterator
from urllib.parse import quote

from loadtest.availability.measurements import MeasuredTopology, Measurement
from loadtest.reports.model import DowntimeEnd
from loadtest.review.completion import with_borrowed
from loadtest.review.endings import drill_rules, model_recovers
from loadtest.review.observations import Impact
from loadtest.review.scenarios import SCENARIOS, SILENT_FAILURES, SINGLE_FAILURES, SITE
from loadtest.review.summary import Origin, Review, System, samples


def anchor(system: str, subject: str) -> str:
    """Return the HTML id `SUBJECT.SYSTEM`, which links a table cell to its details."""
    return f"{subject}.{quote(system, safe='')}"


def measurements(review: Review) -> list[MeasuredTopology]:
    """Return the failover times of each column and variant, as input for the availability model."""
    designs = dict.fromkeys((review.design, *review.derived), review.design)
    systems = (with_borrowed(review, n) for n in review.systems if n not in review.combinations)
    return [
        MeasuredTopology(each.name, each.topology, list_pauses(each), designs.get(each.name, ""))
        for each in systems
    ]


def list_pauses(system: System) -> dict[str, Measurement]:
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
            measured_on = next(run.name for run in system.runs if scenario.name in run.observations)
            found[scenario.name] = Measurement(
                pauses,
                source=f"#{anchor(measured_on, scenario.name)}",
                estimated=system.origins.get(scenario.name) is Origin.ESTIMATED,
            )
    return found


def contradictions(system: System) -> Iterator[str]:
    """Yield the failures where the drill and the Markov model disagree on automatic recovery."""
    rules = drill_rules(system.topology)
    for name, outcome in system.failures.items():
        if SCENARIOS[name].planned or SCENARIOS[name].degraded_s:
            continue
        if model_recovers(rules, SCENARIOS[name]) != (outcome.ended_by is DowntimeEnd.ITSELF):
            yield name
