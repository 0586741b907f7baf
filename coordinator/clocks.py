"""The machine's clocks, the stamps made of them, and a clock that stands still with its process."""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import Callable

import msgspec


def wall_ms() -> int:
    """This machine's wall clock, in Unix milliseconds."""
    return time.time_ns() // 1_000_000


def steady_ms() -> float:
    """Milliseconds since this machine was started. Nobody sets this clock, and it goes on while the
    machine is suspended."""
    return time.clock_gettime_ns(time.CLOCK_BOOTTIME) / 1_000_000


class EventStamp(msgspec.Struct, frozen=True):
    """`at_ms` is the sender's wall clock (Unix milliseconds); no other stamp has this `serial`
    (without a slash)."""

    at_ms: int
    serial: str


def stamp() -> EventStamp:
    """A new one, of now."""
    return EventStamp(wall_ms(), secrets.token_hex(8))


async def wait_for_event(event: asyncio.Event, within_s: float) -> bool:
    """Wait for `event`, `within_s` seconds at most: did it come?

    Whoever is cancelled meanwhile ends, which `asyncio.wait_for` forgets before Python 3.12 where
    the event comes at the same moment.
    """
    try:
        async with asyncio.timeout(within_s):
            return await event.wait()
    except TimeoutError:
        return False


class AwakeClock:
    """Milliseconds in which this process could hear: while it is stopped, or gets no processor, it
    hears nobody, and that is no silence of theirs.

    Its owner looks at it every `look_ms` or more often. Of a longer time between two looks no more
    than twice that counts.
    """

    def __init__(self, time_s: Callable[[], float], look_ms: float) -> None:
        """`time_s` is a monotonic clock, in seconds."""
        self._time_s = time_s
        self._most_ms = 2 * look_ms
        self._looked_ms = self._now_ms = time_s() * 1000

    def now_ms(self) -> float:
        """Look at it."""
        at_ms = self._time_s() * 1000
        self._now_ms += min(at_ms - self._looked_ms, self._most_ms)
        self._looked_ms = at_ms
        return self._now_ms
