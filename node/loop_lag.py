"""Measures how late an event loop runs, which shows that its process is busy, starved or paused."""

import asyncio
import resource
import time
from collections.abc import Callable
from typing import Final

import msgspec

TICK_S: Final = 0.01

_TICK_MS: Final = 1000 * TICK_S
_STALL_MS: Final = 50.0
_IDLE_TICKS: Final = 300


class Tick(msgspec.Struct, frozen=True):
    """The event loop's lag up to one measurement. Any thread may keep it, to read it later."""

    at_ms: float
    lag_ms: float = 0.0

    higher: Tick | None = None
    """The latest earlier one with a longer lag."""

    busy_ms: float = 0.0
    """The sum of the intervals so far in which the loop never slept."""

    def peak_ms(self, from_ms: float, to_ms: float) -> float:
        """Return the longest lag in a period, at whose end this was the latest measurement."""
        tick: Tick | None = self
        peak_ms = 0.0
        while tick and tick.at_ms >= from_ms - _TICK_MS:
            peak_ms = tick.lag_ms
            tick = tick.higher
        return max(peak_ms, to_ms - self.at_ms - _TICK_MS)


def _count_sleeps() -> int:
    return resource.getrusage(resource.RUSAGE_THREAD).ru_nvcsw


class LoopLag:
    """Times a timer on the running event loop. It costs nothing while nobody reads it.

    The timer starts with the first call of `peak_ms`, and stops a few seconds after the last.
    `on_stall` receives each tick that is at least `_STALL_MS` late.
    """

    def __init__(self, on_stall: Callable[[Tick], None] = lambda tick: None) -> None:
        self.tick = Tick(1e3 * time.monotonic())
        self.measures_saturation = False  # `busy_ms` costs a system call in each tick
        self._on_stall = on_stall
        self._ticks_left = 0
        self._sleeps = _count_sleeps()

    def peak_ms(self, within_s: float) -> float:
        """Return the longest lag of the last `within_s` seconds, including the current one."""
        now_ms = 1e3 * time.monotonic()
        if not self._ticks_left:
            self.tick = Tick(now_ms, 0.0, self.tick, self.tick.busy_ms)  # idle time is no lag
            self._call_later = asyncio.get_running_loop().call_later  # which makes a system call
            self._call_later(TICK_S, self._measure)
        self._ticks_left = _IDLE_TICKS
        return self.tick.peak_ms(now_ms - 1e3 * within_s, now_ms)

    def _measure(self) -> None:
        """Record how late this tick is."""
        now_ms = 1e3 * time.monotonic()
        elapsed_ms, busy_ms = now_ms - self.tick.at_ms, self.tick.busy_ms
        lag_ms = elapsed_ms - _TICK_MS if elapsed_ms > _TICK_MS else 0.0
        higher: Tick | None = self.tick
        while higher is not None and higher.lag_ms <= lag_ms:
            higher = higher.higher
        if self.measures_saturation:
            earlier, self._sleeps = self._sleeps, _count_sleeps()
            if earlier == self._sleeps:
                busy_ms += elapsed_ms
        self.tick = Tick(now_ms, lag_ms, higher, busy_ms)
        self._ticks_left -= 1
        if self._ticks_left:
            self._call_later(TICK_S, self._measure)
        if lag_ms >= _STALL_MS:
            self._on_stall(self.tick)
