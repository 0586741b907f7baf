"""Measures how late an event loop runs, which shows that its process is busy, starved or paused."""

from __future__ import annotations

import asyncio
import math
import time
from collections import deque
from collections.abc import Callable
from typing import Final

TICK_S: Final = 0.01

_IDLE_TICKS: Final = 300


class LoopLag:
    """Times a timer on the running event loop. It costs nothing while nobody reads it.

    The timer starts with the first call of `peak_ms`, and stops a few seconds after the last.
    `on_tick` receives each lag in milliseconds.
    """

    def __init__(self, on_tick: Callable[[float], None] = lambda lag_ms: None) -> None:
        self._on_tick = on_tick
        self._due_s = math.inf
        self._ticks_left = 0
        # The time and lag of each tick that no later one has exceeded.
        self._peaks: deque[tuple[float, float]] = deque(maxlen=_IDLE_TICKS)

    def peak_ms(self, within_s: float) -> float:
        """Return the longest lag of the last `within_s` seconds, including the current one."""
        now_s = time.monotonic()
        if not self._ticks_left:
            self._call_later = asyncio.get_running_loop().call_later  # which makes a system call
            self._set_timer(now_s)
        self._ticks_left = _IDLE_TICKS
        since_s, peak_s = now_s - within_s - TICK_S, 0.0
        for at_s, lag_s in reversed(self._peaks):
            if at_s < since_s:
                break
            peak_s = lag_s
        return 1000 * max(peak_s, now_s - self._due_s)

    def _set_timer(self, now_s: float) -> None:
        """Schedule the next tick."""
        self._due_s = now_s + TICK_S
        self._call_later(TICK_S, self._tick)

    def _tick(self) -> None:
        """Record how late this tick is."""
        now_s = time.monotonic()
        lag_s = max(0.0, now_s - self._due_s)
        while self._peaks and self._peaks[-1][1] <= lag_s:
            self._peaks.pop()
        self._peaks.append((now_s, lag_s))
        self._ticks_left -= 1
        if self._ticks_left:
            self._set_timer(now_s)
        self._on_tick(1000 * lag_s)
