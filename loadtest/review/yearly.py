"""Passes the measured failover times to the availability model."""

from __future__ import annotations

from urllib.parse import quote

from loadtest.availability.measurements import MeasuredTopology, Measurement
from loadtest.reports.model import DowntimeEnd
from loadtest.review.observations import Impact
from loadtest.review.scenarios import SINGLE_FAILURES, SITE
from loadtest.review.summary import Review, System, samples


def anchor(system: str, subject: str) -> str:
    """The id, in the review page, of a system's evidence for a scenario."""
    return f"{subject}.{quote(system, safe='')}"


def measurements(review: Review) -> list[MeasuredTopology]:
    """Each system's failover times. A variant inherits those that its change does not affect."""
    measured = {name: _automatic_failovers(system) for name, system in review.systems.items()}
    for each in review.attribution:
        if each.without not in review.columns:
            inherited = {k: v for k, v in measured[each.base].items() if k not in each.benefits}
            measured[each.without] = inherited | measured[each.without]
    return [MeasuredTopology(n, each.topology, measured[n]) for n, each in review.systems.items()]


def _automatic_failovers(system: System) -> dict[str, Measurement]:
    """The model adds repair times, operator response times and site failovers by itself."""
    found = {}
    for scenario in SINGLE_FAILURES:
        pauses = tuple(
            round(each.pause_ms / 1000, 3)
            for each in samples(system.runs, scenario, Impact)
            if each.ended_by is DowntimeEnd.ITSELF and (scenario is SITE or not each.site_failover)
        )
        if pauses:
            found[scenario.name] = Measurement(pauses, f"#{anchor(system.name, scenario.name)}")
    return found
