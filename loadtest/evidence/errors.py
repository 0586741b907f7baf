"""Counts the errors of a user's own system by their type. Their text may be secret."""

import datetime
import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from loadtest.client.history import History, Result, ResultRecord
from loadtest.evidence.losses import CommandSpan
from loadtest.evidence.metrics import tally

_END_MS: Final = 3_000.0
"""The end of a drill's load. At least its second half follows the recovery, however brief a drill
is, because a steady state takes two seconds."""

_MIN_FAILED: Final = 3
_DEVIATIONS: Final = 3.0
"""Stray errors seldom strike so many more payments at the end than before the first command."""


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


@dataclass(slots=True)
class _Sample:
    """The payments of one period. Of these, so many `struck` ones met any error."""

    payments: int = 0
    struck: int = 0
    attempts: int = 0
    errors: int = 0

    def add(self, record: ResultRecord) -> None:
        errors = sum(count for _, count, _ in record.exchange.errors) if record.exchange else 0
        self.payments += 1
        self.struck += errors > 0
        self.attempts += errors + (not errors or record.result is Result.OK)
        self.errors += errors

    def is_worse_than(self, other: _Sample) -> bool:
        """Compare the shares of struck payments, with a two-proportion z-test."""
        if self.struck < _MIN_FAILED or not other.payments:
            return False
        share = (self.struck + other.struck) / (self.payments + other.payments)
        deviation = math.sqrt(share * (1 - share) * (1 / self.payments + 1 / other.payments))
        return self.struck / self.payments - other.struck / other.payments > _DEVIATIONS * deviation


def warn_of_lasting_errors(
    history: History, commands: Sequence[CommandSpan], stopped_ms: float
) -> tuple[str, ...]:
    """Return a warning if errors that began with a drill's commands lasted until its load ended.

    Retries may hide them from every customer, as when one server of three stays broken.
    """
    if not commands:
        return ()
    first, last = commands[0], commands[-1]
    before, end, very_end = _Sample(), _Sample(), _Sample()
    for _, record in history.calls():
        if record and record.heard_ms < first.from_ms:
            before.add(record)
        elif record and record.sent_ms >= max(last.to_ms, stopped_ms - _END_MS):
            end.add(record)
            if record.sent_ms >= stopped_ms - _END_MS / 2:
                very_end.add(record)
    # Half of any lasting errors fall in the last period, but only stray ones follow an outage.
    if very_end.struck < end.struck / 4 or not end.is_worse_than(before):
        return ()
    after = last.name if last.is_operation else f"the repair of {last.name}"
    now, then = (f"{round(100 * each.errors / each.attempts, 1):g}%" for each in (end, before))
    return (
        f"{now} of the attempts still failed at the end of the load, after {after}, against "
        f"{then} before {first.name}",
    )


def find_unix_at_zero_ms(history: History) -> float:
    """Return what turns a time of the history into Unix time."""
    return history.headers[0].unix_at_zero_ms if history.headers else 0.0


def format_utc(unix_ms: float) -> str:
    """Format a time in ISO 8601, to the millisecond."""
    moment = datetime.datetime.fromtimestamp(unix_ms / 1000, datetime.UTC)
    return moment.isoformat(timespec="milliseconds")
