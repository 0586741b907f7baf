"""The time of a run, and its waits."""

import time
from collections.abc import Callable


class Clock:
    """Real time. A simulated cluster overrides `now_ms` and `sleep`."""

    before_sleep: Callable[[], None] | None = None
    """Called by `sleep`. It can raise to cancel any wait."""

    def now_ms(self) -> float:
        """The monotonic clock used for timestamps in request histories."""
        return time.monotonic() * 1000.0

    def sleep(self, seconds: float) -> None:
        """Sleeps on this clock."""
        if self.before_sleep:
            self.before_sleep()
        time.sleep(seconds)

    def wait[T](self, look: Callable[[], T], within_s: float, every_s: float) -> T:
        """Polls a condition until it is truthy or the timeout passes; returns its last result."""
        until_ms = self.now_ms() + within_s * 1000
        while not (seen := look()) and self.now_ms() < until_ms:
            self.sleep(every_s)
        return seen
