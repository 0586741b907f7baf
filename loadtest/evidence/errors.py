"""Counts the errors of a user's own system by their type. Their text may be secret."""

from __future__ import annotations

import datetime
from collections import Counter
from dataclasses import dataclass

from loadtest.client.history import History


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
    # A call that timed out has two records, of which the later has all its errors.
    calls = {e.ask: e.exchange.errors for e in history.heard if e.exchange and e.exchange.errors}
    attempts: Counter[str] = Counter()
    payments: Counter[str] = Counter()
    first_ms: dict[str, float] = {}
    for errors in calls.values():
        for name, count, at_ms in errors:
            attempts[name] += count
            payments[name] += 1
            first_ms[name] = min(at_ms, first_ms.get(name, at_ms))
    began_ms += find_unix_at_zero_ms(history)
    return tuple(
        ErrorCount(
            name,
            attempts[name],
            payments[name],
            first_at=format_utc(first_ms[name]),
            first_s=round((first_ms[name] - began_ms) / 1000, 3),
        )
        for name in sorted(attempts, key=lambda name: (-attempts[name], name))
    )


def find_unix_at_zero_ms(history: History) -> float:
    """Return what turns a time of the history into Unix time."""
    return history.headers[0].unix_at_zero_ms if history.headers else 0.0


def format_utc(unix_ms: float) -> str:
    """Format a time in ISO 8601, to the millisecond."""
    moment = datetime.datetime.fromtimestamp(unix_ms / 1000, datetime.UTC)
    return moment.isoformat(timespec="milliseconds")
