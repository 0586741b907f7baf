"""Keeps track of when each terminal of one process has its next turn to send a request.

Each terminal has its own endless sequence of turns. A busy terminal is not queued, so its turns
become late, and their latency still counts from the time at which they were due.
"""

import heapq
import itertools
import math
from collections.abc import Iterable, Iterator, Sequence

from loadtest.load.schedule import ScheduleClock


class Timetable:
    """Knows terminals by their index. Event loop only.

    A *slot* is a turn's time from the start of the load, before any change of rate.
    """

    def __init__(
        self, schedules: Sequence[Iterator[float]], tempo: Iterable[tuple[float, float]]
    ) -> None:
        self._schedules = schedules
        self._slots_ms = [next(schedule, math.inf) for schedule in schedules]
        self._clock = ScheduleClock()
        for at_s, times in tempo:
            self._clock.change(at_s * 1000.0, times)
        self._free: set[int] = set()
        # A heap of slots with their terminals. An entry that is out of date is skipped.
        self._queue: list[tuple[float, int]] = []
        self._forfeited = [0] * len(schedules)
        self._begin_ms = math.inf
        self.stop_ms = math.inf

    def begin(self, now_ms: float, duration_ms: float) -> None:
        """Start the schedules, with every terminal free."""
        self._begin_ms = now_ms
        self.stop_ms = now_ms + duration_ms
        for index in range(len(self._schedules)):
            self.release(index)

    def stop(self, now_ms: float) -> None:
        """End the load early. The turns that are already due remain."""
        self.stop_ms = min(self.stop_ms, now_ms)

    def change_rate(self, now_ms: float, times: float) -> None:
        """Set the rate to a multiple of the plan's."""
        self._clock.change(max(0.0, now_ms - self._begin_ms), times)

    def release(self, index: int) -> None:
        """Queue a terminal for its next turn."""
        self._free.add(index)
        heapq.heappush(self._queue, (self._slots_ms[index], index))

    def withdraw(self, index: int) -> None:
        """Take a terminal out of the queue, and leave it its turns."""
        self._free.discard(index)

    def is_free(self, index: int) -> bool:
        """Whether a terminal is queued for its next turn."""
        return index in self._free

    def next_due_ms(self) -> float:
        """Return when the next turn of a free terminal is due; infinite if after the load."""
        while self._queue:
            slot_ms, index = self._queue[0]
            if index in self._free and slot_ms == self._slots_ms[index]:
                return self._due_ms(slot_ms)
            heapq.heappop(self._queue)
        return math.inf

    def due_ms(self, index: int) -> float:
        """Return when a terminal's next turn is due; infinite if after the load."""
        return self._due_ms(self._slots_ms[index])

    def take_next(self) -> int:
        """Use the turn that `next_due_ms` has just found. Return its terminal, now withdrawn."""
        _, index = heapq.heappop(self._queue)
        self._free.remove(index)
        self._slots_ms[index] = next(self._schedules[index], math.inf)
        return index

    def forfeit(self, index: int) -> None:
        """Count a turn that was taken from a terminal as unsent."""
        self._forfeited[index] += 1

    def count_unsent(self, index: int) -> int:
        """Return how many of a terminal's turns were due, but never used. Call it only once."""
        slots_ms = itertools.chain([self._slots_ms[index]], self._schedules[index])
        due = itertools.takewhile(math.isfinite, map(self._due_ms, slots_ms))
        return self._forfeited[index] + sum(1 for _ in due)

    def _due_ms(self, slot_ms: float) -> float:
        due_ms = self._begin_ms + self._clock.when(slot_ms)
        return due_ms if due_ms <= self.stop_ms else math.inf
