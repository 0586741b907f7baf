"""A simulated thread of the store, which waits for one sync after the other."""

import asyncio
import random
from collections.abc import Callable, Iterator
from typing import Final

from loadtest.verification.simulator.hosts.disk import SimDisk
from loadtest.verification.simulator.loop import VirtualLoop
from loadtest.verification.simulator.plan import DiskProfile
from node.storage.disk import Step

_WAKE_S: Final = 0.0001
"""Maximum wake-up latency of a thread."""
_WAIT_S: Final = 0.001
"""How often a thread that waits for the other one looks again."""
_STUCK_S: Final = 0.01
"""How often to check whether a hung sync has returned."""


class DiskThread:
    """Runs the steps that `work` yields, each after the time of a sync. It waits at a None.

    `work` is called anew after each wake-up. `on_error` gets any exception, and must call `stop`.
    """

    def __init__(
        self,
        disk: SimDisk,
        loop: VirtualLoop,
        rng: random.Random,
        profile: DiskProfile,
        work: Callable[[], Iterator[Step | None]],
        *,
        on_error: Callable[[Exception], None],
    ) -> None:
        self._disk = disk
        self._loop = loop
        self._rng = rng
        self._profile = profile
        self._work = work
        self._on_error = on_error
        self._steps: Iterator[Step | None] | None = None
        self._syncing: Step | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._is_stopped = False

    def wake(self) -> None:
        """Schedule a turn after a short random delay, unless the thread is at work."""
        if self._timer is None:
            self._timer = self._loop.call_later(self._rng.random() * _WAKE_S, self._take_turn)

    def stop(self) -> None:
        """Do nothing more. A sync that has begun stays undecided until the process ends."""
        self._is_stopped = True

    def advance(self) -> float | None:
        """Finish the present sync and begin the next. Return its duration, or None if idle."""
        if self._is_stopped:
            return None
        try:
            finished, self._syncing = self._syncing, None
            if finished is not None:
                self._disk.finish_sync(finished)
            self._steps = self._steps or self._work()
            self._syncing = next(self._steps)
        except StopIteration:
            self._steps = None
            return None
        except Exception as problem:
            self._on_error(problem)
            return None
        if self._syncing is None:
            return _WAIT_S
        seconds = self._disk.begin_sync(self._syncing, self._profile)
        if self._syncing.func == self._disk.install:
            seconds += self._rng.uniform(0.0, self._profile.install_ms) / 1000
        return seconds

    def _take_turn(self) -> None:
        """Advance unless the disk hangs, and schedule the next turn."""
        is_stuck = self._disk.is_hanging and self._syncing is not None
        seconds = _STUCK_S if is_stuck else self.advance()
        self._timer = None if seconds is None else self._loop.call_later(seconds, self._take_turn)
