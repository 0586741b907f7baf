"""Judges the steps `carries`: what limited each saturated leader, and whether it held the peak."""

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from statistics import fmean
from typing import Final

from msgspec.structs import replace as changed

from loadtest.client.history import History
from loadtest.drills.definition.thresholds import Thresholds
from loadtest.evidence.attribution import Cause, attribute
from loadtest.evidence.events import CapacityMeasured
from loadtest.evidence.ledger import Evidence
from loadtest.evidence.metrics import Figures
from loadtest.evidence.payments import SLOW_MS
from loadtest.evidence.saturation import Bottleneck
from loadtest.evidence.usage import FULL_SHARE, THROTTLED_SHARE
from loadtest.verdicts.checks import MeasuredCheck, compare
from loadtest.verdicts.decide import rule
from loadtest.verdicts.metrics import Metric
from loadtest.verdicts.periods import (
    MIN_ELAPSED_PERCENT,
    JudgedPeriod,
    LoadPeriod,
    check_served,
    check_types_across,
    complete_limits,
    judge_periods,
)

_RESOURCES: Final = {
    Cause.DISK: Bottleneck.DISK,
    Cause.REPLICATION: Bottleneck.REPLICATION,
    Cause.DATABASE_COMMIT: Bottleneck.DATABASE,
    Cause.DATABASE_READS: Bottleneck.DATABASE,
    Cause.ACQUIRER: Bottleneck.ACQUIRER,
    Cause.GENERATOR: Bottleneck.GENERATOR,
}

_AT_PEAK: Final = " at the peak"  # evidence seals it in the subjects of checks

_OF_THROUGHPUT: Final = frozenset(
    {Metric.ELAPSED_PERCENT, Metric.SERVED_SHARE, Metric.MEDIAN_GROWTH}
)
"""The conditions that a peak meets if the cluster keeps up with it, at whatever latency."""


@dataclass(frozen=True, slots=True)
class JudgedState:
    """One step's measurement with its checks, whose subjects start with its `number`."""

    number: int
    measured: CapacityMeasured
    checks: tuple[MeasuredCheck, ...]


def judge_states(
    carried: Sequence[CapacityMeasured],
    evidence: Evidence,
    figures: Figures,
    thresholds: Thresholds,
) -> tuple[JudgedState, ...]:
    """Judge each measurement of capacity."""
    peaks = _judge_peaks(carried, evidence.history, figures, thresholds)
    return tuple(
        _judge_state(number, measured, peaks.get(number), evidence, thresholds)
        for number, measured in enumerate(carried, 1)
    )


def _judge_peaks(
    carried: Sequence[CapacityMeasured], history: History, figures: Figures, thresholds: Thresholds
) -> dict[int, JudgedPeriod]:
    """Judge each peak that was held, by the number of its step."""
    periods = {
        number: LoadPeriod(each.held.from_ms, each.held.to_ms, each.peak)
        for number, each in enumerate(carried, 1)
        if each.held
    }
    if not periods:
        return {}
    limits = complete_limits(thresholds.given_limits if thresholds.at_peak else {}, SLOW_MS)
    by_type = thresholds.by_type if thresholds.at_peak else None
    judged = judge_periods(history, figures, periods.values(), limits, by_type)
    return {
        number: _count_only_while_held(peak, carried[number - 1])
        for number, peak in zip(periods, judged, strict=True)
    }


def _count_only_while_held(peak: JudgedPeriod, measured: CapacityMeasured) -> JudgedPeriod:
    """Judge a peak by the responses during it, and by whether it was held to its end.

    Afterwards the load is lighter and the nodes have no limit, so any backlog clears at once.
    """
    held = measured.held
    assert held is not None
    held_s = (held.to_ms - held.from_ms) / 1000
    elapsed = compare(Metric.ELAPSED_PERCENT, held.elapsed_percent, MIN_ELAPSED_PERCENT)
    served = check_served(round(peak.served_per_s * held_s), measured.peak * held_s)
    own = {check.key: check for check in (elapsed, served)}
    return replace(peak, checks=tuple(own.get(check.key, check) for check in peak.checks))


def _list_peak_checks(
    number: int, peak: JudgedPeriod, thresholds: Thresholds
) -> Iterator[MeasuredCheck]:
    """Yield a held peak's checks. A type that it lacks misses its limits."""
    checks = [check for check in peak.checks if not check.subject]
    if thresholds.at_peak:
        checks += check_types_across([peak], thresholds.by_type)
    for check in checks:
        kind = f" ({check.subject})" if check.subject else ""
        yield replace(check, subject=name_peak(number) + kind, detail="")


