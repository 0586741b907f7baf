"""Tells the downtime that a failure causes from that which its repair causes."""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

from loadtest.evidence.downtime import longest_downtime
from loadtest.evidence.events import AnyEvent, Healed, Injected
from loadtest.evidence.payments import Payment

_IN_FLIGHT_MS: Final = 100.0
"""A payment that has waited this briefly when a repair starts is no sign of an earlier outage."""


@dataclass(frozen=True, slots=True)
class DowntimeParts:
    """The longest downtime that began before a repair, and the longest that began after it."""

    failure_ms: float
    repair_ms: float


def split_downtime(
    payments: Sequence[Payment],
    events: Sequence[AnyEvent],
    until_ms: float,
    pauses: Sequence[tuple[float, float]] = (),
) -> DowntimeParts | None:
    """Split the downtime from the first fault to `until_ms`; None if no repair's start is recorded.

    A repair's period lasts from its start until the next fault. A downtime that has begun by that
    start is wholly the failure's, so the period then begins when it ends.
    """
    faults_ms = [event.at_ms for event in events if isinstance(event, Injected)]
    began_ms = {event.began_ms for event in events if isinstance(event, Healed)}
    repairs_ms = [at_ms for at_ms in began_ms if at_ms is not None]
    if not (faults_ms and repairs_ms):
        return None
    failure_ms = repair_ms = 0.0
    longest = partial(longest_downtime, payments, pauses=pauses)
    for from_ms, to_ms in zip(faults_ms, [*faults_ms[1:], until_ms], strict=True):
        started_ms = min((at_ms for at_ms in repairs_ms if at_ms >= from_ms), default=math.inf)
        # A failure's outage may outlast the next fault's injection, and is measured to its end.
        # A repair's is cut there, because the rest may be that fault's.
        end_ms = min(until_ms, _first_completion_ms(payments, to_ms))
        split_ms = min(end_ms, _repair_period_start_ms(payments, started_ms))
        failure_ms = max(failure_ms, longest(from_ms, split_ms)[0])
        if split_ms < to_ms:
            repair_ms = max(repair_ms, longest(split_ms, min(to_ms, end_ms))[0])
    return DowntimeParts(failure_ms, repair_ms)


def _repair_period_start_ms(payments: Sequence[Payment], started_ms: float) -> float:
    """Return the end of the outage in progress at a repair's start, or else about that start."""
    ends_ms = (each.ended_ms for each in payments if each.completed and each.ended_ms < started_ms)
    completed_ms = max(ends_ms, default=-math.inf)
    due_ms = min((e.due_ms for e in payments if e.ended_ms > completed_ms), default=math.inf)
    waiting_since_ms = min(started_ms, max(completed_ms, due_ms))
    if waiting_since_ms >= started_ms - _IN_FLIGHT_MS:
        return waiting_since_ms
    return _first_completion_ms(payments, started_ms)


def _first_completion_ms(payments: Sequence[Payment], from_ms: float) -> float:
    """Return when the first payment completed from `from_ms` on; infinity if none did."""
    ends_ms = (each.ended_ms for each in payments if each.completed and each.ended_ms >= from_ms)
    return min(ends_ms, default=math.inf)
