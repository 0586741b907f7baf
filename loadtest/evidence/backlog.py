"""Measures how long it took after a fault or a repair until customers were served normally again.

Downtime ends with the first completed payment, although others may queue for seconds more. A
payment is *late* if it took much longer than those before the first fault. A *backlog* lasts for
as long as some late payment is waiting, or payments have stopped.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from loadtest.client.history import History
from loadtest.evidence.metrics import Figures, quantile, tally
from loadtest.evidence.payments import SLOW_MS

# Twice the usual p99 is so rare that late payments do not overlap by chance.
_TIMES_USUAL: Final = 2.0
# No customer notices less, and a quick cluster's jitter reaches it.
_LEAST_LATE_MS: Final = 250.0


@dataclass(frozen=True, slots=True)
class Backlog:
    """The longest backlog of a drill. A payment was late if it took over `late_after_ms`.

    If the load ended in one, `final_wait_ms` is the longest wait of the payments that were open.
    """

    longest_ms: float
    late_after_ms: float
    final_wait_ms: float | None = None

    @property
    def cleared_ms(self) -> float | None:
        """The time until it had cleared; None if the load ended first, which meets no limit."""
        return self.longest_ms if self.final_wait_ms is None else None


def find_late_threshold_ms(history: History, steady_ms: float, fault_ms: float) -> float:
    """Return the latency above which a payment is late, from those that ended before the fault."""
    usual_ms = [
        payment.ended_ms - payment.due_ms
        for payment in tally(history).payments
        if payment.completed and steady_ms <= payment.due_ms and payment.ended_ms < fault_ms
    ]
    return max(_LEAST_LATE_MS, _TIMES_USUAL * quantile(usual_ms, 0.99))


def measure_backlog(
    history: History, figures: Figures, fault_ms: float, late_after_ms: float
) -> Backlog:
    """Measure the backlogs from the first fault on."""
    stopped_ms = figures.stopped_ms
    waits = []
    for payment in tally(history).payments:
        until_ms = stopped_ms if payment.last_ms == math.inf else payment.last_ms
        if until_ms - payment.due_ms > late_after_ms:
            waits.append((payment.due_ms, until_ms))
    # Payments that are refused at once do not wait, but their customers are not served either.
    waits.append((figures.longest_gap_at_ms, figures.longest_gap_at_ms + figures.longest_gap_ms))
    periods = _merge(wait for wait in waits if wait[1] > fault_ms)
    longest_ms = max((end_ms - start_ms for start_ms, end_ms in periods), default=0.0)
    # A hiccup in the load's last moment is no backlog that failed to clear.
    is_ongoing = figures.downtime_ongoing or any(
        end_ms >= stopped_ms and end_ms - start_ms > late_after_ms + SLOW_MS
        for start_ms, end_ms in periods
    )
    if not is_ongoing:
        return Backlog(longest_ms, late_after_ms)
    open_ms = (end_ms - start_ms for start_ms, end_ms in waits if end_ms >= stopped_ms)
    return Backlog(longest_ms, late_after_ms, max(open_ms, default=0.0))


def _merge(intervals: Iterable[tuple[float, float]]) -> list[tuple[float, float]]:
    merged: list[tuple[float, float]] = []
    for start_ms, end_ms in sorted(intervals):
        if merged and start_ms <= merged[-1][1]:
            merged[-1] = merged[-1][0], max(merged[-1][1], end_ms)
        else:
            merged.append((start_ms, end_ms))
    return merged
