"""The definition of downtime, shared by the console and by `loadtest.evidence.downtime`."""

import math
from collections.abc import Iterable, Iterator
from itertools import chain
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
    return longest_stall_of_sorted(sorted(waits, reverse=True), from_ms, to_ms)


def longest_stall_of_sorted(
    descending: Iterable[tuple[float, bool, float]], from_ms: float, to_ms: float
) -> tuple[float, float]:
    """Return the `longest_stall` of waits that are in descending order, in constant memory."""
    longest = (0.0, from_ms)
    end_ms, waiting_since_ms = to_ms, math.inf
    relevant = (each for each in descending if each[0] > from_ms)
    first_bound = Wait(from_ms, True, from_ms)
    # Going backwards, `waiting_since_ms` is the earliest start of all payments that end later.
    for ended_ms, completed, due_ms in chain(relevant, [first_bound]):
        if completed and ended_ms < end_ms:
            if end_ms - ended_ms >= longest[0]:
                start_ms = max(ended_ms, waiting_since_ms)
                longest = max(longest, (end_ms - start_ms, start_ms))
            end_ms = ended_ms
        waiting_since_ms = min(waiting_since_ms, due_ms)
    return longest


def list_stalls_of_sorted(
    descending: Iterable[tuple[float, bool, float]], from_ms: float, to_ms: float, min_ms: float
) -> Iterator[tuple[float, float]]:
    """Yield the start and the end of each downtime of at least `min_ms`, the latest first."""
    end_ms, waiting_since_ms = to_ms, math.inf
    relevant = (each for each in descending if each[0] > from_ms)
    for ended_ms, completed, due_ms in chain(relevant, [Wait(from_ms, True, from_ms)]):
        if completed and ended_ms < end_ms:
            start_ms = max(ended_ms, waiting_since_ms)
            if end_ms - start_ms >= min_ms:
                yield start_ms, end_ms
            end_ms = ended_ms
        waiting_since_ms = min(waiting_since_ms, due_ms)
