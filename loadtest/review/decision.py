"""Judges each column of a review by a centre's targets, and prices it."""

from __future__ import annotations

import enum
import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Final

from deploy.topology import Topology
from loadtest.availability.assumptions import Assumptions, Targets
from loadtest.availability.comparison import assumptions_for
from loadtest.availability.estimate import Estimate
from loadtest.client.services import OFFERED
from loadtest.reports.model import DowntimeEnd
from loadtest.review.scenarios import FAILURES, SCENARIOS, Scenario
from loadtest.review.summary import Review, System
from loadtest.review.variants import needs_both_sites
from loadtest.review.yearly import contradictions, measurements

SINGLE: Final = tuple(each for each in FAILURES if len(each.faults) == 1 and not each.planned)
OVERLAPPING: Final = tuple(each for each in FAILURES if len(each.faults) > 1)


class TargetStatus(enum.StrEnum):
    """Whether a design meets a target, from best to worst."""

    MET = "met"
    NOT_MEASURED = "not_measured"
    MISSED = "missed"


@dataclass(frozen=True, slots=True)
class Cost:
    """What a design needs, by the keys of `Prices`. `yearly_yen` leaves out the `unpriced` items.

    It is None if no item has a price. `sources` says where the `measured` prices come from.
    """

    items: dict[str, int]
    yearly_yen: int | None
    unpriced: tuple[str, ...]
    sources: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Assessment:
    """One column's status for each target that is set, and its cost."""

    targets: dict[str, TargetStatus]
    cost: Cost

    @property
    def status(self) -> TargetStatus:
        """The worst status of any target; `NOT_MEASURED` if none is set."""
        return _worst(self.targets.values())


@dataclass(frozen=True, slots=True)
class Decision:
    """A centre's targets, and the assessment of each column. It is part of review.json."""

    targets: Targets
    designs: dict[str, Assessment]


def decide(review: Review, estimates: Mapping[str, Estimate], assumptions: Assumptions) -> Decision:
    """Assess each column of a review by the targets and prices in `assumptions`."""
    subjects = {each.name: each for each in measurements(review)}
    designs = {}
    for name in review.columns:
        system, own = review.systems[name], assumptions_for(subjects[name], assumptions)
        statuses = _judge_targets(system, estimates[name], own, review)
        designs[name] = Assessment(statuses, _price(system.topology, own))
    return Decision(assumptions.targets, designs)


def is_loss_untested(system: System, name: str) -> bool:
    """Whether a failure lost no payment only because the failed site returned with its disks."""
    waited = system.failures[name].ended_by is DowntimeEnd.REPAIR
    return waited and SCENARIOS[name].loses_site and not needs_both_sites(system.topology)


def _judge_targets(
    system: System, estimate: Estimate, assumptions: Assumptions, review: Review
) -> dict[str, TargetStatus]:
    """Return the status of each target that is set. The worst run counts."""
    targets, found = assumptions.targets, {}

    def applicable(group: Iterable[Scenario]) -> set[str]:
        """Name the failures that apply to the system, even if the review left them out."""
        names = {each.name for each in group if not each.unsupported(system.topology)}
        return names.difference(review.later_scenarios)

    def judge(
        group: Iterable[Scenario], limit: float, figure: Callable[[str], float | None]
    ) -> TargetStatus:
        """Judge the figure of every failure that applies."""
        names = applicable(group)
        return _worst(
            _compare(figure(name) if name in system.failures else None, limit) for name in names
        )

    groups = {"": SINGLE} | ({"_overlapping": OVERLAPPING} if targets.overlapping_failures else {})
    response_s = assumptions.operator.response_s
    for suffix, group in groups.items():
        if targets.rto_s is not None:
            found["rto" + suffix] = judge(
                group, targets.rto_s, lambda name: _downtime_s(system, name, response_s)
            )
        if targets.rpo_s is not None:
            found["rpo" + suffix] = judge(
                group, targets.rpo_s, lambda name: _lost_s(system, name, review.rate)
            )
    if targets.availability_percent is not None:
        found["availability"] = _judge_availability(
            system, estimate, targets.availability_percent, applicable(SINGLE)
        )
    if targets.p99_ms is not None:
        p99_ms = system.p99_ms.greatest if system.p99_ms else None
        found["p99"] = _compare(None if _is_distorted(system) else p99_ms, targets.p99_ms)
    return found


