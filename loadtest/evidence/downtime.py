"""Measures downtime in a history, and determines what ended it, for every verdict and report."""

from __future__ import annotations

import enum
from collections.abc import Iterable, Sequence
from typing import Final

from deploy.downtime import OUTAGE_MS, Wait, longest_stall
from loadtest.client.history import History, Result
from loadtest.evidence.events import AnyEvent, Healed, OperatorCommand, ServicesProbed
from loadtest.evidence.payments import MAX_REFUSED_PERCENT, SLOW_MS, Payment

_COINCIDENCE: Final = 1e-5
"""Refusals in a row that are less likely than this, at the run's refusal rate, are an outage."""

_REPAIR_WINDOW_MS: Final = (-2_000.0, 5_000.0)
"""Downtime that ends in this window around a repair's (late) timestamp was ended by it."""


class DowntimeEnd(enum.StrEnum):
    """What ended a period of downtime."""

    ITSELF = "itself"
    OPERATORS = "operators"
    REPAIR = "repair"
    NEVER = "never"


def longest_downtime(
    payments: Iterable[Payment], from_ms: float, to_ms: float
) -> tuple[float, float]:
    """Return the duration and start of the longest payment outage in a time interval."""
    waits = (Wait(each.ended_ms, each.completed, each.due_ms) for each in payments)
    return longest_stall(waits, from_ms, to_ms)


def ends_in_outage(payments: Sequence[Payment], stopped_ms: float) -> bool:
    """Whether the last payments of a run failed, and the cluster was not seen to recover.

    A healthy run can end with a refusal by chance, so refusals count only if there are more in a
    row than the run's refusal rate explains.
    """
    completed = [each for each in payments if each.completed]
    if not completed:
        return bool(payments)
    if any(each.ended_ms > stopped_ms + SLOW_MS for each in _latest_completed(payments)):
        return False
    last_due_ms = max(each.due_ms for each in completed)
    failed = [each for each in payments if not each.completed and each.due_ms >= last_due_ms]
    if any(each.result is not Result.REFUSED for each in failed):
        return True
    usual_share = max(MAX_REFUSED_PERCENT / 100, 1 - len(completed) / (len(payments) - len(failed)))
    return usual_share ** len(failed) < _COINCIDENCE


def downtime_horizon(history: History, payments: Sequence[Payment], stopped_ms: float) -> float:
    """Return the time up to which downtime is counted: when the load's last payments completed.

    If the run ends in an outage, that is its last result.
    """
    if ends_in_outage(payments, stopped_ms):
        return max([stopped_ms, *(line.heard_ms for line in history.heard)])
    return max([stopped_ms, *(each.ended_ms for each in _latest_completed(payments))])


def _latest_completed(payments: Sequence[Payment]) -> list[Payment]:
    """Return the completed payments scheduled within `SLOW_MS` of the last completed one.

    An older one that is only resolved after the load shows no outage: later payments overtook it.
    """
    completed = [each for each in payments if each.completed]
    last_due_ms = max((each.due_ms for each in completed), default=0.0)
    return [each for each in completed if each.due_ms >= last_due_ms - SLOW_MS]


def ended_by(start_ms: float, duration_ms: float, events: Sequence[AnyEvent]) -> DowntimeEnd:
    """Return whether a repair, an operator command or the cluster itself ended a downtime.

    The downtime must be finite. The last repair or command counts.

    A repair is logged when it has finished. If a service probe precedes it, that probe shows more
    exactly whether the downtime lasted until the repair began.
    """
    found, probed_after_ms = DowntimeEnd.ITSELF, None
    for event in events:
        after_ms = event.at_ms - start_ms
        match event:
            case ServicesProbed() if after_ms >= 0:
                probed_after_ms = after_ms
            case OperatorCommand() if 0 <= after_ms <= duration_ms:
                found, probed_after_ms = DowntimeEnd.OPERATORS, None
            # Downtime that starts this close to a repair was caused by it, not ended by it.
            case Healed() if min(after_ms, duration_ms) >= OUTAGE_MS:
                if probed_after_ms is not None:
                    if probed_after_ms <= duration_ms:
                        return DowntimeEnd.REPAIR
                elif _REPAIR_WINDOW_MS[0] <= duration_ms - after_ms <= _REPAIR_WINDOW_MS[1]:
                    found = DowntimeEnd.REPAIR
    return found
