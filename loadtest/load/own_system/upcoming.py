"""Keeps the requests that are built early until they are due.

Waking the event loop, only for it to wake a connection's thread, is the largest cost of a payment.
A thread that has become free therefore reserves a request, and sleeps until that is due. The loop
sends every request that is not reserved in time, so none waits behind a slow call.
"""

from __future__ import annotations

import asyncio
import bisect
import math
import threading
import time
from collections.abc import Callable
from functools import cached_property
from operator import attrgetter
from typing import Final

from loadtest.load.own_system.calls import Call, Connection
from loadtest.load.own_system.flights import Flight, Turn
from loadtest.load.own_system.pool import Lease
from loadtest.load.own_system.threads import call_on_loop

_DUE_MS: Final = attrgetter("due_ms")


class UpcomingRequests:
    """Each request leaves exactly once: through `take_due`, `take_reserved` or `withdraw`.

    A connection's thread may call `reserve` and `take_reserved`, while it holds `lock`. The rest
    is for the event loop, on which `on_due` runs and `release` gives a connection back.
    """

    def __init__(self, on_due: Callable[[], None], release: Callable[[Lease], None]) -> None:
        self.lock = threading.RLock()
        self._on_due = on_due
        self._release = release
        self._free: list[Turn] = []  # the earliest first
        self._reserved: dict[Connection, Flight] = {}
        self._timer: asyncio.Handle | None = None

    def __len__(self) -> int:
        with self.lock:
            return len(self._free) + len(self._reserved)

    @cached_property
    def _loop(self) -> asyncio.AbstractEventLoop:
        return asyncio.get_running_loop()  # which makes a system call

    def add(self, turns: list[Turn]) -> float:
        """Add requests, and return when the threads will run out of requests to reserve."""
        with self.lock:
            self._free += turns
            self._free.sort(key=_DUE_MS)
            self.set_timer()
            return self._free[-1 - min(len(self._reserved), len(self._free) // 2)].due_ms

    def take_due(self, now_ms: float) -> Turn | None:
        """Remove and return a request that is due and not reserved."""
        with self.lock:
            return self._free.pop(0) if self._free and self._free[0].due_ms <= now_ms else None

    def reserve(self, lease: Lease) -> Call | None:
        """Reserve an ordinary request. The idle connections go first, so that all take turns."""
        free, position = self._free, len(lease.group.idle)
        while position < len(free):
            if (flight := free[position].flight) is not None:
                del free[position]
                flight.lease = lease
                self._reserved[lease.connection] = flight
                return flight.call
            position += 1
        return None

    def take_reserved(self, connection: Connection) -> Flight | None:
        """Remove and return a connection's attempt, unless its reservation was cancelled."""
        flight = self._reserved.pop(connection, None)
        if self._timer is None and self._needs_timer():
            call_on_loop(self._loop, self.set_timer)
        return flight

    def cancel_reservation(self) -> bool:
        """Release the connection with the newest reservation, and return whether there was one."""
        with self.lock:
            if not self._reserved:
                return False
            _, flight = self._reserved.popitem()
            lease = flight.lease
            bisect.insort(self._free, flight.turn, key=_DUE_MS)
            self.set_timer()
        self._release(lease)
        return True

    def withdraw(self, after_ms: float) -> list[Turn]:
        """Remove and return the requests that are due after a time."""
        with self.lock:
            while self.cancel_reservation():
                pass
            kept = bisect.bisect(self._free, after_ms, key=_DUE_MS)
            self._free, withdrawn = self._free[:kept], self._free[kept:]
        return withdrawn

    def set_timer(self) -> None:
        """Have `on_due` called once, when the first request that is not reserved is due."""
        with self.lock:
            if self._timer:
                self._timer.cancel()
            self._timer = None
            if self._needs_timer():
                delay_ms = math.ceil(self._free[0].due_ms - time.monotonic() * 1e3)
                self._timer = self._loop.call_later(delay_ms / 1e3, self._on_due)

    def _needs_timer(self) -> bool:
        """It can wait while a thread will wake earlier, because `take_reserved` looks again."""
        if not self._free:
            return False
        oldest = next(iter(self._reserved.values()), None)
        return oldest is None or oldest.turn.due_ms > self._free[0].due_ms