def _downtime_s(system: System, name: str, response_s: float) -> float | None:
    """Return the time until every service worked again, with the centre's operator response.

    It is infinite if that needed a repair, and None if its measurement may be distorted.
    """
    outcome = system.failures[name]
    is_restored = outcome.recovered and outcome.services == len(OFFERED)
    if outcome.ended_by is DowntimeEnd.REPAIR or not is_restored:
        return math.inf
    if _is_distorted(system):
        return None
    downtime_s = outcome.downtime_ms.greatest / 1000
    if outcome.ended_by is DowntimeEnd.OPERATORS:
        return downtime_s - system.topology.operators.decide_s + response_s
    return downtime_s


def _lost_s(system: System, name: str, rate: float) -> float | None:
    """Return how many seconds of approved payments a failure can lose; None if that is unknown."""
    outcome = system.failures[name]
    if any(run.violations for run in system.runs):
        return math.inf
    if outcome.lost.greatest and SCENARIOS[name].outage_expected:
        return math.inf  # the loss grows with the standby's outage, which has no limit
    if outcome.lost.greatest or outcome.forced:  # a run may fall early in the standby's lag
        lag_s = max(site.batch_every_ms for site in system.topology.sites) / 1000
        lowest = min((run.actual_rate for run in system.runs if run.was_reduced), default=rate)
        return max(outcome.lost.greatest / lowest, lag_s)
    return 0.0 if outcome.ledgers_checked and not is_loss_untested(system, name) else None


def _judge_availability(
    system: System, estimate: Estimate, percent: float, applicable: set[str]
) -> TargetStatus:
    """Judge the yearly estimate. It meets a target only if its failover times were measured."""
    if not estimate.usable or any(contradictions(system)):
        return TargetStatus.NOT_MEASURED
    if 100 * estimate.availability < percent:
        return TargetStatus.MISSED
    return TargetStatus.MET if applicable <= system.failures.keys() else TargetStatus.NOT_MEASURED


def _is_distorted(system: System) -> bool:
    """Whether other programs or a reduced load may have distorted any of a system's timings."""
    return any(run.was_reduced or (run.observations and run.was_busy) for run in system.runs)


def _compare(figure: float | None, limit: float) -> TargetStatus:
    """Return the status of a figure that must not exceed `limit`."""
    if figure is None:
        return TargetStatus.NOT_MEASURED
    return TargetStatus.MET if figure <= limit else TargetStatus.MISSED


def _worst(statuses: Iterable[TargetStatus]) -> TargetStatus:
    """Return the worst of the statuses; `NOT_MEASURED` if there is none."""
    return max(statuses, key=list(TargetStatus).index, default=TargetStatus.NOT_MEASURED)


def _price(topology: Topology, assumptions: Assumptions) -> Cost:
    """Count a topology's servers, switches, locations and link, and add up their prices."""
    sites = topology.sites
    counts = {
        "server": len(topology.nodes),
        "switch": sum(site.switches for site in sites),
        "site": len(sites),
        "link": len(sites) - 1,
        "witness": len(topology.places()) - len(sites),
    }
    items = {key: count for key, count in counts.items() if count}
    known = {key: yen for key in items if (yen := getattr(assumptions.prices, key)) is not None}
    total = sum(items[key] * yen for key, yen in known.items()) if known else None
    sources = dict.fromkeys(assumptions.sources.get(f"prices.{key}") for key in known)
    unpriced = tuple(key for key in items if key not in known)
    return Cost(items, total, unpriced, tuple(filter(None, sources)))
