"""Finds the failures whose figures describe a slow test machine rather than the design.

Such a failure has no result, so the review runs it again. Its figures are never corrected, because
measured delay is only an upper bound and must not earn a pass.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace

from loadtest.drills.verdict.record import DrillEvidence
from loadtest.evidence.usage import Limit
from loadtest.review.observations import Impact, Observation, observe
from loadtest.review.scenarios import Scenario
from loadtest.review.summary import MAX_ADDED_LATENCY_MS, MAX_DOWNTIME_MS, MAX_WAIT_MS, Outcome
from loadtest.verdicts.undelayed import UndelayedRun


def find_delayed(
    evidence: DrillEvidence, batch: Sequence[Scenario], found: Mapping[str, Observation]
) -> dict[str, Limit]:
    """Return the failures that only measured delay kept from being tolerated, and its source."""
    late = {
        name: each
        for name, each in found.items()
        if isinstance(each, Impact)
        if (outcome := Outcome.of([each])).resumed_safely and not outcome.is_within_limits
    }
    if not late:
        return {}
    run = UndelayedRun(evidence.history)
    undelayed = observe(replace(evidence, history=run.history), batch)
    return {
        name: run.source
        for name, measured in late.items()
        if isinstance(best := undelayed[name], Impact) and _is_excused(measured, best)
    }


def _is_excused(measured: Impact, undelayed: Impact) -> bool:
    """Whether each missed limit is met without the delay, which is also most of its figure.

    Even an idle machine has some delay. Without the second condition, a design that is just beyond
    a limit would be run until it happened to be within it.
    """
    figures = (
        (MAX_DOWNTIME_MS, measured.downtime_ms, measured.downtime_ms - measured.delay_ms),
        (MAX_WAIT_MS, measured.longest_wait_ms, undelayed.longest_wait_ms),
        (MAX_ADDED_LATENCY_MS, measured.added_latency_ms, undelayed.added_latency_ms),
    )
    return all(
        rest_ms is not None and rest_ms <= min(limit_ms, value_ms / 2)
        for limit_ms, value_ms, rest_ms in figures
        if value_ms is not None and value_ms > limit_ms
    )
