"""Finds the figure by which each of a centre's targets is judged, and judges it."""

from __future__ import annotations

import enum
import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Final

from loadtest.availability.assumptions import YEAR_S, Targets
from loadtest.availability.estimate import Estimate
from loadtest.client.services import OFFERED
from loadtest.reports.model import DowntimeEnd
from loadtest.review.observations import Impact, Run, SteadyState
from loadtest.review.scenarios import (
    CAPACITY,
    LOSSY_SWITCH,
    OVERLAPPING_FAILURES,
    SCENARIOS,
    SITE,
    SITE_VANISHES,
    STEADY,
    UNPLANNED_SINGLE_FAILURES,
    Scenario,
)
from loadtest.review.summary import NOISE_MS, Review, System
from loadtest.review.variants import needs_both_sites
from loadtest.review.yearly import contradictions

_NOISE_S: Final = NOISE_MS / 1000


class TargetStatus(enum.StrEnum):
    """Whether a design meets a target, from best to worst."""

    MET = "met"
    NOT_MEASURED = "not_measured"
    MISSED = "missed"


class Doubt(enum.StrEnum):
    """Why a figure cannot decide a target."""

    INCOMPLETE = "incomplete"
    BUSY = "busy"  # the delay that was measured explains the miss
    STRADDLED = "straddled"
    NO_CAPACITY = "no_capacity"
    SERVER_SIZE = "server_size"  # the peak is above the capacity at the test's share of a core
    REDUCED_LOAD = "reduced_load"
    SATURATED = "saturated"
    NOT_FORCED = "not_forced"
    UNCHECKED = "unchecked"
    MODEL = "model"


NOISE: Final = (Doubt.STRADDLED, Doubt.BUSY, Doubt.NO_CAPACITY, Doubt.SERVER_SIZE)
"""These doubts come from the test machine, so they exclude no design from the choice."""


@dataclass(frozen=True, slots=True)
class Figure:
    """The worst result for one target, in the target's unit, and the scenario that gave it.

    `value` is None if it is unknown or `is_unlimited`. `status` is None if no target is set.
    `least` is the lowest result of any run, for the latency.
    """

    value: float | None = None
    is_unlimited: bool = False
    scenario: str = ""
    status: TargetStatus | None = None
    doubt: Doubt | None = None
    least: float | None = None

    @property
    def is_acceptable(self) -> bool:
        """Whether a candidate with this figure can be chosen."""
        return self.status in (None, TargetStatus.MET) or self.doubt in NOISE


@dataclass(frozen=True, slots=True)
class _Sample:
    """One result. With a `doubt`, its true value is known only to be from `least` to `most`."""

    scenario: str
    value: float | None = None
    doubt: Doubt | None = None
    least: float = 0.0
    most: float = math.inf

    def judge(self, limit: float) -> TargetStatus:
        """Return the status against a limit that must not be exceeded."""
        if self.value is not None and not self.doubt:
            return TargetStatus.MET if self.value <= limit else TargetStatus.MISSED
        if self.least > limit:
            return TargetStatus.MISSED
        return TargetStatus.MET if self.most <= limit else TargetStatus.NOT_MEASURED


def judge(
    review: Review,
    system: System,
    estimate: Estimate,
    targets: Targets,
    response_factor: float = 1.0,
) -> dict[str, Figure]:
    """Return a system's figure for every kind of target, with a status for those that are set.

    The operator's assumed response time is multiplied by `response_factor`.
    """
    response_s = estimate.inputs["operator.response_s"].value * response_factor
    overlapping = targets if targets.overlapping_failures else Targets()
    figures = {}
    for suffix, group, limits in (
        ("", UNPLANNED_SINGLE_FAILURES, targets),
        ("_overlapping", OVERLAPPING_FAILURES, overlapping),
    ):
        measured = [each.name for each in group if each.name in system.failures]
        gaps = [_Sample(each, doubt=Doubt.INCOMPLETE) for each in _missing(review, system, group)]
        downtimes = [
            each
            for key in measured
            for each in _doubt_straddle(list(_downtimes_s(system, key, response_s)), _NOISE_S)
        ]
        losses = [_lost_s(system, key, review.rate) for key in measured]
        figures["rto" + suffix] = _worst_figure(downtimes + gaps, limits.rto_s)
        figures["rpo" + suffix] = _worst_figure(losses + gaps, limits.rpo_s)
    figures["availability"] = _availability(review, system, estimate, targets.availability_percent)
    # About 20 payments decide a p99, so any difference between its runs may be noise.
    latencies = _doubt_straddle(list(_latencies_ms(system)), math.inf)
    figures["p99"] = replace(
        _worst_figure(latencies, targets.p99_ms),
        least=min((each.value for each in latencies if each.value is not None), default=None),
    )
    figures["capacity"] = _capacity(review, system, targets.peak_per_s)
    return figures


