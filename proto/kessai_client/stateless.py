"""Payments without a journal, for a caller that stores each request and allocates its STAN.

The cluster's idempotency key does the work of the journal. What the client cannot know is whether a
request was sent before, so the caller says that: `send` the first time, and `resume` afterwards.
"""

import datetime
import logging
from collections.abc import Iterable
from typing import Unpack

from msgspec.structs import replace

from kessai_client import exceptions, outcomes
from kessai_client.cluster import ClusterView
from kessai_client.discovery import Operation
from kessai_client.outcomes import Outcome
from kessai_client.records import Result
from kessai_client.request import REVERSIBLE, STAN_MAX, Call, Request, Total, Type, date_of
from kessai_client.results import Receipt
from kessai_client.transaction_options import TransactionOptions, check_option_names
from kessai_client.validation import validate
from kessai_wire.values import Service

_log = logging.getLogger("kessai.client")


def new_transaction(
    kind: Type,
    amount_minor: int,
    card_token: str = "",
    *,
    merchant: str,
    terminal: str,
    business_date: datetime.date,
    stan: int,
    original_key: str = "",
    **options: Unpack[TransactionOptions],
) -> Request:
    """Build a transaction to store and then send. Raises `InvalidRequestError`.

    A valid request holds no card number. `stan` must be unique for the terminal and business date.
    """
    check_option_names(options, TransactionOptions.__optional_keys__)
    request = replace(
        Request(merchant, terminal, _to_date_number(business_date), stan, service=Service.CREDIT),
        type=kind,
        amount_minor=amount_minor,
        card_token=card_token,
        original_key=original_key,
        **options,
    )
    return _require_valid(request)


def new_daily_close(
    expected: Iterable[Total] = (),
    *,
    merchant: str,
    terminal: str,
    business_date: datetime.date,
    stan: int,
    service: Service | None = None,
) -> Request:
    """Build the daily close (日計) of one service or all. Raises `InvalidRequestError`."""
    request = Request(
        merchant, terminal, _to_date_number(business_date), stan, Call.CLOSE, service or 0
    )
    return _require_valid(replace(request, expected=tuple(expected)))


def send(cluster: ClusterView, request: Request) -> Operation[Receipt]:
    """Send a payment request for the first time, and return its receipt if it is approved."""
    _require_valid(request)
    yield from cluster.connect()
    call = yield from cluster.call(request)
    outcome = outcomes.decide(call, sent_before=False, original_may_change=_may_change(request))
    if outcome.is_replayed and not call.in_doubt:
        _log.warning("%s was already settled: was its STAN used twice?", request.key)
    return (yield from cluster.check_reversal(outcome)).require_approval()


def resume(cluster: ClusterView, request: Request, original_is_final: bool) -> Operation[Receipt]:
    """Resend a payment that may be settled or in flight, and return its approved receipt."""
    return (yield from _resend(cluster, request, original_is_final)).require_approval()


def _resend(cluster: ClusterView, request: Request, original_is_final: bool) -> Operation[Outcome]:
    """Send a request that may have been sent before, and return its outcome."""
    call = yield from cluster.call(_require_valid(request))
    may_change = _may_change(request) and not original_is_final
    outcome = outcomes.decide(call, sent_before=True, original_may_change=may_change)
    return (yield from cluster.check_reversal(outcome))


def reverse(cluster: ClusterView, payment: Request, stan: int | None) -> Operation[Receipt]:
    """Send a reversal that undoes a payment, and return the reversal's receipt.

    By default it uses the payment's own STAN.

    A reversal has its own message class, so the keys differ. Every process derives the same
    reversal from a stored payment, and none has to store it.
    """
    if _require_valid(payment).type not in REVERSIBLE:
        raise exceptions.InvalidRequestError(f"{payment.key} is not a reversible payment")
    reversal = replace(payment, type=Type.REVERSAL, original_key=payment.key, memo="")
    if stan is not None:
        reversal = replace(reversal, stan=stan)
    outcome = yield from _resend(cluster, reversal, original_is_final=False)
    if outcome.result is Result.UNKNOWN:
        raise outcome.unknown_error(payment.key, f"reversing {payment.key}: ")
    return outcome.require_approval()


def _may_change(request: Request) -> bool:
    """Whether a change to the original's state could let a delayed attempt move money."""
    # A reversal that its original's state rules out can later succeed only as a no-op.
    return request.type != Type.REVERSAL


def _require_valid(request: Request) -> Request:
    """Return `request` if it is a valid transaction or daily close with a STAN, or else raise."""
    if not isinstance(request, Request):
        raise TypeError(f"expected a Request, not {type(request).__name__}")
    if request.call is not Call.SETTLE and request.call is not Call.CLOSE:
        raise exceptions.InvalidRequestError("call: expected a transaction or a daily close")
    if not request.stan:  # `validate` allows that, because a journal allocates it later
        raise exceptions.InvalidRequestError(f"stan: from 1 to {STAN_MAX}")
    validate(request)
    return request


def _to_date_number(date: datetime.date) -> int:
    """Return a date as a YYYYMMDD number; raise `TypeError` for a datetime or any other type."""
    # A datetime read back in another time zone would have another date, and so another key.
    if not isinstance(date, datetime.date) or isinstance(date, datetime.datetime):
        raise TypeError(f"business_date must be a datetime.date, not {type(date).__name__}")
    return date_of(date)
