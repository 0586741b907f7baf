"""Keeps a drill from failing the cluster for delays of the generator or of other programs."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from loadtest.checkers import Verdict, combine_verdicts
from loadtest.drills.rows import Row
from loadtest.drills.verdict import DrillVerdict
from loadtest.evidence.events import AnyEvent, CheckFailed, Steady
from loadtest.evidence.interference import Interference
from loadtest.evidence.ruling import Ruling
from loadtest.evidence.usage import REMEDIES

_TIMED_BY_STEPS: Final = frozenset(
    {
        "from the repair to the next settlement",
        "steady-state p50",
        "p50 during the fault",
        "goodput under overload",
        "recovery after overload",
    }
)
"""The rows about speed that a run's figures do not determine."""


def find_decisive_start_ms(events: Sequence[AnyEvent], steady_ms: float | None) -> float:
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


def excuse(
    verdict: DrillVerdict,
    best_rows: Sequence[Row],
    interference: Interference,
    events: Sequence[AnyEvent],
) -> DrillVerdict:
    """Return a failed drill's verdict without the misses that `interference` can explain.

    `best_rows` are those of the figures without it. A violation and a step's failed check always
    stand. If nothing else remains, the drill is inconclusive.
    """
    met = {row.what for row in best_rows if row.good}
    met -= {row.what for row in best_rows if row.good is False}  # a repeated step repeats its rows
    met |= _TIMED_BY_STEPS if interference.is_limiting else set()
    excused = [row for row in verdict.rows if row.good is False and row.what in met]
    rows = tuple(replace(row, good=None) if row in excused else row for row in verdict.rows)
    failed_steps = [each for each in events if isinstance(each, CheckFailed)]
    late_steps = [e.why for e in failed_steps if e.timed_out and interference.is_limiting]
    if (
        combine_verdicts(verdict.findings) is Verdict.FAIL
        or any(row.good is False for row in rows)
        or verdict.course.broken != "; ".join(late_steps)
    ):
        return replace(verdict, rows=rows)
    missed = "; ".join([*(f"{row.label}: {row.value}" for row in excused), *late_steps])
    return replace(
        verdict,
        ruling=Ruling.INCONCLUSIVE,
        rows=rows,
        reason=f"{REMEDIES[interference.source][0]}. That can explain what was missed: {missed}",
        limited_by=interference.source,
    )
