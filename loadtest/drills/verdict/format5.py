"""How evidence format 5 excused a drill on a full machine. It is kept to verify that evidence."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final

from loadtest.drills.verdict.checks import Measurements, list_checks
from loadtest.drills.verdict.measurement import RecordedDrill
from loadtest.drills.verdict.summary import list_failed_steps
from loadtest.evidence.events import AnyEvent, CheckFailed, Steady
from loadtest.evidence.interference import Interference
from loadtest.verdicts.checks import Status
from loadtest.verdicts.decide import WithoutDelay
from loadtest.verdicts.metrics import Metric

_TIMED_BY_STEPS: Final = frozenset(
    {Metric.RESUMPTION, Metric.STEADY_P50, Metric.P50_RATIO, Metric.GOODPUT, Metric.RECOVERY}
)


def estimate(drill: RecordedDrill, measured: Measurements) -> Iterator[WithoutDelay]:
    """Yield the best checks that the drill may have got without interference."""
    from_ms = _find_decisive_start_ms(drill.events, drill.summary.steady_ms)
    interference = Interference.find(drill.evidence.history, drill.evidence.acquirers, from_ms)
    best = replace(
        measured,
        figures=interference.measure_best(drill.measure_figures),
        acquirers=drill.measure_acquirers(interference.history),
    )
    checks = list_checks(drill.thresholds, best, drill.rules)
    if interference.is_limiting:
        others = [e for e in drill.events if not (isinstance(e, CheckFailed) and e.timed_out)]
        excused = _TIMED_BY_STEPS
        if not list_failed_steps(others):
            excused |= {Metric.FAILED_STEPS}
        checks = [replace(e, status=Status.MET) if e.metric in excused else e for e in checks]
    yield WithoutDelay(interference.source, checks, set(Metric))


def _find_decisive_start_ms(events: Sequence[AnyEvent], steady_ms: float | None) -> float:
    """Return the time from which a drill's requests decide whether it was held back.

    That is its first steady state, because fitting the load overloads the machine on purpose. If a
    step timed out, it is the last steady state before that.
    """
    late_ms = [each.at_ms for each in events if isinstance(each, CheckFailed) and each.timed_out]
    before_ms = min(late_ms, default=-math.inf)
    return max(
        (each.at_ms for each in events if isinstance(each, Steady) and each.at_ms < before_ms),
        default=-math.inf if steady_ms is None else steady_ms,
    )
