"""Finds the figure by which each of a centre's targets is judged, and judges it."""

import enum
import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from msgspec import structs

from loadtest.availability.assumptions import YEAR_S, Targets
from loadtest.availability.estimate import Estimate
from loadtest.availability.round_trip import added_latency_ms
from loadtest.client.services import OFFERED
from loadtest.reports.model import DowntimeEnd
from loadtest.review.endings import needs_force
from loadtest.review.observations import Impact, Run
from loadtest.review.ranges import SensitivityCase
from loadtest.review.scenarios import (
    CAPACITY,
    LOSSY_SWITCH,
    OVERLAPPING_FAILURES,
    SCENARIOS,
    SITE,
    SITE_VANISHES,
    STEADY,
    SWITCH,
    UNPLANNED_SINGLE_FAILURES,
    Scenario,
)
from loadtest.review.summary import NOISE_MS, Review, System
from loadtest.review.variants import needs_both_sites
from loadtest.review.yearly import contradictions

_NOISE_S: Final = NOISE_MS / 1000

_RESPONSE: Final = "operator.response_s"
_SWITCH_REPAIR: Final = "switch.duration_s"
RTO_INPUTS: Final = (_RESPONSE, _SWITCH_REPAIR)
"""The assumptions that affect more than the yearly figures, because an RTO includes them."""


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
    SERVER_SIZE = "server_size"  # the peak is above the capacity on the test machine
    LATENCY = "latency"  # the test machine did not show that the p99 is met
    REDUCED_LOAD = "reduced_load"
    NOT_FORCED = "not_forced"
    UNCHECKED = "unchecked"
    MODEL = "model"


NOISE: Final = (Doubt.STRADDLED, Doubt.BUSY, Doubt.NO_CAPACITY, Doubt.SERVER_SIZE, Doubt.LATENCY)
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
    case: SensitivityCase | None = None,
) -> dict[str, Figure]:
    """Return a system's figure for every kind of target, with a status for those that are set.

    A `case` changes one of the `RTO_INPUTS`, unless the centre has measured it.
    """
    assumed_s = {key: estimate.inputs[key].value for key in RTO_INPUTS}
    if case and not estimate.inputs[case.input].measured:
        assumed_s[case.input] *= case.factor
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
            for each in _doubt_straddle(list(_downtimes_s(system, key, assumed_s)), _NOISE_S)
        ]
        losses = [_lost_s(system, key, review.rate) for key in measured]
        figures["rto" + suffix] = _worst_figure(downtimes + gaps, limits.rto_s)
        figures["rpo" + suffix] = _worst_figure(losses + gaps, limits.rpo_s)
    figures["availability"] = _availability(review, system, estimate, targets.availability_percent)
    figures["p99"] = _latency(review, system, targets.p99_ms)
    figures["capacity"] = _capacity(system, targets.peak_per_s)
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


def _latency(review: Review, system: System, limit_ms: float | None) -> Figure:
    """Judge the steady-state p99 of the worst run.

    It varies twofold with the test machine's day, so it can meet a limit, but not miss one. Only
    the centre's own round trip to a synchronous standby can, because no server is faster than that.
    """
    figure = Figure()
    if spread := system.p99_ms:
        figure = Figure(spread.greatest, scenario=STEADY.name, least=spread.least)
    if limit_ms is None:
        return figure
    topology = system.topology
    if system.name not in review.columns:  # a combination may have run at the old system's distance
        design_rtt_ms = review.systems[review.design].topology.rtt_ms
        topology = structs.replace(topology, rtt_ms=max(topology.rtt_ms, design_rtt_ms))
    if topology.rtt_ms != review.published_rtt_ms and added_latency_ms(topology, 0) > limit_ms:
        return replace(figure, status=TargetStatus.MISSED)
    ignores_distance = added_latency_ms(topology, system.topology.rtt_ms) > 0
    was_reduced = any(run.was_reduced for run in system.runs if STEADY.name in run.observations)
    is_sound = not (ignores_distance or was_reduced or system.is_latency_saturated)
    if spread and is_sound and spread.greatest <= limit_ms:
        return replace(figure, status=TargetStatus.MET)
    return replace(figure, status=TargetStatus.NOT_MEASURED, doubt=Doubt.LATENCY)


def _capacity(system: System, peak_per_s: float | None) -> Figure:
    """Judge the worst run's capacity. It misses no peak, because a larger server serves more."""
    spread = system.capacity
    figure = Figure(spread.least, scenario=CAPACITY.name) if spread else Figure()
    if peak_per_s is None:
        return figure
    if spread and spread.least >= peak_per_s:
        return replace(figure, status=TargetStatus.MET)
    doubt = Doubt.SERVER_SIZE if spread else Doubt.NO_CAPACITY
    return replace(figure, status=TargetStatus.NOT_MEASURED, doubt=doubt)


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


def _downtimes_s(system: System, name: str, assumed_s: Mapping[str, float]) -> Iterator[_Sample]:
    """Yield each run's time until every service worked, with the centre's `RTO_INPUTS`.

    It is infinite if that needed any repair but that of a switch.
    """
    outcome, response_s = system.failures[name], assumed_s[_RESPONSE]
    is_restored = outcome.recovered and outcome.services == len(OFFERED)
    # While a site still loses packets, it is chance whether a service answers its probe in time.
    is_still_lossy = name == LOSSY_SWITCH.name and outcome.is_still_slow
    if outcome.ended_by is DowntimeEnd.REPAIR or is_still_lossy or not is_restored:
        # On a standby that lacks services, they stay down until a failback.
        needs_failback = outcome.site_failover and any(s.services for s in system.topology.sites)
        if name in (SWITCH.name, LOSSY_SWITCH.name) and outcome.recovered and not needs_failback:
            yield _Sample(name, assumed_s[_SWITCH_REPAIR])
        else:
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


def _lost_s(system: System, name: str, rate: float) -> _Sample:
    """Return how many seconds of approved payments a failure can lose.

    The design's rules give the least that it can lose. A run can only show that it loses more.
    """
    outcome = system.failures[name]
    if name == SITE_VANISHES.name and _is_left_to_repair(system) and SITE.name in system.failures:
        # If that site never returns, the operator fails over as after a crash.
        return replace(_lost_s(system, SITE.name, rate), scenario=name)
    if any(run.violations for run in system.runs):
        return _Sample(name, math.inf)
    if outcome.lost.greatest or outcome.forced or needs_force(system.topology, name):
        if SCENARIOS[name].outage_expected:
            return _Sample(name, math.inf)  # the loss grows with the standby's outage
        # A run may fall early in the standby's lag.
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
