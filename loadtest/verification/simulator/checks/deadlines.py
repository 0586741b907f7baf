"""Offers payments at a fixed rate, and measures how many meet their deadline (L2).

The ordinary terminals cannot measure that: they may offer more than they can send, and many of
their requests are meant to be refused. These payments use new coupons, which need no acquirer and
which no service window stops.

A payment that is late, declined, refused, unanswered or never sent counts as missed.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from loadtest.client.history import Line, Result, ResultRecord
from loadtest.verification.simulator.hosts.terminals import SimTerminal
from loadtest.verification.simulator.world import World

DEADLINE_MS: Final = 1_000.0
"""Each terminal offers one payment in this time. If payments took longer, its queue would grow
until they missed any deadline, including the client's."""

WINDOW: Final = 20
REQUIRED: Final = 18
"""This many of `WINDOW` consecutive payments must meet the deadline."""

_TERMINALS: Final = 10
INTERVAL_MS: Final = DEADLINE_MS / _TERMINALS

MEASURING_MS: Final = WINDOW * INTERVAL_MS + DEADLINE_MS
"""The time from the start of a window until all its results are known."""


@dataclass(slots=True)
class Payment:
    """An offered payment, and its latest result."""

    offered_ms: float
    result: ResultRecord | None = None

    @property
    def is_on_time(self) -> bool:
        """Whether the payment was approved within the deadline."""
        return (
            self.result is not None
            and self.result.result is Result.OK
            and self.result.heard_ms - self.offered_ms <= DEADLINE_MS
        )


def why_too_late(payments: Sequence[Payment]) -> str:
    """Return "" if enough of some `WINDOW` consecutive payments were on time, or else why not."""
    if len(payments) < WINDOW:
        return f"only {len(payments)} payments were offered"
    on_time = [payment.is_on_time for payment in payments]
    best = max(sum(on_time[end - WINDOW : end]) for end in range(WINDOW, len(payments) + 1))
    if best >= REQUIRED:
        return ""
    return f"at most {best} of {WINDOW} consecutive payments met their deadline"


class TimedPayments:
    """Adds terminals to a simulation that send payments on demand, in turn."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._sent: dict[str, Payment] = {}
        self._offered = 0
        first = len(world.terminals)
        self._terminals = [SimTerminal(first + n, world, self._record) for n in range(_TERMINALS)]
        for terminal in self._terminals:
            terminal.switch_on()
        world.terminals += self._terminals

    def offer(self) -> Payment:
        """Offer a payment to the next terminal. If that is still busy, it is never sent."""
        terminal = self._terminals[self._offered % _TERMINALS]
        self._offered += 1
        payment = Payment(self._world.timeline.now)
        if terminal.idle:
            self._sent[terminal.redeem_coupon().key] = payment
        return payment

    def _record(self, line: Line) -> None:
        """Add a record to the history that the checkers read, and note a payment's result."""
        self._world.lines.append(line)
        if isinstance(line, ResultRecord) and line.key in self._sent:
            self._sent[line.key].result = line
