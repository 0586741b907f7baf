"""Applies the server's validation before journaling, so that no card number reaches the disk."""

from __future__ import annotations

import msgspec
from msgspec.structs import asdict, astuple, replace

from kessai_client.exceptions import InvalidRequestError
from kessai_client.request import Call, Request, Type
from kessai_wire import validation
from kessai_wire.values import Dcc, ServiceTotal


def validate(request: Request) -> None:
    """Raise `InvalidRequestError`, naming each invalid field. The STAN may still be 0."""
    try:  # a float amount, for example, would make the journal unreadable
        stored = msgspec.json.decode(msgspec.json.encode(request), type=Request)
    except (msgspec.ValidationError, TypeError, UnicodeError) as error:
        raise InvalidRequestError(str(error)) from None
    if stored != request:  # JSON turns a UUID into a string, and a dict into a `Dcc`
        for name, value in asdict(request).items():
            if value != getattr(stored, name):
                raise InvalidRequestError(f"{name}: wrong type ({type(value).__name__})")
    if problems := field_problems(request):
        raise InvalidRequestError("; ".join(f"{field}: {text}" for field, text in problems))


def field_problems(request: Request) -> list[validation.FieldProblem]:
    """List the invalid fields of a well-typed request, without repeating their values."""
    merchant, terminal, service = request.merchant, request.terminal, request.service
    if request.call is Call.INQUIRE:
        return validation.check_inquiry(request.target, merchant)
    if request.call is Call.INTERIM:
        return validation.check_interim(merchant, terminal, service)
    # An EARN must not refer to itself, so the placeholder STAN avoids that of its original.
    collides = request.type == Type.EARN and replace(request, stan=1).key == request.original_key
    date, stan = request.business_date, request.stan or (2 if collides else 1)
    if request.call is Call.CLOSE:
        expected = [ServiceTotal(*astuple(total)) for total in request.expected]
        return validation.check_close(merchant, terminal, date, stan, service, expected)
    return validation.check_settle(
        merchant,
        terminal,
        service,
        request.brand,
        request.type,
        request.amount_minor,
        request.currency,
        date,
        stan,
        request.card_token,
        request.card_last4,
        request.original_key,
        Dcc(*astuple(request.dcc)) if request.dcc else None,
        request.card_write,
        request.memo,
    )
