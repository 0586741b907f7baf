"""The values that the client returns."""

import datetime
from collections.abc import Iterable
from dataclasses import dataclass

from kessai_client.request import JST, Total
from kessai_wire import settlement_pb2 as pb
from kessai_wire.values import State


@dataclass(frozen=True, slots=True)
class Receipt:
    """The cluster's durable response to a transaction or daily close.

    Attributes:
        key: The idempotency key, by which later requests refer to this one.
        response_code: ISO 8583 field 39.
        rrn: The retrieval reference number.
        reason: Why the request was declined.
        replayed: The key was already settled, and this is its original response.
        balance_minor: The remaining stored value, for e-money and points.
        totals: The cluster's totals, for a daily close.
    """

    key: str
    approved: bool
    response_code: str
    rrn: str
    approval_code: str
    reason: str
    settled_at: datetime.datetime
    replayed: bool
    balance_minor: int | None = None
    totals: tuple[Total, ...] = ()


@dataclass(frozen=True, slots=True)
class Transaction:
    """A transaction's original receipt and its current state in the ledger."""

    receipt: Receipt
    state: State
    captured_minor: int
    refunded_minor: int


def to_receipt(response: pb.SettleReply | pb.CloseReply) -> Receipt:
    """Convert the protobuf reply for a transaction or daily close into a `Receipt`."""
    reply = response.reply if isinstance(response, pb.CloseReply) else response
    return Receipt(
        key=reply.idempotency_key,
        approved=reply.outcome == pb.OUTCOME_APPROVED,
        response_code=reply.response_code,
        rrn=reply.rrn,
        approval_code=reply.approval_code,
        reason=reply.reason,
        settled_at=datetime.datetime.fromtimestamp(reply.settled_at_ms / 1000, JST),
        replayed=reply.replayed,
        balance_minor=reply.balance_minor if reply.HasField("balance_minor") else None,
        totals=to_totals(response.totals) if isinstance(response, pb.CloseReply) else (),
    )


def to_transaction(found: pb.InquireReply) -> Transaction:
    """Convert the protobuf reply for an inquiry that found its key into a `Transaction`."""
    return Transaction(
        to_receipt(found.reply), State(found.state_now), found.captured_minor, found.refunded_minor
    )


def to_totals(totals: Iterable[pb.ServiceTotal]) -> tuple[Total, ...]:
    """Convert protobuf per-service totals into the client's result type."""
    return tuple(
        Total(each.service, each.count, each.captured_minor, each.voided_minor, each.refunded_minor)
        for each in totals
    )
