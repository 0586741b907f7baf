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
import math
import time
from collections import OrderedDict, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from operator import attrgetter
from typing import Final, TypeGuard

from deploy.inputs.values import InputError
from kessai_client.records import Exchange
from loadtest.client.history import Intent, Line, Result, ResultRecord
from loadtest.evidence.charges import SystemFile
from loadtest.evidence.delay import LOOP_TURNS
from loadtest.load.meter import Meter, Tick
from loadtest.load.own_system.calls import APPROVED, NO_REPLY, Call, CallResult
from loadtest.load.own_system.pool import ConnectionPool, Lease
from loadtest.load.own_system.threads import call_on_loop
from loadtest.load.own_system.traffic import Ordinary
from loadtest.load.traffic import Action

_SWEEP_MS: Final = 100.0
"""The longest that an approval waits to be recorded."""

_BATCH: Final = 32
"""Recording this many holds up the schedule for a millisecond or two."""

_REFILL_MS: Final = 2.0
"""More requests are built this long before the last upcoming one is due."""

_NO_TICK: Final = Tick(0.0)


@dataclass(slots=True, eq=False)
class Turn:
    """A scheduled request. Its terminal, the one at `index`, could send it from `ready_ms`."""

    index: int
    call_id: str
    action: Action | Ordinary
    due_ms: float
    ready_ms: float

    sent_ms: float | None = None
    """Set once `DirectCalls` has recorded and sent its first attempt."""

    is_awaited: bool = False
    """Set once its terminal's next request is due."""

    prepared: tuple[_Flight, Call] | None = None


@dataclass(frozen=True, slots=True)
class Owner:
    """What the terminals' loop does for `DirectCalls`."""

    write: Callable[[Line], None]
    write_all: Callable[[Sequence[Line]], object]
    meter: Meter
    on_approved: Callable[[Turn, ResultRecord], None]
    hand_over: Callable[[Turn], object]
    on_failure: Callable[[Exception], None]
    take_upcoming: Callable[[float, int], list[Turn]]


@dataclass(slots=True, eq=False)
class _Flight:
    """An attempt that is not recorded yet. `blocked_s` and `busy_ms` are totals at its start."""

    turn: Turn
    action: Ordinary
    due_ms: float
    intent: Intent = field(init=False)
    lease: Lease = field(init=False)
    blocked_s: float = 0.0
    busy_ms: float = 0.0
    heard_ms: float = 0.0

    tick: Tick = _NO_TICK
    """The lag when the reply came. A later one has not delayed it, and must not excuse it."""


def _is_approval(result: CallResult | InputError) -> TypeGuard[CallResult]:
    return type(result) is CallResult and result.outcome is APPROVED.outcome


