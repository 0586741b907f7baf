"""Timeouts that do not blame an acquirer for time in which this node was paused or starved."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Final

STALL_S: Final = 0.02
"""A timer that is later than this shows that the event loop has not been reading its sockets."""


class AwakeTimer:
    """Calls `on_expiry` after `delay_s`. If it is late, it first waits as long again.

    The response may be in the socket, or the request may not have left. The extensions add up to
    at most `delay_s`.
    """

    def __init__(self, delay_s: float, on_expiry: Callable[[], object]) -> None:
        self._loop = asyncio.get_running_loop()
        self._on_expiry = on_expiry
        self._spare_s = delay_s
        self.restart(delay_s)

    def restart(self, delay_s: float) -> None:
        """Set a timer that has expired to expire again after `delay_s`."""
        self._due_at = self._loop.time() + delay_s
        self._handle = self._loop.call_later(delay_s, self._expire)

    def _expire(self) -> None:
        """Make up for a stall, or else call `on_expiry`."""
        extension_s = min(self._loop.time() - self._due_at, self._spare_s)
        if extension_s > STALL_S:
            self._spare_s -= extension_s
            self.restart(extension_s)
        else:
            self._on_expiry()

    def cancel(self) -> None:
        """Stop the timer for good."""
        self._handle.cancel()
        # The callback may refer to the timer. With such a cycle for every payment, a busy leader
        # would pause for garbage collection long enough to be replaced.
        self._on_expiry = _do_nothing


def _do_nothing() -> None:
    """Stand in for the callback of a cancelled timer."""


@asynccontextmanager
async def awake_timeout(delay_s: float) -> AsyncIterator[None]:
    """Limit a block as `asyncio.timeout` does, but with an `AwakeTimer`."""
    async with asyncio.timeout(None) as timeout:
        timer = AwakeTimer(delay_s, lambda: timeout.reschedule(0))
        try:
            yield
        finally:
            timer.cancel()
