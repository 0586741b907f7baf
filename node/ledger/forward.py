"""Table FORWARD: what deleted records had contributed to the sums that audits recompute (A5).

A *period* is one service of one terminal between two closes. Its row sums its deleted records until
its closing is deleted too, and is then added to the row of its terminal and service.
"""

from typing import Final

import msgspec

from node.ledger.commands import ServiceTotal
from node.ledger.tables import Account, closing_key

Period = tuple[str, int, int]
"""A terminal, a service and a close number."""


class PeriodForward(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """The sum of a period's deleted records."""

    terminal: str
    close_number: int
    total: ServiceTotal

    @property
    def period(self) -> Period:
        """The terminal, service and close number."""
        return self.terminal, self.total.service, self.close_number


class ClosingsForward(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """The number and the sum of the deleted closings of one terminal and service."""

    terminal: str
    closings: int
    total: ServiceTotal


class AccountForward(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """What deleted records have added to the account `key`, or which of them used that coupon."""

    key: str
    account: Account


Forward = PeriodForward | ClosingsForward | AccountForward

_decoder: Final[msgspec.msgpack.Decoder[Forward]] = msgspec.msgpack.Decoder(Forward)
decode_forward = _decoder.decode


def period_key(period: Period) -> str:
    """Build the key of a `PeriodForward`."""
    return f"period:{closing_key(*period)}"


def closings_key(terminal: str, service: int) -> str:
    """Build the key of a `ClosingsForward`."""
    return f"closings:{terminal}.{service}"


def account_forward_key(account: str) -> str:
    """Build the key of an `AccountForward` from the account's key in table BALANCE."""
    return f"account:{account}"


def add_totals(first: ServiceTotal, second: ServiceTotal) -> ServiceTotal:
    """Add two totals of one service."""
    return ServiceTotal(
        first.service,
        first.count + second.count,
        first.captured_minor + second.captured_minor,
        first.voided_minor + second.voided_minor,
        first.refunded_minor + second.refunded_minor,
    )
