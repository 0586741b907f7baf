"""Polling for asynchronous conditions, with a limit that suits a busy machine."""

import asyncio
import inspect
import os
import time
from collections.abc import Awaitable, Callable
from typing import Final

LIMIT_S: Final = 300.0
"""Long enough for a busy machine."""

TIMED: Final = os.environ.get("KESSAI_TIMED") == "1"
"""On an idle machine: use the shipped timings, and check the documented time limits too."""


def _next_pause_s(deadline: float, shortest_s: float) -> float:
    """Return a tenth of the time waited so far, within limits: polling takes CPU from the work."""
    waited_s = time.monotonic() - (deadline - LIMIT_S)
    return min(max(shortest_s, waited_s / 10), 10 * shortest_s)


def until[T](look: Callable[[], T | None], what: str = "it happens") -> T:
    """Poll `look` until it returns a true value, and return that. `what` names the condition."""
    deadline = time.monotonic() + LIMIT_S
    while not (found := look()):
        assert time.monotonic() < deadline, f"timed out waiting until {what}"
        time.sleep(_next_pause_s(deadline, 0.01))
    return found


async def until_async[T](
    look: Callable[[], Awaitable[T | None] | T | None], what: str = "it happens"
) -> T:
    """Like `until`, without blocking the event loop. `look` may be a coroutine function."""
    deadline = time.monotonic() + LIMIT_S
    while True:
        found = look()
        if inspect.isawaitable(found):
            found = await found
        if found:
            return found
        assert time.monotonic() < deadline, f"timed out waiting until {what}"
        await asyncio.sleep(_next_pause_s(deadline, 0.002))
