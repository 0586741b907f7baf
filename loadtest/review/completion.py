"""Completes the results of a topology that is not a column with runs that it can borrow."""

import dataclasses

from msgspec.structs import replace

from deploy.topology import Topology
from loadtest.review.borrowing import borrow
from loadtest.review.observations import Run
from loadtest.review.scenarios import CAPACITY, SCENARIOS, STEADY
from loadtest.review.summary import Origin, Review, System, summarise_system


def with_borrowed(review: Review, name: str, topology: Topology | None = None) -> System:
    """Return the results of one of a review's systems, or of another `topology`.

    A column has only its own results, so that a gap in them stays visible.
    """
    own = review.systems.get(name)
    if own and name in review.columns:
        return own
    topology = topology or review.systems[name].topology
    runs = list(own.runs) if own else []
    origins = dict(own.origins) if own else {}
    scenarios = [STEADY, CAPACITY, *(SCENARIOS[each] for each in review.failures)]
    missing = [each for each in scenarios if each.name not in origins]
    for run in borrow(topology, missing, _list_measured_runs(review)):
        runs.append(run)
        origins |= {key: review.systems[run.name].origins[key] for key in run.observations}
    return dataclasses.replace(summarise_system(name, topology, scenarios, runs), origins=origins)


def list_donors(review: Review, system: System) -> dict[str, str]:
    """Name, for each scenario, the different topology whose runs a system borrowed."""
    return {
        scenario: run.name
        for run in system.runs
        if review.systems[run.name].topology != system.topology
        for scenario in run.observations
    }


def _list_measured_runs(review: Review) -> list[Run]:
    """List a review's runs, without the results that an estimated column has itself borrowed."""
    runs = []
    for system in review.systems.values():
        for run in system.runs:
            if system.name in review.estimated_columns:
                kept = {
                    scenario: each
                    for scenario, each in run.observations.items()
                    if system.origins[scenario] is not Origin.ESTIMATED
                }
                runs.append(replace(run, observations=kept))
            else:
                runs.append(run)
    return runs
