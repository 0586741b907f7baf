"""Counts the errors of a user's own system by their type. Their text may be secret."""

from __future__ import annotations

import datetime
from dataclasses import dataclass

from loadtest.client.history import History
from loadtest.evidence.metrics import tally


@dataclass(frozen=True, slots=True)
class ErrorCount:
    """So many `attempts` of so many `payments` ended with this error.

    The first ended at `first_at`, in UTC, which is `first_s` after the load began.
    """

    name: str
    attempts: int
    payments: int
    first_at: str
    first_s: float


def count_errors(history: History, began_ms: float) -> tuple[ErrorCount, ...]:
    """Return a run's errors, the commonest first."""
    began_ms += find_unix_at_zero_ms(history)
    errors = (
        ErrorCount(name, attempts, payments, format_utc(at_ms), round((at_ms - began_ms) / 1000, 3))
        for name, (attempts, payments, at_ms) in tally(history).errors.items()
    )
    return tuple(sorted(errors, key=lambda error: (-error.attempts, error.name)))


def find_unix_at_zero_ms(history: History) -> float:
    """Return what turns a time of the history into Unix time."""
    return history.headers[0].unix_at_zero_ms if history.headers else 0.0


def format_utc(unix_ms: float) -> str:
    """Format a time in ISO 8601, to the millisecond."""
    moment = datetime.datetime.fromtimestamp(unix_ms / 1000, datetime.UTC)
    return moment.isoformat(timespec="milliseconds")
