"""Works out the checks that a drill would get without the delay that was measured."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace

from loadtest.drills.verdict.acquirer_metrics import AcquirerMetrics, find_approval_gaps
from loadtest.drills.verdict.capacity import judge_without_delay, list_excuses
from loadtest.drills.verdict.checks import Measurements, list_checks
from loadtest.drills.verdict.measurement import RecordedDrill
from loadtest.drills.verdict.summary import RunSummary, list_failed_steps
from loadtest.evidence.delay import MeasuredDelay
from loadtest.evidence.events import (
    AnyEvent,
    CheckFailed,
    Healed,
    Injected,
    Overloaded,
    RateChanged,
    Steady,
)
from loadtest.evidence.overload import OverloadResult
from loadtest.verdicts.decide import WithoutDelay
from loadtest.verdicts.undelayed import UndelayedRun


def estimate(drill: RecordedDrill, measured: Measurements) -> Iterator[WithoutDelay]:
    """Yield the checks without the delay. A ratio keeps its recorded denominator."""
    assert measured.figures is not None
    yield from list_excuses(measured.states)
    run = UndelayedRun(drill.evidence.history)
    figures = run.measure(measured.figures, drill.measure_figures)
    summary = measured.summary
    medians = drill.with_medians(summary, run.history, figures)
    if summary.steady_p50_ms and medians.steady_p50_ms and medians.fault_p50_ms:
        fault_ms = medians.fault_p50_ms * medians.steady_p50_ms / summary.steady_p50_ms
        medians = replace(medians, fault_p50_ms=fault_ms)
    impact = drill.measure_impact(run.history)
    if impact and drill.rules.excuses_late_failover:
        medians = replace(medians, needed_repair=drill.needed_repair(figures, impact))
    best = replace(
        measured,
        figures=figures,
        summary=_shorten_steps(medians, drill.events, run.delay),
        acquirers=_measure_acquirers(drill, measured.acquirers, run),
        impact=impact,
        backlog=drill.measure_backlog(run.history, figures),
        limited_types=drill.measure_limited_types(run.history, figures),
        states=tuple(judge_without_delay(measured.states, run.history, figures, drill.thresholds)),
    )
    yield WithoutDelay(run.source, list_checks(drill.thresholds, best, drill.rules))


def _subtract_delay_ms(delay: MeasuredDelay, from_ms: float, to_ms: float) -> float:
    """Return the length of a wait without its delay."""
    return to_ms - from_ms - sum(delay.of_wait(from_ms, to_ms))


def _shorten_steps(
    summary: RunSummary, events: Sequence[AnyEvent], delay: MeasuredDelay
) -> RunSummary:
    """Take the delay out of what the steps timed.

    A step that timed out has no duration. It counts as met if most of its wait was delay.
    """
    remaining: list[AnyEvent] = []
    overloads = []
    changed_ms = overloaded_ms = events[0].at_ms if events else 0.0
    for each in events:
        if isinstance(each, CheckFailed) and each.timed_out:
            if 2 * _subtract_delay_ms(delay, changed_ms, each.at_ms) < each.at_ms - changed_ms:
                continue
        elif isinstance(each, Overloaded):
            overloads.append(_scale_overload(each, overloaded_ms, delay))
        elif isinstance(each, Steady | Injected | Healed | RateChanged):
            changed_ms = each.at_ms
            overloaded_ms = each.at_ms if isinstance(each, Injected) else overloaded_ms
        remaining.append(each)
    if len(remaining) < len(events):
        summary = replace(summary, failed_steps=list_failed_steps(remaining))
    if summary.healed_ms is not None and summary.resumed_ms is not None:
        until_ms = summary.healed_ms + summary.resumed_ms
        delay_ms = sum(delay.of_silence(summary.healed_ms, until_ms))
        summary = replace(summary, resumed_ms=until_ms - summary.healed_ms - delay_ms)
    return replace(summary, overloads=tuple(overloads))


def _scale_overload(event: Overloaded, from_ms: float, delay: MeasuredDelay) -> OverloadResult:
    """Scale an overload's goodput and recovery by the share of its time that was not delay."""
    result = event.result
    share = max(1.0, _subtract_delay_ms(delay, from_ms, event.at_ms)) / max(
        1.0, event.at_ms - from_ms
    )
    recovery_s = None if result.recovery_s is None else share * result.recovery_s
    return replace(result, goodput=result.goodput / share, recovery_s=recovery_s)


def _measure_acquirers(
    drill: RecordedDrill, recorded: AcquirerMetrics | None, run: UndelayedRun
) -> AcquirerMetrics | None:
    """Return the acquirers' latencies and their longest gap between approvals without the delay."""
    if recorded is None or (best := drill.measure_acquirers(run.history)) is None:
        return None
    pairs = zip(best.latencies, recorded.latencies, strict=True)
    gaps = find_approval_gaps(drill.evidence, drill.events)
    return replace(
        recorded,
        latencies=tuple(replace(each, before=original.before) for each, original in pairs),
        approval_gap_ms=max(
            (end - start - sum(run.delay.of_outage(start, end)) for start, end in gaps),
            default=None,
        ),
    )