def can_meet_availability(review: Review, system: System, estimate: Estimate) -> bool:
    """Whether a system's yearly estimate is sound enough to meet a target."""
    return _availability(review, system, estimate, 0).status is TargetStatus.MET


def worst(statuses: Iterable[TargetStatus]) -> TargetStatus:
    """Return the worst of the statuses; `NOT_MEASURED` if there is none."""
    return max(statuses, key=list(TargetStatus).index, default=TargetStatus.NOT_MEASURED)


def is_loss_untested(system: System, name: str) -> bool:
    """Whether a failure lost no payment only because the failed site returned with its disks."""
    waited = system.failures[name].ended_by is DowntimeEnd.REPAIR
    return waited and SCENARIOS[name].loses_site and not needs_both_sites(system.topology)


def _missing(review: Review, system: System, group: Iterable[Scenario]) -> list[str]:
    """Name the failures that apply to a system and have no result, even if left out on purpose."""
    names = (each.name for each in group if not each.unsupported(system.topology))
    settled = (*system.failures, *review.later_scenarios, *review.newer_scenarios)
    return [each for each in names if each not in settled]


def _worst_figure(samples: Sequence[_Sample], limit: float | None) -> Figure:
    """Judge each sample, and return the highest. If some miss the limit, it is one of those."""
    figure = Figure()
    if limit is not None:
        status = worst(each.judge(limit) for each in samples)
        deciding = [each for each in samples if each.judge(limit) is status]
        figure = Figure(status=status)
        if status is TargetStatus.NOT_MEASURED:
            doubts = sorted((each.doubt for each in deciding), key=lambda doubt: doubt in NOISE)
            figure = replace(figure, doubt=doubts[0] if doubts else Doubt.INCOMPLETE)
        else:
            samples = deciding
    measured = [each for each in samples if each.doubt is not Doubt.INCOMPLETE]
    if not measured:
        return figure
    highest = max(measured, key=lambda each: (each.value or 0, each.value is None))  # unknown > 0
    if highest.value == math.inf:
        return replace(figure, is_unlimited=True, scenario=highest.scenario)
    return replace(figure, value=highest.value, scenario=highest.scenario)


def _doubt_straddle(samples: list[_Sample], noise: float) -> list[_Sample]:
    """Let the runs of one scenario decide only together, if they are within `noise` of each other.

    A run that is further out is a result by itself.
    """
    values = [each.value for each in samples if each.value is not None]
    if not values or not max(values) - min(values) <= noise:
        return samples
    best = min(values)
    return [
        replace(each, doubt=Doubt.STRADDLED, least=best, most=each.value or 0.0)
        if best < (each.least if each.doubt else each.value or 0.0)
        else each
        for each in samples
    ]


def _capacity(review: Review, system: System, peak_per_s: float | None) -> Figure:
    """Judge the capacity of the worst run.

    A lower bound can meet a peak, but not miss it. Nor can a capacity at a share of a core, because
    a larger server would serve more. Only an earlier release's search can therefore miss one.
    """
    spread = system.capacity
    figure = Figure(spread.least, scenario=CAPACITY.name) if spread else Figure()
    if peak_per_s is None:
        return figure
    if spread and spread.least >= peak_per_s:
        return replace(figure, status=TargetStatus.MET)
    if spread and review.capacity_node_cpu:
        return replace(figure, status=TargetStatus.NOT_MEASURED, doubt=Doubt.SERVER_SIZE)
    if not spread or system.capacity_limits:
        return replace(figure, status=TargetStatus.NOT_MEASURED, doubt=Doubt.NO_CAPACITY)
    if spread.greatest >= peak_per_s:
        return replace(figure, status=TargetStatus.NOT_MEASURED, doubt=Doubt.STRADDLED)
    return replace(figure, status=TargetStatus.MISSED)


