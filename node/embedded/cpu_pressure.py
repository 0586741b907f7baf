"""Derives the gap between batches from what a batch costs and how scarce the CPU is."""

import time
from collections import deque
from collections.abc import Callable
from math import inf
from pathlib import Path
from typing import Final

COST_FACTOR: Final = 10.0
"""The CPU time of a whole batch on all replicas, as a multiple of the least that starting one has
recently taken. Starting a batch is the only part whose time can be measured without other work."""

SAMPLE_S: Final = 0.1
"""Minimum time between two measurements of the pressure."""

MAX_PRESSURE: Final = 0.99

_COSTS: Final = 16
_SCHEDULER_STATISTICS: Final = Path("/proc/thread-self/schedstat")


def runnable_s() -> float:
    """The time for which this thread has run or, where Linux reports it, waited for a CPU."""
    try:
        waiting_ns = int(_SCHEDULER_STATISTICS.read_bytes().split()[1])
    except OSError, IndexError, ValueError:
        waiting_ns = 0
    return time.thread_time() + waiting_ns / 1e9


class CpuPacer:
    """Spaces batches further apart as the event loop runs out of CPU time. Event loop only.

    `pressure` is the share of time in which the loop runs or waits for a CPU. Work on it queues for
    about cost * pressure / (1 - pressure). A gap of that length therefore delays a payment no more
    than the additional batches would. Waiting for the disk or the network adds nothing to it.

    The scheduler does not report time in which the whole process or its virtual machine is stopped.
    The gap is therefore also unlimited while `is_saturated` reports that requests are queuing.
    """

    def __init__(
        self,
        now_s: Callable[[], float] = time.monotonic,
        cpu_s: Callable[[], float] = time.thread_time,
        runnable_s: Callable[[], float] = runnable_s,
        *,
        is_saturated: Callable[[], bool] = lambda: False,
    ) -> None:
        self._now_s = now_s
        self._cpu_s = cpu_s
        self._runnable_s = runnable_s
        self._is_saturated = is_saturated
        self._sample = (now_s(), runnable_s())
        self._costs_s: deque[float] = deque(maxlen=_COSTS)
        self.pressure = 0.0
        self._gap_s = 0.0

    @property
    def gap_s(self) -> float:
        """The minimum seconds between batch starts; infinite while the node is saturated."""
        return inf if self._is_saturated() else self._gap_s

    def run(self, start_batch: Callable[[], None]) -> None:
        """Start a batch of commands, and adapt the delay between batches to its CPU cost."""
        before_s = self._cpu_s()
        start_batch()
        self._costs_s.append(self._cpu_s() - before_s)
        now_s = self._now_s()
        sampled_at_s, runnable_s = self._sample
        if (elapsed_s := now_s - sampled_at_s) >= SAMPLE_S:
            self._sample = (now_s, self._runnable_s())
            latest = min(MAX_PRESSURE, (self._sample[1] - runnable_s) / elapsed_s)
            weight = min(1.0, elapsed_s / (2 * SAMPLE_S))
            self.pressure += weight * (latest - self.pressure)
            cost_s = COST_FACTOR * min(self._costs_s)
            self._gap_s = cost_s * self.pressure / (1 - self.pressure)
