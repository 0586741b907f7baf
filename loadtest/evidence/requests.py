"""Reduces each request of a load to one row, for the figures by type and over time."""

from collections.abc import Iterator, Sequence
from operator import attrgetter
from typing import Final

import msgspec

from loadtest.client.history import History, Result, ResultRecord, once_per_history
from loadtest.client.request import Request
from loadtest.client.services import label
from loadtest.evidence.outcomes import (
    DECLINED_BY_SYSTEM,
    find_error,
    is_answered,
    is_intended,
    is_undecided,
)
from loadtest.evidence.payments import is_payment
from loadtest.evidence.situations import is_abandoned

PROBE_MERCHANT: Final = "SHOP-SEVEN"
_PROBE_TERMINALS: Final = "TEST"  # those that may pay during a cutover
PROBE_TOKEN_PREFIX: Final = "tok-seven"


class RequestRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A request that was sent. `name` is as in Locust's statistics, such as "CREDIT SALE".

    `wait_ms` runs from its scheduled start to its last result. `is_new` is false for a deliberate
    repeat and for a sale that Kessai abandons, whose times say nothing about a customer's wait.
    `is_intended_refusal` is true for a refusal that the run asked for, which is no error.
    """

    name: str
    due_ms: float
    is_in_load: bool
    is_new: bool
    is_payment: bool
    wait_ms: float = 0.0
    has_latency: bool = False
    is_error: bool = True
    is_unknown: bool = True
    is_refused: bool = False
    is_answered: bool = False
    is_undecided: bool = False
    server: str = ""
    code: str = ""
    heard_ms: float = 0.0
    is_declined: bool = False
    is_intended_refusal: bool = False


@once_per_history
def sort_by_wait(history: History, began_ms: float) -> Sequence[RequestRow]:
    """Return the requests of a run whose load began at `began_ms`, the shortest wait first.

    Any part of them is then in order too, so this one sort serves every percentile.
    """
    return history.scratch.sort(_list_rows(history, began_ms), RequestRow, attrgetter("wait_ms"))


def _list_rows(history: History, began_ms: float) -> Iterator[RequestRow]:
    unknown, refused = Result.UNKNOWN, Result.REFUSED
    for group in history.groups():
        first_results = {line.ask: line.result for line in reversed(group.heard)}
        for intent in group.intents:
            request, due_ms = intent.request, intent.intended_ms
            if intent.instead_of:
                continue
            # A drill probes every service, which must not stand in for a type that the load lacks.
            is_in_load = due_ms >= began_ms and not _is_probe(request)
            is_new = is_in_load and not (intent.again or is_abandoned(request))
            last = group.final.get(intent.ask)
            if last is None:
                yield RequestRow(label(request), due_ms, is_in_load, is_new, is_payment(request))
                continue
            result, has_answer = last.result, is_answered(last)
            yield RequestRow(
                label(request),
                due_ms,
                is_in_load,
                is_new,
                is_payment(request),
                wait_ms=last.heard_ms - due_ms,
                # As in `Figures`, a customer who gave up and paid otherwise has waited too.
                has_latency=is_new and (has_answer or result is Result.REVERSED),
                is_error=bool(find_error(history, intent, first_results[intent.ask], last)),
                is_unknown=result is unknown,
                is_refused=result is refused,
                is_answered=has_answer,
                is_undecided=is_undecided(last),
                server=_name_server(last),
                code=last.code,
                heard_ms=last.heard_ms,
                is_declined=result is Result.DECLINED or last.code == DECLINED_BY_SYSTEM,
                is_intended_refusal=result is refused and is_intended(history, intent, last),
            )


def _is_probe(request: Request) -> bool:
    # A user's own traffic may well have one of these names.
    return (
        request.merchant == PROBE_MERCHANT
        and request.terminal.startswith(_PROBE_TERMINALS)
        and request.card_token.startswith(PROBE_TOKEN_PREFIX)
    )


def _name_server(last: ResultRecord) -> str:
    if last.stages:
        return last.stages.node
    return last.exchange.note if last.exchange else ""
