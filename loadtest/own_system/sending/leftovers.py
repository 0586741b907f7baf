"""Keeps the instances that a pool has dropped from using up a server's connections.

An instance without `close` may leave its connection to the garbage collector, as Django's ORM does.
The load collects garbage rarely, and `retries` drops hundreds of instances. So this collects as
soon as sockets pile up, and reports those that even a collection does not close.
"""

import asyncio
import gc
import os
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final

_COLLECT_FROM: Final = 5
"""The sockets that may pile up between two collections."""

_LEAST_PAUSE_S: Final = 0.05
"""It also lets a dropped instance's thread end, which releases that thread's local variables."""

_PAUSE_FACTOR: Final = 20  # so that counting and collecting take at most 5% of the time

_SPARE: Final = 10
_ALWAYS_REPORTED: Final = 50
"""A library's own pool may rightly keep a socket for each instance that was open at once, and some
spare ones. But this many are half of what PostgreSQL allows by default."""


class LeftoverSockets:
    """Watches the sockets that exceed one for each of `count_instances()`. Event loop only."""

    def __init__(self, count_instances: Callable[[], int]) -> None:
        self._count_instances = count_instances
        self._at_start = self._after_collection = count_sockets()
        self._most_instances = 0
        self._dropped = 0
        self._pause_s = _LEAST_PAUSE_S
        self._timer: asyncio.TimerHandle | None = None

    def accept_current(self) -> None:
        """Take what is open now as normal, such as a pool that the first instance has created."""
        self._at_start = self._after_collection = max(self._at_start, self._count_extra())

    def note_drop(self) -> None:
        """Count an instance that has ended, and look at the sockets soon."""
        self._dropped += 1
        self._most_instances = max(self._most_instances, self._count_instances() + 1)
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(self._pause_s, self._collect)

    async def describe(self) -> str:
        """Once the pool is closed, return a warning if many sockets are still open, or else ""."""
        allowed = min(self._most_instances + _SPARE, _ALWAYS_REPORTED)
        if self._count_extra() - self._at_start <= allowed:
            return ""
        await asyncio.sleep(_LEAST_PAUSE_S)
        gc.collect()
        if (left := self._count_extra() - self._at_start) <= allowed:
            return ""
        return (
            f"{left:,} connections were still open after Kessai had dropped {self._dropped:,} "
            "instances of your class, which can use up a server's limit; unless they belong to a "
            "shared pool, release each instance's connection in its method close"
        )

    def _count_extra(self) -> int:
        return count_sockets() - self._count_instances()

    def _collect(self) -> None:
        self._timer = None
        began_s = time.thread_time()
        if self._count_extra() >= self._after_collection + _COLLECT_FROM:
            gc.collect()
            self._after_collection = max(self._at_start, self._count_extra())
        self._pause_s = max(_LEAST_PAUSE_S, _PAUSE_FACTOR * (time.thread_time() - began_s))


def count_sockets() -> int:
    """Return how many sockets this process has open."""
    count = 0
    with suppress(OSError):  # there is no /proc, or no descriptor left to read it with
        for name in os.listdir("/proc/self/fd"):
            with suppress(OSError):  # it has just been closed
                count += os.readlink(f"/proc/self/fd/{name}").startswith("socket:")
    return count
