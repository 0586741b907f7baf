"""Selects the payments in a history, on which downtime, latency and throughput are measured."""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from loadtest.client.history import SETTLED, History, Intent, Result, ResultRecord
from loadtest.client.request import Call, Request, Type
from loadtest.evidence.situations import is_abandoned

SLOW_MS: Final = 1_000.0
"""Latency above which a customer notices the wait."""

MAX_REFUSED_PERCENT: Final = 1.0
"""Default threshold for refused requests. It is above zero because a terminal that timed out may
send a follow-up, such as a capture, before its original payment has arrived."""

_NOT_PAYMENTS: Final = frozenset({Type.REVERSAL, Type.ADVICE, Type.BALANCE})


@dataclass(frozen=True, slots=True)
class Payment:
    """A payment's scheduled start and outcome. `ended_ms` is infinite while that is unknown.

    `stalled_ms` is how long its preparation hung before `due_ms`. It is downtime, but no latency.
    """

    due_ms: float
    ended_ms: float = math.inf
    result: Result = Result.UNKNOWN
    stalled_ms: float = 0.0

    @property
    def completed(self) -> bool:
        """Whether the payment was approved or declined."""
        return self.result in SETTLED

    @property
    def has_waited(self) -> bool:
        """Whether its latency counts: it completed, or its customer gave up and paid otherwise."""
        return self.result in SETTLED or self.result is Result.REVERSED

    @property
    def latency_ms(self) -> float:
        """Time from the scheduled start to the outcome."""
        return self.ended_ms - self.due_ms


def is_payment(request: Request) -> bool:
    """Whether a request moves a customer's money or points.

    Reversals, advices, inquiries and closes do not count: they can succeed while nobody can pay.
    """
    return request.call is Call.SETTLE and request.type not in _NOT_PAYMENTS


def is_new_payment(intent: Intent) -> bool:
    """Whether a request is a payment and not a deliberate repeat of an earlier one.

    A repeat only replays a stored response. A sale that Kessai abandons on purpose is none either.
    """
    return is_payment(intent.request) and not intent.again and not is_abandoned(intent.request)


def payments_of(history: History) -> list[Payment]:
    """Every payment that was sent, with its final outcome."""
    return list(iterate_payments(history))


def iterate_payments(history: History) -> Iterator[Payment]:
    """Yield the `payments_of` a history one at a time."""
    return (to_payment(intent, last) for intent, last in history.calls() if is_new_payment(intent))


def to_payment(intent: Intent, last: ResultRecord | None) -> Payment:
    """Return the payment that a request and its last result describe."""
    stalled_ms = last.exchange.stalled_ms if last and last.exchange else 0.0
    if last is None or last.result is Result.UNKNOWN:
        return Payment(intent.intended_ms, stalled_ms=stalled_ms)
    return Payment(intent.intended_ms, last.heard_ms, last.result, stalled_ms)
