"""Load shedding: which calls wait, which are served and which are rejected. No I/O."""

from collections import deque
from collections.abc import Callable, Container
from math import inf
from typing import Final

from coordinator.records import PROBE_HEADER
from node.settings import Limits

DEADLINE_SHARE: Final = 0.25
"""The part of its deadline that a call may spend in the queue during a burst."""

MIN_WAIT_S: Final = 0.02
"""A shorter wait is not overload, whatever the deadline. Otherwise one caller with a tiny deadline
would start shedding for all callers, and raise the alarm on an idle node."""

COOLDOWN_S: Final = 1.0
"""Shedding ends after this long without a rejected call."""

ALARM_AFTER_S: Final = 1.0
"""Shedding for this long is reported as overload; a shorter burst is only counted."""

SHEDS_PER_TURN: Final = 64
"""Bounds one `take`, so that rejecting a long queue does not delay heartbeats."""

_HEALTH_CHECK: Final = b"/grpc.health.v1.Health/Check"
_INQUIRE: Final = b"/kessai.settlement.v1.Settlement/Inquire"


def has_priority(method: bytes, metadata: Container[object]) -> bool:
    """Whether a call is a health check or a probe, which skips the admission queue."""
    return method == _HEALTH_CHECK or (method == _INQUIRE and PROBE_HEADER in metadata)


class AdmissionQueue[Call]:
    """A FIFO queue of unread calls, bounded by queueing delay.

    A burst, such as all terminals retrying after a failover, is queued for as long as every caller
    can afford the wait. Once one cannot, or the queue is full, shedding starts: every call that has
    waited `limits.queue_delay_ms` is rejected, so the others are served well within their deadline.
    """

    def __init__(self, limits: Limits, is_backlogged: Callable[[], bool] = lambda: False) -> None:
        """No call is admitted while `is_backlogged` says that the engine is not keeping up."""
        self.is_backlogged = is_backlogged
        self.shed = 0
        """Calls rejected so far."""
        self._capacity = limits.waiting_commands
        self._max_delay_s = limits.queue_delay_ms / 1000
        self._calls: deque[tuple[float, float, Call]] = deque()  # arrival, affordable wait, call
        self._rejected: deque[Call] = deque()  # not handed out by `take` yet
        self._first_shed = self._last_shed = -inf

    def __len__(self) -> int:
        return len(self._calls) + len(self._rejected)

    def push(self, call: Call, now: float, remaining_s: float) -> None:
        """Queue a call whose deadline is `remaining_s` away."""
        affordable_s = max(MIN_WAIT_S, remaining_s * DEADLINE_SHARE)
        if self.delay_s(now) > affordable_s:
            self._note_shedding(now)  # callers with long deadlines must not starve this one
        self._calls.append((now, affordable_s, call))

    def take(self, most: int, now: float) -> tuple[list[Call], list[Call]]:
        """Dequeue waiting RPCs as two lists: up to `most` to serve, and those to shed.

        An RPC is shed if it has waited too long or the queue is over capacity.
        """
        calls, rejected = self._calls, self._rejected
        admitted: list[Call] = []
        if self.is_backlogged():
            most = 0
        shedding = self.is_shedding(now)
        while calls:
            arrival, affordable_s, call = calls[0]
            limit_s = min(affordable_s, self._max_delay_s) if shedding else affordable_s
            if now - arrival > limit_s or len(calls) > self._capacity:
                shedding = True
                rejected.append(call)
            elif len(admitted) < most:
                admitted.append(call)
            else:
                break
            calls.popleft()
        shed = [rejected.popleft() for _ in range(min(len(rejected), SHEDS_PER_TURN))]
        if shed:
            self.shed += len(shed)
            self._note_shedding(now)
        return admitted, shed

    def clear(self) -> None:
        """Drop all RPCs that are waiting to be served or rejected."""
        self._calls.clear()
        self._rejected.clear()

    def delay_s(self, now: float) -> float:
        """How long the oldest call has waited."""
        return now - self._calls[0][0] if self._calls else 0.0

    def is_saturated(self, now: float) -> bool:
        """Whether RPCs were recently rejected for overload, or one has waited over `MIN_WAIT_S`."""
        return self.is_shedding(now) or self.delay_s(now) > MIN_WAIT_S

    def is_overloaded(self, now: float) -> bool:
        """Whether load shedding has lasted long enough for an alarm."""
        return self.is_shedding(now) and self._last_shed - self._first_shed >= ALARM_AFTER_S

    def is_shedding(self, now: float) -> bool:
        """Whether a call was shed within the last `COOLDOWN_S` seconds."""
        return now - self._last_shed < COOLDOWN_S

    def _note_shedding(self, now: float) -> None:
        """Record that load is being shed at `now`."""
        if not self.is_shedding(now):
            self._first_shed = now
        self._last_shed = now
