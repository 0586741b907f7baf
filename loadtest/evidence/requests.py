"""Reduces each request of a load to one row, for the figures by type and over time."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from operator import attrgetter
from typing import Final

import msgspec

from loadtest.client.history import History, Result, once_per_history
from loadtest.client.services import label
from loadtest.evidence.outcomes import is_answered, is_undecided
from loadtest.evidence.payments import is_payment
from loadtest.evidence.situations import is_abandoned

PROBE_TOKEN_PREFIX: Final = "tok-seven"


class RequestRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A request that was sent. `name` is as in Locust's statistics, such as "CREDIT SALE".

    `wait_ms` runs from its scheduled start to its last result. `is_new` is false for a deliberate
    repeat and for a sale that Kessai abandons, whose times say nothing about a customer's wait.
    """

    name: str
    due_ms: float
    is_new: bool
    is_payment: bool
    wait_ms: float = 0.0
    result: Result = Result.UNKNOWN
    has_timed_out: bool = True
    is_answered: bool = False
    is_undecided: bool = False


@once_per_history
def sort_by_wait(history: History, began_ms: float) -> Sequence[RequestRow]:
    """Return the requests of a load that began at `began_ms`, the shortest wait first.

    Any part of them is then in order too, so this one sort serves every percentile.
    """
    return history.scratch.sort(_list_rows(history, began_ms), RequestRow, attrgetter("wait_ms"))


def _list_rows(history: History, began_ms: float) -> Iterator[RequestRow]:
    for group in history.groups():
        first_results = {line.ask: line.result for line in reversed(group.heard)}
        for intent in group.intents:
            request, due_ms = intent.request, intent.intended_ms
            if intent.instead_of or due_ms < began_ms:
                continue
            # A drill probes every service, which must not stand in for a type that the load lacks.
            if request.card_token.startswith(PROBE_TOKEN_PREFIX):
                continue
            is_new = not (intent.again or is_abandoned(request))
            last = group.final.get(intent.ask)
            if last is None:
                yield RequestRow(label(request), due_ms, is_new, is_payment(request))
                continue
            yield RequestRow(
                label(request),
                due_ms,
                is_new,
                is_payment(request),
                wait_ms=last.heard_ms - due_ms,
                result=last.result,
                has_timed_out=first_results[intent.ask] is Result.UNKNOWN,
                is_answered=is_answered(last),
                is_undecided=is_undecided(last),
            )