def _timing(
    run: Run, scenario: str, measured: float, delay: float, assumed: float = 0.0
) -> _Sample:
    """Return a time from one run. As in a drill, only its measured `delay` can excuse a miss."""
    value = measured + assumed
    if run.was_reduced:
        return _Sample(scenario, value, Doubt.REDUCED_LOAD, least=assumed)
    if delay:
        return _Sample(scenario, value, Doubt.BUSY, least=value - delay, most=value)
    return _Sample(scenario, value)


def _downtimes_s(system: System, name: str, response_s: float) -> Iterator[_Sample]:
    """Yield each run's time until every service worked, with the centre's operator response.

    It is infinite if that needed a repair.
    """
    outcome = system.failures[name]
    is_restored = outcome.recovered and outcome.services == len(OFFERED)
    # While a site still loses packets, it is chance whether a service answers its probe in time.
    is_still_lossy = name == LOSSY_SWITCH.name and outcome.is_still_slow
    if outcome.ended_by is DowntimeEnd.REPAIR or is_still_lossy or not is_restored:
        yield _Sample(name, math.inf)
        return
    for run in system.runs:
        if run.waits or not isinstance(impact := run.observations.get(name), Impact):
            continue
        downtime_s, delay_s = impact.downtime_ms / 1000, impact.delay_ms / 1000
        if impact.ended_by is DowntimeEnd.OPERATORS:
            acting_s = downtime_s - run.topology.operators.decide_s
            yield _timing(run, name, acting_s, min(delay_s, max(0.0, acting_s)), response_s)
        else:
            yield _timing(run, name, downtime_s, delay_s)


def _latencies_ms(system: System) -> Iterator[_Sample]:
    """Yield each run's steady-state p99 latency."""
    for run in system.runs:
        if not isinstance(steady := run.observations.get(STEADY.name), SteadyState):
            continue
        if steady.is_saturated:
            yield _Sample(STEADY.name, steady.latency.p99_ms, Doubt.SATURATED)
        else:
            yield _timing(run, STEADY.name, steady.latency.p99_ms, steady.p99_delay_ms)


def _lost_s(system: System, name: str, rate: float) -> _Sample:
    """Return how many seconds of approved payments a failure can lose."""
    outcome = system.failures[name]
    if name == SITE_VANISHES.name and _is_left_to_repair(system) and SITE.name in system.failures:
        # If that site never returns, the operator fails over as after a crash.
        return replace(_lost_s(system, SITE.name, rate), scenario=name)
    if any(run.violations for run in system.runs):
        return _Sample(name, math.inf)
    if outcome.lost.greatest and SCENARIOS[name].outage_expected:
        return _Sample(name, math.inf)  # the loss grows with the standby's outage
    if outcome.lost.greatest or outcome.forced:  # a run may fall early in the standby's lag
        lag_s = max(site.batch_every_ms for site in system.topology.sites) / 1000
        reduced = (r.actual_rate for r in system.runs if r.was_reduced and name in r.observations)
        return _Sample(name, max(outcome.lost.greatest / min(reduced, default=rate), lag_s))
    if not outcome.ledgers_checked:
        return _Sample(name, doubt=Doubt.UNCHECKED)
    if is_loss_untested(system, name):
        return _Sample(name, doubt=Doubt.NOT_FORCED)
    return _Sample(name, 0.0)


def _is_left_to_repair(system: System) -> bool:
    """Whether operators, by their policy for network faults, safely waited for a vanished site."""
    outcome = system.failures[SITE_VANISHES.name]
    has_waited = outcome.ended_by is DowntimeEnd.REPAIR and outcome.safe and outcome.ledgers_checked
    return has_waited and not system.topology.operators.network_failures


def _availability(
    review: Review, system: System, estimate: Estimate, percent: float | None
) -> Figure:
    """Judge the yearly estimate. A failover time that was not measured decides neither way."""
    value = 100 * estimate.availability
    if percent is None:
        return Figure(value)
    if not estimate.usable or any(contradictions(system)):
        return Figure(value, status=TargetStatus.NOT_MEASURED, doubt=Doubt.MODEL)
    if value + 100 * estimate.assumed_pause_s / YEAR_S < percent:
        return Figure(value, status=TargetStatus.MISSED)
    if value < percent or _missing(review, system, UNPLANNED_SINGLE_FAILURES):
        return Figure(value, status=TargetStatus.NOT_MEASURED, doubt=Doubt.INCOMPLETE)
    return Figure(value, status=TargetStatus.MET)
