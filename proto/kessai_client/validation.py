"""Applies the server's validation before journaling, so that no card number reaches the disk."""

from datetime import date, datetime, time, timedelta
from decimal import Decimal
from uuid import UUID

import msgspec
from msgspec.structs import asdict, astuple, replace

from kessai_client.exceptions import InvalidRequestError
from kessai_client.request import Call, Request, Type
from kessai_wire import validation
from kessai_wire.values import Dcc, ServiceTotal

# JSON turns these into strings, which would hide their type from the check and from its message.
_ENCODED_AS_TEXT = (bytes, bytearray, memoryview, date, datetime, time, timedelta, Decimal, UUID)


def validate(request: Request) -> None:
    """Check a payment request, and raise `InvalidRequestError` naming each invalid field.

    The STAN may still be 0.
    """
    try:  # a float amount, for example, would make the journal unreadable
        fields = msgspec.to_builtins(request, builtin_types=_ENCODED_AS_TEXT)
        stored = msgspec.convert(fields, Request)
        msgspec.json.encode(request)  # fails for text that is not valid Unicode
    except (msgspec.ValidationError, TypeError, UnicodeError) as error:
        raise InvalidRequestError(str(error)) from None
    if stored != request:  # the conversion turns a dict into a `Dcc`, for example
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
    day, stan = request.business_date, request.stan or (2 if collides else 1)
    if request.call is Call.CLOSE:
        expected = [ServiceTotal(*astuple(total)) for total in request.expected]
        return validation.check_close(merchant, terminal, day, stan, service, expected)
    return validation.check_settle(
        merchant,
        terminal,
        service,
        request.brand,
        request.type,
        request.amount_minor,
        request.currency,
        day,
        stan,
        request.card_token,
        request.card_last4,
        request.original_key,
        Dcc(*astuple(request.dcc)) if request.dcc else None,
        request.card_write,
        request.memo,
    )
