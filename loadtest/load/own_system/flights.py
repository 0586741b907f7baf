"""A scheduled request, and its first attempt if `DirectCalls` makes that."""

from __future__ import annotations

from dataclasses import dataclass, field

from kessai_client.call import round_ms
from kessai_client.records import Exchange
from loadtest.client.history import Result, ResultRecord
from loadtest.evidence.delay import LOOP_TURNS
from loadtest.load.meter import time_held_ms
from loadtest.load.own_system.calls import Call, CallResult
from loadtest.load.own_system.pool import Lease
from loadtest.load.own_system.traffic import Ordinary
from loadtest.load.traffic import Action
from node.loop_lag import Tick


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

    flight: Flight | None = None
    """Set while an ordinary request is upcoming."""


@dataclass(slots=True, eq=False)
class Flight:
    """An attempt that is not recorded yet. `blocked_s` and `busy_ms` are totals at its start."""

    turn: Turn
    action: Ordinary
    due_ms: float
    call: Call = field(init=False)
    lease: Lease = field(init=False)
    sent_ms: float = 0.0
    blocked_s: float = 0.0
    busy_ms: float = 0.0
    heard_ms: float = 0.0
    is_overdue: bool = False

    keeps_connection: bool = False
    """Whether its connection has gone on to reserve another request."""

    tick: Tick = field(init=False)
    """The lag when the reply came. A later one has not delayed it, and must not excuse it."""

    def unlink(self) -> None:
        """Break its reference cycles, because the load collects garbage only rarely."""
        self.turn.flight = None
        del self.call

    def to_record(self, result: CallResult, blocked_s: float, endpoint: str) -> ResultRecord:
        """Return the history's record of an approval."""
        action, exchange = self.action, None
        lag_ms = self.tick.peak_ms(self.sent_ms, self.heard_ms)
        held_ms = time_held_ms(self.tick.busy_ms - self.busy_ms, lag_ms, blocked_s)
        if blocked_s:  # a short block can fall between two measurements of the lag
            lag_ms = max(lag_ms, 1e3 * blocked_s / LOOP_TURNS)
        if action.again or result.reference or result.note or held_ms:
            references = (result.reference,) if result.reference else ()
            exchange = Exchange(
                resent=int(action.again),
                references=references,
                note=result.note,
                blocked_ms=round(held_ms, 1) if held_ms else 0.0,
            )
        return ResultRecord(
            self.turn.call_id,
            action.key,
            Result.OK,
            self.due_ms,
            self.sent_ms,
            round_ms(self.heard_ms),
            attempts=1,
            endpoint=endpoint,
            lag_ms=round(lag_ms * 100) / 100,
            exchange=exchange,
        )
