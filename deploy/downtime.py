"""The definition of downtime, shared by the console and by `loadtest.evidence.downtime`."""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Final, NamedTuple

OUTAGE_MS: Final = 1_000.0
"""Downtime of at least this length is presented as an outage."""


class Wait(NamedTuple):
    """A payment's wait. It is `completed` if it ended with an approval or a decline."""

    ended_ms: float
    completed: bool
    due_ms: float


def longest_stall(waits: Iterable[Wait], from_ms: float, to_ms: float) -> tuple[float, float]:
    """Return the duration and start of the longest payment downtime from `from_ms` to `to_ms`.

    Downtime starts when a payment is waiting, and ends when any payment completes. A refusal does
    not end it. Idle time after a completed payment is not downtime.
    """
    longest = (0.0, from_ms)
    end_ms, waiting_since_ms = to_ms, math.inf
    relevant = [each for each in waits if each.ended_ms > from_ms]
    relevant.append(Wait(from_ms, True, from_ms))  # bounds the first interval
    # Going backwards, `waiting_since_ms` is the earliest start of all payments that end later.
    for each in sorted(relevant, key=lambda each: (each.ended_ms, each.completed), reverse=True):
        if each.completed and each.ended_ms < end_ms:
            start_ms = max(each.ended_ms, waiting_since_ms)
            longest = max(longest, (end_ms - start_ms, start_ms))
            end_ms = each.ended_ms
        waiting_since_ms = min(waiting_since_ms, each.due_ms)
    return longest
