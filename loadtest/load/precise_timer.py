"""A timer for the event loop that is not limited to whole milliseconds.

The loop's own timers fire 0.7 ms late at the median, and every request's latency would include
that. Python has `os.timerfd_create` only from 3.13 on, so this calls the C library.
"""

import asyncio
import ctypes
import os
import time
from collections.abc import Callable
from typing import Final

_LIBC: Final = ctypes.PyDLL(None, use_errno=True)  # its calls never block, so they keep the GIL
_ABSOLUTE_TIME: Final = 1
_TimerSpec: Final = ctypes.c_long * 4  # an interval and a time, each in seconds and nanoseconds


class PreciseTimer:
    """Calls `on_time` on the running event loop. Raises `OSError`."""

    def __init__(self, on_time: Callable[[], None]) -> None:
        self._file: int = _LIBC.timerfd_create(time.CLOCK_MONOTONIC, os.O_CLOEXEC)
        if self._file < 0:
            raise OSError(ctypes.get_errno(), "cannot create a timer")
        asyncio.get_running_loop().add_reader(self._file, on_time)

    def set(self, at_ms: float | None) -> None:
        """Replace the time, which is on the monotonic clock. `on_time` must always call this."""
        seconds, nanoseconds = divmod(round(1e6 * (at_ms or 0.0)), 10**9)
        _LIBC.timerfd_settime(
            self._file, _ABSOLUTE_TIME, _TimerSpec(0, 0, seconds, nanoseconds), None
        )

    def close(self) -> None:
        """Release the timer."""
        asyncio.get_running_loop().remove_reader(self._file)
        os.close(self._file)
