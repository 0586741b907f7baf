"""Sends an ordinary payment's first attempt without a task or a retry state machine.

Nearly every payment finds an idle connection and is approved. Any other result is handed over to a
`RecordedCall`, which continues as if it had sent that attempt itself.

Waking the event loop costs more than the rest of a payment. A connection therefore notes the time
of an approval and leaves it in a queue, unless its terminal or its connection is needed at once.
Approvals are then recorded several at a time, which keeps that code in the processor's caches.
For the same reason, the next requests are built together, shortly before they are due.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final, TypeGuard

from deploy.inputs.values import InputError
from kessai_client.call import round_ms
from loadtest.client.history import Intent, Line, ResultRecord
from loadtest.evidence.charges import SystemFile
from loadtest.load.meter import Meter
from loadtest.load.own_system.calls import APPROVED, NO_REPLY, Call, CallResult, Connection
from loadtest.load.own_system.flights import Flight, Turn
from loadtest.load.own_system.pool import ConnectionPool, Lease
from loadtest.load.own_system.threads import call_on_loop
from loadtest.load.own_system.traffic import Ordinary
from loadtest.load.own_system.upcoming import UpcomingRequests

_SWEEP_MS: Final = 100.0
"""The longest that an approval waits to be recorded."""

_BATCH: Final = 32
"""Recording this many holds up the schedule for a millisecond or two."""

_REFILL_MS: Final = 2.0
"""More requests are built this long before the upcoming ones run out."""


@dataclass(frozen=True, slots=True)
class Owner:
    """What the terminals' loop does for `DirectCalls`. Any thread may call `write`."""

    write: Callable[[Line], None]
    write_all: Callable[[Sequence[Line]], object]
    meter: Meter
    on_approved: Callable[[Turn, ResultRecord], None]
    hand_over: Callable[[Turn], object]
    on_failure: Callable[[Exception], None]
    take_upcoming: Callable[[float, int], list[Turn]]


def _is_approval(result: CallResult | InputError) -> TypeGuard[CallResult]:
    return type(result) is CallResult and result.outcome is APPROVED.outcome


