"""Derives the typed columns of the `payments` table from a ledger record. No I/O."""

from datetime import UTC, date, datetime, timedelta
from functools import lru_cache
from typing import Final

import msgspec

from node.ledger.commands import Service, State, Type
from node.ledger.tables import Table, decode_record

_SERVICES: Final = {each.value: each.name for each in Service}
_TYPES: Final = {each.value: each.name for each in Type}
_STATES: Final = {each.value: each.name for each in State}
_EPOCH: Final = datetime.fromtimestamp(0, UTC)


class Payment(msgspec.Struct, gc=False):
    """A row of `payments`, with values in PostgreSQL's input syntax. A tombstone has no `type`."""

    key: str
    merchant: str
    terminal: str
    business_date: str | None
    service: str | None
    brand: str | None
    type: str | None
    state: str
    response_code: str
    amount_minor: int
    captured_minor: int
    refunded_minor: int
    original_key: str | None
    rrn: str
    settled_at: str
    record: str


def is_payment(table: Table, key: str) -> bool:
    """Whether a row is stored in `payments`: any record but that of a control command."""
    return table is Table.RECORD and key.count(".") == 3


def to_payment(key: str, value: bytes) -> Payment:
    """Convert an encoded ledger record to its row in the `payments` table."""
    record = decode_record(value)
    receipt = record.receipt
    terminal, business_date, _ = key.split(".", 2)
    return Payment(
        key,
        record.merchant,
        terminal,
        _iso_date(business_date),
        _SERVICES.get(record.service),
        record.brand or None,
        _TYPES.get(record.type),
        _STATES[record.state],
        receipt.response_code,
        record.amount_minor,
        record.captured_minor,
        record.refunded_minor,
        record.original_key or None,
        receipt.rrn,
        _iso_timestamp(receipt.settled_at_ms),
        "\\x" + value.hex(),
    )


@lru_cache(maxsize=64)
def _iso_date(digits: str) -> str | None:
    """Convert YYYYMMDD to an ISO 8601 date, or return None if it is not a valid date."""
    try:
        return date.fromisoformat(digits).isoformat()
    except ValueError:  # a reversal can leave a tombstone under any eight digits
        return None


@lru_cache(maxsize=64)
def _iso_timestamp(stamp_ms: int) -> str:
    """Format Unix milliseconds as an ISO 8601 timestamp."""
    return (_EPOCH + timedelta(milliseconds=stamp_ms)).isoformat()