class DirectCalls:
    """The first attempts in flight.

    `handed_over` has the result and the flight's `blocked_s` for each call that continues.
    """

    def __init__(self, pool: ConnectionPool, file: SystemFile, owner: Owner) -> None:
        self.handed_over: dict[str, tuple[CallResult | InputError, float]] = {}
        self.upcoming: list[Turn] = []  # the latest first
        self._timer: asyncio.Handle | None = None
        self._pool = pool
        self._blocking = pool.code.blocking
        self._file = file
        self._owner = owner
        owner.meter.measures_saturation = pool.is_asynchronous
        self._loop: asyncio.AbstractEventLoop  # known from the first request on
        self._open: OrderedDict[_Flight, None] = OrderedDict()  # the oldest first
        self._ended: deque[tuple[_Flight, CallResult | InputError, float]] = deque()
        self._approved: list[tuple[_Flight, CallResult, float]] = []
        self._ready: list[tuple[Lease, Call]] = []
        self._is_sweeping = self._is_waking = False
        pool.reclaim = self._collect

    @property
    def unrecorded(self) -> int:
        """How many attempts have neither been recorded nor handed over."""
        return len(self._open) + len(self._approved)

    def send(self, turn: Turn) -> bool:
        """Record a request for `start`, if it is ordinary and a connection is idle.

        Raises `OSError`.
        """
        prepared, turn.prepared = turn.prepared, None  # which would be a cycle
        if prepared is None:
            if len(self._approved) + len(self._ended) >= _BATCH and not self._ready:
                self.record()
            if (prepared := self._prepare(turn)) is None:
                return False
        flight, call = prepared
        action = flight.action
        if (lease := self._pool.take_idle(action.payment.terminal)) is None:
            self._collect()
            if (lease := self._pool.take_idle(action.payment.terminal)) is None:
                return False
        turn.sent_ms = sent_ms = (time.monotonic() * 1e6 + 0.5) // 1 / 1e3
        intent = Intent(
            turn.call_id, action.key, flight.due_ms, sent_ms, action.request, action.again
        )
        try:
            self._owner.write(intent)
        except OSError:
            self._pool.release(lease)
            raise
        flight.intent, flight.lease = intent, lease
        flight.blocked_s, flight.busy_ms = self._blocking.total_s, self._owner.meter.tick.busy_ms
        self._open[flight] = None
        if not self._is_sweeping:
            self._is_sweeping, self._loop = True, asyncio.get_running_loop()
            self._loop.call_later(min(_SWEEP_MS / 1e3, self._file.timeout_s), self._sweep)
        self._ready.append((lease, call))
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
            records = [self._to_record(*each) for each in approved]
            self._owner.write_all(records)
            for (flight, _, _), record in zip(approved, records, strict=True):
                self._owner.on_approved(flight.turn, record)
            for flight, result, _ in approved:
                flight.action.traffic.record_direct_approval(flight.action, result.reference)
        except Exception as problem:  # the event loop would only log it
            self._owner.on_failure(problem)

    def withdraw(self, after_ms: float) -> list[Turn]:
        """Remove and return the upcoming requests that are due after a time."""
        withdrawn = [turn for turn in self.upcoming if turn.due_ms > after_ms]
        del self.upcoming[: len(withdrawn)]
        return withdrawn

    def abandon(self) -> list[Turn]:
        """Close the connections of the attempts without a result, and return their requests."""
        self.record()
        flights, self._open = self._open, OrderedDict()
        for flight in flights:
            self._pool.discard(flight.lease)
        return [flight.turn for flight in flights]

    def _prepare(self, turn: Turn) -> tuple[_Flight, Call] | None:
        if type(action := turn.action) is not Ordinary:
            return None
        # To microseconds. `round` takes many times as long.
        flight = _Flight(turn, action, (turn.due_ms * 1e3 + 0.5) // 1 / 1e3)
        return flight, Call(action.method, action.payment, partial(self._on_result, flight))

    def _send_upcoming(self) -> None:
        """Send the upcoming requests that are due, and set the timer for the next."""
        upcoming, now_ms = self.upcoming, time.monotonic() * 1e3
        try:
            while upcoming and upcoming[-1].due_ms <= now_ms:
                if not self.send(turn := upcoming.pop()):
                    self._owner.hand_over(turn)
                    break  # a connection may be free by the loop's next turn
        except Exception as problem:  # the event loop would only log it
            self._owner.on_failure(problem)
        if upcoming:
            delay_s = math.ceil(upcoming[-1].due_ms - now_ms) / 1e3
            self._timer = self._loop.call_later(delay_s, self._send_upcoming)
        self.start()

    def _on_result(self, flight: _Flight, result: CallResult | InputError) -> None:
        """Queue a result, and wake the loop if it cannot wait. Runs on any thread."""
        flight.heard_ms = time.monotonic() * 1e3
        flight.tick = self._owner.meter.tick
        self._ended.append((flight, result, self._blocking.total_s - flight.blocked_s))
        is_needed = self._pool.waiters or flight.turn.is_awaited
        is_approved = _is_approval(result)
        if (is_needed or not is_approved) and not self._is_waking:
            self._is_waking = True
            call_on_loop(self._loop, self.record)

    def _collect(self) -> None:
        """Give back the connections of the attempts that have ended."""
        while self._ended:
            flight, result, blocked_s = self._ended.popleft()
            if flight not in self._open:  # it has timed out
                continue
            del self._open[flight]
            self._pool.finish(flight.lease, result)
            if _is_approval(result):
                self._approved.append((flight, result, blocked_s))
            else:
                self.handed_over[flight.turn.call_id] = result, flight.blocked_s
                self._owner.hand_over(flight.turn)

    def _sweep(self) -> None:
        """End the overdue attempts, record the approvals, and take the upcoming requests."""
        wait_ms, now_ms = _SWEEP_MS, time.monotonic() * 1e3
        self._owner.meter.lag.peak_ms(0.0)  # it ticks only while somebody reads it
        for flight in self._open:
            allowed_s = self._file.timeout_s + self._blocking.total_s - flight.blocked_s
            if (left_ms := flight.intent.written_ms + 1e3 * allowed_s - now_ms) > 0:
                wait_ms = min(wait_ms, left_ms + 1)
                break
            self._ended.append((flight, NO_REPLY, 0.0))  # behind its reply, if that has come
        self.record()
        if turns := self._owner.take_upcoming(now_ms + _SWEEP_MS, _BATCH - len(self.upcoming)):
            for turn in turns:
                turn.prepared = self._prepare(turn)
            self.upcoming += turns
            self.upcoming.sort(key=attrgetter("due_ms"), reverse=True)
            left_ms = turns[-1].due_ms - time.monotonic() * 1e3
            wait_ms = min(wait_ms, max(_REFILL_MS, left_ms - _REFILL_MS))
            if self._timer:
                self._timer.cancel()
            self._send_upcoming()
        self._is_sweeping = bool(self.unrecorded or self.upcoming)
        if self._is_sweeping:
            self._loop.call_later(min(wait_ms / 1e3, self._file.timeout_s), self._sweep)

    def _to_record(self, flight: _Flight, result: CallResult, blocked_s: float) -> ResultRecord:
        intent, exchange = flight.intent, None
        lag_ms = flight.tick.peak_ms(intent.written_ms, flight.heard_ms)
        held_ms = flight.tick.held_ms(flight.busy_ms, lag_ms, blocked_s)
        if blocked_s:  # a short block can fall between two measurements of the lag
            lag_ms = max(lag_ms, 1e3 * blocked_s / LOOP_TURNS)
        if intent.again or result.reference or result.note or held_ms:
            references = (result.reference,) if result.reference else ()
            exchange = Exchange(
                resent=int(intent.again),
                references=references,
                note=result.note,
                blocked_ms=round(held_ms, 1) if held_ms else 0.0,
            )
        return ResultRecord(
            intent.ask,
            intent.key,
            Result.OK,
            intent.intended_ms,
            intent.written_ms,
            (flight.heard_ms * 1e3 + 0.5) // 1 / 1e3,
            attempts=1,
            endpoint=self._file.name,
            lag_ms=round(lag_ms * 100) / 100,
            exchange=exchange,
        )
