"""A timer for the event loop that is not limited to whole milliseconds.

The loop's own timers fire 0.7 ms late at the median, and every request's latency would include
that.
"""

import asyncio
import os
import time
from collections.abc import Callable


class PreciseTimer:
    """Calls `on_time` on the running event loop. Raises `OSError`."""

    def __init__(self, on_time: Callable[[], None]) -> None:
        self._file = os.timerfd_create(time.CLOCK_MONOTONIC, flags=os.TFD_CLOEXEC)
        asyncio.get_running_loop().add_reader(self._file, on_time)

    def set(self, at_ms: float | None) -> None:
        """Replace the time, which is on the monotonic clock. `on_time` must always call this."""
        at_ns = round(1e6 * (at_ms or 0.0))
        os.timerfd_settime_ns(self._file, flags=os.TFD_TIMER_ABSTIME, initial=at_ns)

    def close(self) -> None:
        """Release the timer."""
        asyncio.get_running_loop().remove_reader(self._file)
        os.close(self._file)
