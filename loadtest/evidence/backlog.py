"""Measures how long it took after a fault or a repair until customers were served normally again.

Downtime ends with the first completed payment, although others may queue for seconds more. A
payment is *late* if it took much longer than those before the first fault. A *backlog* is a run
of late or failed payments. It has cleared once none of them is waiting, and another is on time.
"""

import math
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final

from loadtest.client.history import History
from loadtest.evidence.metrics import Figures, quantile, tally
from loadtest.evidence.payments import SLOW_MS

# Twice the usual p99 is so rare that late payments do not overlap by chance.
_TIMES_USUAL: Final = 2.0
# No customer notices less, and a quick cluster's jitter reaches it.
_LEAST_LATE_MS: Final = 250.0
# About as long as a drill's first steady state.
_FIRST_INTERVALS: Final = 5


@dataclass(frozen=True, slots=True)
class Backlog:
    """The longest backlog of a run. A payment was late if it took over `late_after_ms`.

    If the load ended in one, `final_wait_ms` is the longest wait of the payments that were open,
    and `final_from_ms` is when it began.
    """

    longest_ms: float
    late_after_ms: float
    final_wait_ms: float | None = None
    final_from_ms: float | None = field(default=None, compare=False)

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


def estimate_late_threshold_ms(p99s_ms: Sequence[float]) -> float:
    """Return that latency for a run without a known fault, from the p99 of each interval in turn.

    The start shows the usual latency even if a backlog fills the rest of the run. The quickest
    quarter shows it even if the start was cold, or had the fault.
    """
    at_start_ms = min(p99s_ms[:_FIRST_INTERVALS], default=0.0)
    return max(_LEAST_LATE_MS, _TIMES_USUAL * min(at_start_ms, quantile(list(p99s_ms), 0.25)))


def measure_backlog(
    history: History, figures: Figures, fault_ms: float, late_after_ms: float
) -> Backlog:
    """Measure the backlogs from the first fault on."""
    stopped_ms = figures.stopped_ms
    waits = [(figures.longest_gap_at_ms, figures.longest_gap_at_ms + figures.longest_gap_ms)]

    def list_on_time() -> Iterator[float]:
        """Yield when each payment that was on time ended, and add the others to `waits`."""
        for payment in tally(history).payments:
            until_ms = stopped_ms if payment.freed_ms == math.inf else payment.freed_ms
            if payment.completed and until_ms - payment.due_ms <= late_after_ms:
                yield until_ms
            else:
                waits.append((payment.due_ms, until_ms))

    on_time_ms = history.scratch.sort(list_on_time(), float)  # a long run's do not fit in memory
    periods = _merge((wait for wait in waits if wait[1] > fault_ms), on_time_ms)
    if not periods:
        return Backlog(0.0, late_after_ms)
    longest_ms = max(end_ms - start_ms for start_ms, end_ms in periods)
    last_start_ms, last_end_ms = periods[-1]
    has_cleared = last_end_ms < stopped_ms and _has_any(on_time_ms, last_end_ms, math.inf)
    # A hiccup in the load's last moment is no backlog that failed to clear.
    is_hiccup = last_end_ms - last_start_ms <= late_after_ms + SLOW_MS
    if (has_cleared or is_hiccup) and not figures.downtime_ongoing:
        return Backlog(longest_ms, late_after_ms)
    final_ms = min(stopped_ms, last_end_ms)
    wait_ms = max(end_ms - start_ms for start_ms, end_ms in waits if end_ms >= final_ms)
    return Backlog(longest_ms, late_after_ms, wait_ms, last_start_ms)


def _merge(
    waits: Iterable[tuple[float, float]], on_time_ms: Sequence[float]
) -> list[tuple[float, float]]:
    # At a low rate, waits do not overlap however late they are, so idle time separates none.
    merged: list[tuple[float, float]] = []
    for start_ms, end_ms in sorted(waits):
        if merged and not _has_any(on_time_ms, merged[-1][1], start_ms):
            merged[-1] = merged[-1][0], max(merged[-1][1], end_ms)
        else:
            merged.append((start_ms, end_ms))
    return merged


def _has_any(ascending_ms: Sequence[float], after_ms: float, until_ms: float) -> bool:
    return bisect_right(ascending_ms, after_ms) < bisect_right(ascending_ms, until_ms)
