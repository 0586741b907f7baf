"""The format of idempotency keys."""

from typing import Final

from kessai_wire.values import Type

MESSAGE_CLASS: Final[dict[Type, str]] = {
    # ISO 8583: 01xx authorisation, 02xx financial, 04xx reversal, 05xx reconciliation.
    Type.AUTHORISE: "0100",
    Type.CAPTURE: "0220",
    Type.SALE: "0200",
    Type.VOID: "0420",
    Type.REFUND: "0200",
    Type.REVERSAL: "0400",
    Type.TOP_UP: "0200",
    Type.BALANCE: "0100",
    Type.EARN: "0200",
    Type.REDEEM: "0200",
    Type.CANCEL: "0420",
    Type.ADVICE: "0220",
    Type.CLOSE: "0500",
}


def idempotency_key(terminal: str, business_date: int, stan: int, kind: Type) -> str:
    """The key of a request: terminal, business date, STAN and message class, joined by dots."""
    return f"{terminal}.{business_date:08d}.{stan:06d}.{MESSAGE_CLASS[kind]}"


def business_date_of(key: str) -> int:
    """The business date in an idempotency key, as YYYYMMDD, or 0 if it has none."""
    digits = key.partition(".")[2][:8]
    return int(digits) if digits.isdecimal() else 0


def terminal_of(key: str) -> str:
    """The terminal that an idempotency key names."""
    return key.partition(".")[0]
