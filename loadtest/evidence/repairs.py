"""Tells the downtime that a failure causes from that which its repair causes."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from loadtest.evidence.downtime import longest_downtime
from loadtest.evidence.events import AnyEvent, Healed, Injected
from loadtest.evidence.payments import Payment


@dataclass(frozen=True, slots=True)
class DowntimeParts:
    """The longest downtime that began before a repair, and the longest that began after it."""

    failure_ms: float
    repair_ms: float


def split_downtime(
    payments: Sequence[Payment], events: Sequence[AnyEvent], until_ms: float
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
    for from_ms, to_ms in zip(faults_ms, [*faults_ms[1:], until_ms], strict=True):
        started_ms = min((at_ms for at_ms in repairs_ms if at_ms >= from_ms), default=math.inf)
        # An outage may outlast the next fault's injection, and is then measured to its end.
        end_ms = min(until_ms, _first_completion_ms(payments, to_ms))
        split_ms = min(end_ms, _first_uptime_ms(payments, started_ms))
        failure_ms = max(failure_ms, longest_downtime(payments, from_ms, split_ms)[0])
        if split_ms < to_ms:
            repair_ms = max(repair_ms, longest_downtime(payments, split_ms, min(to_ms, end_ms))[0])
    return DowntimeParts(failure_ms, repair_ms)


def _first_uptime_ms(payments: Sequence[Payment], from_ms: float) -> float:
    """Return the end of the downtime that is in progress at `from_ms`, or else `from_ms`."""
    ends_ms = (each.ended_ms for each in payments if each.completed and each.ended_ms < from_ms)
    last_completion_ms = max(ends_ms, default=-math.inf)
    is_down = any(each.due_ms < from_ms and each.ended_ms > last_completion_ms for each in payments)
    return _first_completion_ms(payments, from_ms) if is_down else from_ms


def _first_completion_ms(payments: Sequence[Payment], from_ms: float) -> float:
    """Return when the first payment completed from `from_ms` on; infinity if none did."""
    ends_ms = (each.ended_ms for each in payments if each.completed and each.ended_ms >= from_ms)
    return min(ends_ms, default=math.inf)
