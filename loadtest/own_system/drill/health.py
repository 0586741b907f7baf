"""Judges a user's `healthy` or `active` command by a result that holds.

One run proves little: a check can be slow once, and a replica can look caught up for a moment.
"""

import math
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from deploy.clusters.clock import Clock

TIMES: Final = 3
"""A result counts once it has come this often in a row."""

_PAUSE_S: Final = 0.1
_POLL_PAUSE_S: Final = 0.25
_MIN_RUN_S: Final = 3.0
_BLIP_S: Final = 1.0  # a check of replication lag can fail this long without any fault

_RUN_FACTOR: Final = 5
"""A run has failed if it takes this many times as long as the slowest one before the fault."""


class Check:
    """A command whose exit status is a state of the system. `run` takes its time limit.

    `has_glimpsed` says whether `watch` has seen its result at least once.
    """

    def __init__(self, run: Callable[[float], int], clock: Clock, max_run_s: float) -> None:
        self._run = run
        self._clock = clock
        self.max_run_s = max_run_s
        self.flicker_s = 0.0
        self.last_failure = 0
        self.failed_at_ms = -math.inf
        self.has_glimpsed = False
        self.forget_failures()

    def forget_failures(self) -> None:
        """Start to measure `longest_failure_s`, the longest time for which every run has failed."""
        self._failing_since_ms = math.inf
        self.longest_failure_s = 0.0

    def poll(self, stop: threading.Event) -> None:
        """Run the command until `stop` is set."""
        with suppress(OSError, ValueError):  # an interrupted drill has closed the log
            while not stop.wait(_POLL_PAUSE_S):
                self._succeeds()

    @property
    def usual_failure_s(self) -> float:
        """How long the command may keep failing without any fault."""
        return max(_BLIP_S, self.flicker_s)

    def settles(self, *, succeeds: bool, within_s: float, times: int = TIMES) -> bool:
        """Wait until the command succeeds, or fails, so many `times` in a row."""
        until_ms = self._clock.now_ms() + 1000 * within_s

        def go_on(streak: int) -> bool:
            self._clock.sleep(_PAUSE_S)
            return streak > 0 or self._clock.now_ms() < until_ms

        return self._repeat(succeeds, times, 0.0, go_on)

    def recovers(self, within_s: float) -> bool:
        """Wait under load until the command succeeds again.

        One that flickers cannot hold now, so one success is enough. It runs again after the load.
        """
        return self.settles(succeeds=True, within_s=within_s, times=1 if self.flicker_s else TIMES)

    def watch(self, *, succeeds: bool, stop: threading.Event) -> bool:
        """Do what `settles` does until `stop` is set. A failure must also outlast any flicker."""

        def go_on(streak: int) -> bool:
            self.has_glimpsed |= streak > 0
            return not stop.wait(_PAUSE_S)

        return self._repeat(succeeds, TIMES, 0.0 if succeeds else self.usual_failure_s, go_on)

    def learn_usual(self, within_s: float) -> bool:
        """Run the command under load until it has succeeded `TIMES` times, and return if it has.

        They need not be in a row, because a replica under load is caught up only now and then.
        Fits `max_run_s` to the successes, and sets `flicker_s` to a time for which a
        command that failed in between is unlikely to keep failing by chance.
        """
        began_ms = self._clock.now_ms()
        successes = 0
        slowest_s = 0.0
        while successes < TIMES:
            run_ms = self._clock.now_ms()
            if self._succeeds():
                successes += 1
                slowest_s = max(slowest_s, (self._clock.now_ms() - run_ms) / 1000)
            elif (waited_s := (self._clock.now_ms() - began_ms) / 1000) >= within_s:
                return False
            else:
                self.flicker_s = 2 * waited_s
            self._clock.sleep(_PAUSE_S)
        self.max_run_s = max(_MIN_RUN_S, _RUN_FACTOR * slowest_s)
        return True

    def _repeat(
        self, succeeds: bool, times: int, for_s: float, go_on: Callable[[int], bool]
    ) -> bool:
        """Run the command until a result has held `times` and `for_s`, or `go_on` says no."""
        streak = 0
        since_ms = math.inf
        while True:
            streak = streak + 1 if self._succeeds() == succeeds else 0
            if streak == 1:
                since_ms = self._clock.now_ms()
            if streak >= times and self._clock.now_ms() - since_ms >= 1000 * for_s:
                return True
            if not go_on(streak):
                return False

    def _succeeds(self) -> bool:
        began_ms = self._clock.now_ms()
        status = self._run(self.max_run_s)
        if status:
            self.last_failure, self.failed_at_ms = status, self._clock.now_ms()
            self._failing_since_ms = min(self._failing_since_ms, began_ms)
            failed_s = (self.failed_at_ms - self._failing_since_ms) / 1000
            self.longest_failure_s = max(self.longest_failure_s, failed_s)
        else:
            self._failing_since_ms = math.inf
        return status == 0
