"""Payments without a journal, for a caller that stores each request and allocates its STAN.

The cluster's idempotency key does the work of the journal. What the client cannot know is whether a
request was sent before, so the caller says that: `send` the first time, and `resume` afterwards.
"""

from __future__ import annotations

import datetime
import logging
from collections.abc import Iterable
from typing import Unpack

from msgspec.structs import replace

from kessai_client import exceptions, outcomes, results
from kessai_client.call import RecordedCall
from kessai_client.cluster import ClusterView
from kessai_client.discovery import Operation
from kessai_client.records import Result
from kessai_client.request import REVERSIBLE, STAN_MAX, Call, Request, Total, Type, date_of
from kessai_client.results import Receipt
from kessai_client.transaction_options import TransactionOptions, check_option_names
from kessai_client.validation import validate
from kessai_wire import settlement_pb2 as pb
from kessai_wire.values import Service, State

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
    receipt = _to_receipt(call, in_doubt=call.in_doubt, original_is_final=False)
    if receipt.replayed and not call.in_doubt:
        _log.warning("%s was already settled: was its STAN used twice?", request.key)
    if receipt.replayed:
        yield from _reject_if_reversed(cluster, request)
    return receipt


def resume(cluster: ClusterView, request: Request, original_is_final: bool) -> Operation[Receipt]:
    """Resend a payment that may be settled or in flight, and return its approved receipt."""
    call = yield from cluster.call(_require_valid(request))
    receipt = _to_receipt(call, in_doubt=True, original_is_final=original_is_final)
    if receipt.replayed:
        yield from _reject_if_reversed(cluster, request)
    return receipt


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
    try:
        return (yield from resume(cluster, reversal, original_is_final=False))
    except exceptions.OutcomeUnknownError as error:
        message = f"reversing {payment.key}: {error}"
        raise exceptions.OutcomeUnknownError(message, payment.key) from None


def _to_receipt(call: RecordedCall, *, in_doubt: bool, original_is_final: bool) -> Receipt:
    """Return a finished call's receipt, or raise if it is declined, refused or in doubt."""
    record, attempt = call.last, call.attempt
    assert record is not None
    if record.result is Result.UNKNOWN:
        raise outcomes.unknown(call)
    if record.result is Result.REFUSED:
        # A reversal that its original's state rules out can later succeed only as a no-op.
        final = original_is_final or call.request.type == Type.REVERSAL
        conclusive = record.code in outcomes.CONCLUSIVE and (final or not attempt.depends_on_state)
        if in_doubt and not conclusive:
            raise outcomes.unknown(call)
        raise outcomes.rejection(record, attempt.reason)
    assert isinstance(attempt.response, pb.SettleReply | pb.CloseReply)
    return outcomes.require_approval(results.to_receipt(attempt.response), record.result)


def _reject_if_reversed(cluster: ClusterView, request: Request) -> Operation[None]:
    """Look up an approved payment, and raise `RejectedError` if it has since been reversed.

    The cluster replays a payment's approval even after its reversal.
    """
    if request.type not in REVERSIBLE:
        return
    try:
        found = yield from cluster.inquire(request.merchant, request.key)
    except (exceptions.RejectedError, exceptions.UnavailableError) as error:
        message = f"{request.key} was approved, but may have been reversed since ({error})"
        raise exceptions.OutcomeUnknownError(message, request.key) from None
    if found is not None and found.state is State.REVERSED:
        raise exceptions.RejectedError(f"{request.key} was reversed", "REVERSED")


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