def name_peak(number: int) -> str:
    """Return the subject of the checks on a step's peak. Those on a type add it in brackets."""
    return f"{number}{_AT_PEAK}"


def is_of_state(check: MeasuredCheck) -> bool:
    """Whether a drill's check is about a state's capacity or its peak."""
    return check.metric is Metric.SUSTAINED_RATE or _AT_PEAK in check.subject


def _judge_state(
    number: int,
    measured: CapacityMeasured,
    peak: JudgedPeriod | None,
    evidence: Evidence,
    thresholds: Thresholds,
) -> JudgedState:
    saturation = measured.saturation
    assert saturation is not None
    if not saturation.is_conclusive and not saturation.bottleneck:
        found = find_bottleneck(evidence, saturation.from_ms, saturation.to_ms)
        if found is Bottleneck.UNKNOWN and saturation.in_flight >= _count_terminals(evidence):
            found = Bottleneck.TERMINALS
        saturation = replace(saturation, bottleneck=found)
        measured = changed(measured, saturation=saturation, limited_by=found.limit)
    has_kept_up = peak is not None and _has_kept_up(peak)
    if peak and measured.held:
        p99_ms = peak.latency.get(Metric.P99)
        held = replace(measured.held, served_per_s=round(peak.served_per_s, 1), p99_ms=p99_ms)
        measured = changed(measured, held=held)
    if has_kept_up and measured.rate < measured.peak:
        # The cluster has then shown more than its saturation did.
        measured = changed(measured, rate=measured.peak, lower_bound=True)
    checks = [compare(Metric.SUSTAINED_RATE, measured.rate, measured.peak, str(number))]
    if peak:
        checks += _list_peak_checks(number, peak, thresholds)
    return JudgedState(number, measured, tuple(checks))


def _has_kept_up(peak: JudgedPeriod) -> bool:
    return not any(check.metric in _OF_THROUGHPUT for check in peak.missed)


def _count_terminals(evidence: Evidence) -> int:
    return max((header.terminals for header in evidence.history.headers), default=0)


def find_bottleneck(evidence: Evidence, from_ms: float, to_ms: float) -> Bottleneck:
    """Name what was used up in a period, or else the resource with most of its latency."""
    history = evidence.history
    if samples := [sample for sample in history.machine if from_ms < sample.at_ms <= to_ms]:
        is_throttled = fmean(sample.throttled_share for sample in samples) >= THROTTLED_SHARE
        if is_throttled or fmean(sample.busy_share for sample in samples) >= FULL_SHARE:
            return Bottleneck.MACHINE
        if fmean(sample.generator_cores for sample in samples) >= FULL_SHARE:
            return Bottleneck.GENERATOR
    totals_ms: Counter[Bottleneck] = Counter()
    for request in attribute(history, evidence.acquirers):
        if from_ms < request.record.heard_ms <= to_ms:
            for cause, waited_ms in request.causes.items():
                totals_ms[_RESOURCES.get(cause, Bottleneck.UNKNOWN)] += round(waited_ms)
    return max(totals_ms, key=totals_ms.__getitem__, default=Bottleneck.UNKNOWN)


def judge_without_delay(
    states: Sequence[JudgedState], history: History, figures: Figures, thresholds: Thresholds
) -> Iterator[JudgedState]:
    """Yield the states that held their peak, with its checks on a history without delay."""
    peaks = _judge_peaks([state.measured for state in states], history, figures, thresholds)
    for number, peak in peaks.items():
        state = states[number - 1]
        checks = list(_list_peak_checks(state.number, peak, thresholds))
        if _has_kept_up(peak):
            rate = state.measured.peak
            checks.append(compare(Metric.SUSTAINED_RATE, rate, rate, str(state.number)))
        yield replace(state, checks=tuple(checks))


def with_rulings(
    states: Sequence[JudgedState], decided: Sequence[MeasuredCheck]
) -> tuple[CapacityMeasured, ...]:
    """Return each state's measurement with the ruling that its `decided` checks give it."""
    by_key = {check.key: check for check in decided}
    return tuple(
        changed(state.measured, ruling=rule([by_key[check.key] for check in state.checks]))
        for state in states
    )
