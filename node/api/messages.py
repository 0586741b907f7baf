"""Converts protobuf requests to ledger commands, and receipts to protobuf replies.

Every settlement passes here twice, on the leader's one Python thread, so the two hot functions
(`settle_command`, `settle_reply`) do nothing twice and allocate little.
"""

from collections.abc import Iterable, Sequence
from typing import Final

from msgspec.structs import asdict

from kessai_wire import settlement_pb2 as pb
from node.engine import InquiryResult
from node.ledger.apply import Interim
from node.ledger.commands import (
    Command,
    Dcc,
    Receipt,
    Service,
    ServiceTotal,
    Type,
    fingerprint,
    idempotency_key,
    with_nonce,
)
from node.ledger.services import SETTLEMENT_CURRENCY
from node.ledger.validation import FieldProblem, check_close, check_settle

SERVICE: Final = pb.DESCRIPTOR.services_by_name["Settlement"].full_name

_TYPE: Final = {int(kind): kind for kind in Type}

MAX_TOTALS: Final = len(Service) + 1
"""One more total than there are services: enough to find a close that names one twice."""


# --- Requests to commands ------------------------------------------------------------------------


def settle_command(request: pb.SettleRequest) -> Command | list[FieldProblem]:
    """Convert a `SettleRequest` to a ledger command, or return all its validation errors."""
    merchant, terminal, service = request.merchant_id, request.terminal_id, request.service
    brand, kind, amount = request.brand, request.type, request.amount_minor
    currency, date, stan = request.currency, request.business_date, request.stan
    token, original, card_write = request.card_token, request.original_key, request.card_write
    dcc = None
    if request.HasField("dcc"):
        offer = request.dcc
        dcc = Dcc(offer.card_amount_minor, offer.card_currency, offer.rate)
    # In the order of both `check_settle` and `Command`.
    fields = (
        *(merchant, terminal, service, brand, kind, amount, currency, date, stan),
        *(token, request.card_last4, original, dcc, card_write, request.memo),
    )
    if problems := check_settle(*fields):
        return problems
    # Last 4 and memo are left out: a terminal may print them differently the second time.
    content = fingerprint(
        merchant, service, brand, kind, amount, currency, token, original, dcc, card_write
    )
    key = idempotency_key(terminal, date, stan, _TYPE[kind])
    return Command(key, with_nonce(content, request.nonce), *fields)


def close_command(request: pb.CloseRequest) -> Command | list[FieldProblem]:
    """Convert a `CloseRequest` to a ledger command, or return all its validation errors."""
    merchant, terminal, service = request.merchant_id, request.terminal_id, request.service
    date, stan = request.business_date, request.stan
    expected = _totals_from_proto(request.expected[:MAX_TOTALS])
    problems = check_close(merchant, terminal, date, stan, service, expected)
    if problems:
        return problems
    return Command(
        key=idempotency_key(terminal, date, stan, Type.CLOSE),
        fingerprint=fingerprint(merchant, service, int(Type.CLOSE), expected),
        merchant=merchant,
        terminal=terminal,
        service=service,
        brand="",
        type=Type.CLOSE,
        amount_minor=0,
        currency=SETTLEMENT_CURRENCY,
        business_date=date,
        stan=stan,
        expected=expected or None,
    )


# --- Receipts to replies -------------------------------------------------------------------------


def settle_reply(receipt: Receipt) -> pb.SettleReply:
    """Convert a receipt to a `SettleReply`. A replay differs only in `replayed`."""
    return pb.SettleReply(
        idempotency_key=receipt.key,
        outcome=receipt.outcome,  # type: ignore[arg-type]  # enums on the wire are open
        response_code=receipt.response_code,
        replayed=receipt.replayed,
        rrn=receipt.rrn,
        approval_code=receipt.approval_code,
        state=receipt.state,  # type: ignore[arg-type]
        balance_minor=receipt.balance_minor,
        settled_at_ms=receipt.settled_at_ms,
        index=receipt.index,
        reason=receipt.reason,
    )


def close_reply(receipt: Receipt) -> pb.CloseReply:
    """Convert a close's receipt to a reply with the ledger's and the terminal's totals."""
    return pb.CloseReply(
        reply=settle_reply(receipt),
        totals=_totals_to_proto(receipt.totals),
        expected=_totals_to_proto(receipt.expected),
    )


def interim_reply(interim: Interim, merchant: str) -> pb.InterimReply:
    """Build the reply with a terminal's open totals, omitted if another merchant owns them."""
    return pb.InterimReply(
        totals=_totals_to_proto(interim.totals if interim.merchant in ("", merchant) else ()),
        commit_index=interim.index,
        as_of_ms=interim.as_of_ms,
    )


def inquire_reply(current: InquiryResult, merchant: str = "") -> pb.InquireReply:
    """The reply to an inquiry. With `merchant`, other merchants' transactions are not found."""
    record = current.record
    if record is None or merchant not in ("", record.merchant):
        return pb.InquireReply(found=False, commit_index=current.commit_index)
    return pb.InquireReply(
        found=True,
        reply=settle_reply(record.receipt),
        state_now=record.state,  # type: ignore[arg-type]
        captured_minor=record.captured_minor,
        refunded_minor=record.refunded_minor,
        commit_index=current.commit_index,
    )


def _totals_to_proto(totals: Iterable[ServiceTotal]) -> list[pb.ServiceTotal]:
    """Convert the ledger's per-service payment totals to protobuf messages."""
    return [pb.ServiceTotal(**asdict(total)) for total in totals]


def _totals_from_proto(totals: Sequence[pb.ServiceTotal]) -> tuple[ServiceTotal, ...]:
    """Convert protobuf per-service payment totals to the ledger's type."""
    return tuple(
        ServiceTotal(*(getattr(total, name) for name in ServiceTotal.__struct_fields__))
        for total in totals
    )