class DirectCalls:
    """The first attempts in flight.

    `handed_over` has the result and the flight's `blocked_s` for each call that continues.
    """

    def __init__(self, pool: ConnectionPool, file: SystemFile, owner: Owner) -> None:
        self.handed_over: dict[str, tuple[CallResult | InputError, float]] = {}
        self._upcoming = UpcomingRequests(self._send_upcoming, pool.release)
        self.withdraw = self._upcoming.withdraw
        self.lock = self._upcoming.lock  # a thread holds it to begin an attempt
        self._may_reserve = file.connection != "terminal" and not pool.is_asynchronous
        self._pool = pool
        self._blocking = pool.code.blocking
        self._file = file
        self._owner = owner
        self._lag = owner.meter.lag
        self._lag.measures_saturation = pool.is_asynchronous
        self._loop: asyncio.AbstractEventLoop  # known from the first request on
        self._open: dict[Flight, None] = {}  # the oldest first
        self._ended: deque[tuple[Flight, CallResult | InputError, float]] = deque()
        self._approved: list[tuple[Flight, CallResult, float]] = []
        self._ready: list[tuple[Lease, Call]] = []
        self._is_sweeping = self._is_waking = False
        pool.reclaim = self._reclaim

    @property
    def unrecorded(self) -> int:
        """How many attempts have neither been recorded nor handed over."""
        return len(self._open) + len(self._approved)

    @property
    def has_requests(self) -> bool:
        """Whether any request is upcoming or unrecorded."""
        with self.lock:
            return bool(self.unrecorded or self._upcoming)

    def send(self, turn: Turn) -> bool:
        """Record a request for `start`, if it is ordinary and a connection is idle.

        Raises `OSError`.
        """
        if turn.flight is None:
            if len(self._approved) + len(self._ended) >= _BATCH and not self._ready:
                self.record()
            self._prepare(turn)
        if (flight := turn.flight) is None:
            return False
        if (lease := self._pool.take_idle(flight.action.payment.terminal)) is None:
            flight.unlink()
            return False
        flight.lease = lease
        if not self._is_sweeping:
            self._is_sweeping, self._loop = True, asyncio.get_running_loop()
            self._loop.call_later(min(_SWEEP_MS / 1e3, self._file.timeout_s), self._sweep)
        self._begin(flight)
        self._ready.append((lease, flight.call))
        return True

    def start(self) -> None:
        """Give the connections what `send` has prepared.

        Call it just before the loop sleeps. A thread that finds the GIL taken must be woken twice.
        """
        for lease, call in self._ready:
            lease.connection.start(call)
        self._ready.clear()

    def record(self) -> None:
        """Record the approvals that have arrived, and free their terminals."""
        self._is_waking = False
        try:
            self._collect()
            if not self._approved:
                return
            approved, self._approved = self._approved, []
            records = [
                flight.to_record(result, blocked_s, self._file.name)
                for flight, result, blocked_s in approved
            ]
            self._owner.write_all(records)
            for (flight, _, _), record in zip(approved, records, strict=True):
                self._owner.on_approved(flight.turn, record)
            for flight, result, _ in approved:
                flight.action.traffic.record_direct_approval(flight.action, result.reference)
        except Exception as problem:  # the event loop would only log it
            self._owner.on_failure(problem)

    def abandon(self) -> list[Turn]:
        """Close the connections of the attempts without a result, and return their requests."""
        self.record()
        flights, self._open = self._open, {}
        for flight in flights:
            self._pool.discard(flight.lease)
        return [flight.turn for flight in flights]

    def _prepare(self, turn: Turn) -> None:
        if type(action := turn.action) is Ordinary:
            flight = turn.flight = Flight(turn, action, round_ms(turn.due_ms))
            on_result = partial(self._on_result, flight)
            flight.call = Call(
                action.method,
                action.payment,
                on_result,
                due_s=turn.due_ms / 1e3,
                confirm=self._begin_reserved,
            )

    def _begin(self, flight: Flight) -> None:
        """Record an attempt's intent. Raises `OSError`."""
        turn, action = flight.turn, flight.action
        now_ms = round_ms(time.monotonic() * 1e3)
        try:
            self._owner.write(
                Intent(
                    turn.call_id, action.key, flight.due_ms, now_ms, action.request, action.again
                )
            )
        except OSError:
            call_on_loop(self._loop, self._pool.release, flight.lease)
            raise
        # A slow disk is not the system's time, and on a thread the loop's lag would not show it.
        turn.sent_ms = flight.sent_ms = round_ms(time.monotonic() * 1e3)
        flight.blocked_s, flight.busy_ms = self._blocking.total_s, self._lag.tick.busy_ms
        self._open[flight] = None

    def _begin_reserved(self, connection: Connection) -> bool:
        """Begin the attempt that a connection has reserved, if it still has. Runs on its thread."""
        with self.lock:
            if (flight := self._upcoming.take_reserved(connection)) is None:
                return False
            try:
                self._begin(flight)
            except Exception as problem:  # it would only end the thread
                call_on_loop(self._loop, self._owner.on_failure, problem)
                return False
        return True

    def _send_upcoming(self) -> None:
        """Send the upcoming requests that are due, and set the timer for the next."""
        now_ms = time.monotonic() * 1e3
        try:
            while turn := self._upcoming.take_due(now_ms):
                if not self.send(turn):
                    self._owner.hand_over(turn)
                    break  # a connection may be free by the loop's next turn
        except Exception as problem:  # the event loop would only log it
            self._owner.on_failure(problem)
        self._upcoming.set_timer()
        self.start()

    def _on_result(self, flight: Flight, result: CallResult | InputError) -> Call | None:
        """Queue a result, and wake the loop if it cannot wait. Runs on any thread."""
        flight.heard_ms = time.monotonic() * 1e3
        flight.tick = self._lag.tick
        is_approved, reserved = _is_approval(result), None
        with self.lock:
            if is_approved and self._may_reserve and not (self._pool.waiters or flight.is_overdue):
                reserved = self._upcoming.reserve(flight.lease)
                flight.keeps_connection = reserved is not None
            self._ended.append((flight, result, self._blocking.total_s - flight.blocked_s))
        is_needed = self._pool.waiters or flight.turn.is_awaited
        if (is_needed or not is_approved) and not self._is_waking:
            self._is_waking = True
            call_on_loop(self._loop, self.record)
        return reserved

    def _reclaim(self) -> bool:
        """Give back the connections of ended attempts, or else one that has a reservation."""
        with self.lock:
            if not self._ended:
                return self._upcoming.cancel_reservation()
        self._collect()
        return True

    def _collect(self) -> None:
        """Give back the connections of the attempts that have ended."""
        while self._ended:
            flight, result, blocked_s = self._ended.popleft()
            if flight not in self._open:  # it has timed out
                continue
            del self._open[flight]
            flight.unlink()
            self._pool.finish(flight.lease, result, is_kept=flight.keeps_connection)
            if _is_approval(result):
                self._approved.append((flight, result, blocked_s))
            else:
                self.handed_over[flight.turn.call_id] = result, flight.blocked_s
                self._owner.hand_over(flight.turn)

    def _sweep(self) -> None:
        """End the overdue attempts, record the approvals, and take the upcoming requests."""
        wait_ms, now_ms = _SWEEP_MS, time.monotonic() * 1e3
        self._lag.peak_ms(0.0)  # it ticks only while somebody reads it
        with self.lock:
            for flight in self._open:
                if flight.heard_ms:  # its thread may be waiting for the lock, to queue the reply
                    continue
                allowed_s = self._file.timeout_s + self._blocking.total_s - flight.blocked_s
                if (left_ms := flight.sent_ms + 1e3 * allowed_s - now_ms) > 0:
                    wait_ms = min(wait_ms, left_ms + 1)
                    break
                flight.is_overdue = True
                self._ended.append((flight, NO_REPLY, 0.0))
        self.record()
        if turns := self._owner.take_upcoming(now_ms + _SWEEP_MS, _BATCH - len(self._upcoming)):
            for turn in turns:
                self._prepare(turn)
            left_ms = self._upcoming.add(turns) - time.monotonic() * 1e3
            wait_ms = min(wait_ms, max(_REFILL_MS, left_ms - _REFILL_MS))
        self._is_sweeping = self.has_requests
        if self._is_sweeping:
            self._loop.call_later(min(wait_ms / 1e3, self._file.timeout_s), self._sweep)
