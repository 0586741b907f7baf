"""The transaction types and amounts that each service accepts."""

from typing import Final

from kessai_wire.values import Service, Type

AMOUNT_MAX_MINOR: Final = 999_999_999_999
"""The largest amount of one transaction, and of one balance: 12 digits, as ISO 8583 field 4."""

SUM_MAX_MINOR: Final = 9_000_000_000_000_000_000
"""The largest open total of a terminal and service: below 2**63, so that no sum can overflow."""

SETTLEMENT_CURRENCY: Final = "JPY"
"""What merchants settle in, for all seven services."""

ACQUIRED_SERVICES: Final = frozenset(
    {Service.CREDIT, Service.UNIONPAY, Service.J_DEBIT, Service.DCC}
)
"""The services that can have an acquirer. Stored value, points and coupons stay in the ledger."""

ACQUIRED_TYPES: Final = frozenset({Type.AUTHORISE, Type.SALE})
"""The types that an acquirer decides. It is told of the others afterwards."""

_CARD: Final = frozenset(
    {Type.AUTHORISE, Type.CAPTURE, Type.SALE, Type.VOID, Type.REFUND, Type.REVERSAL}
)

ALLOWED: Final[dict[Service, frozenset[Type]]] = {
    Service.CREDIT: _CARD,
    Service.UNIONPAY: _CARD,
    Service.J_DEBIT: frozenset({Type.SALE, Type.REFUND, Type.REVERSAL}),
    Service.E_MONEY: frozenset(
        {Type.SALE, Type.REFUND, Type.TOP_UP, Type.BALANCE, Type.ADVICE, Type.REVERSAL}
    ),
    Service.POINT: frozenset({Type.EARN, Type.REDEEM, Type.CANCEL, Type.BALANCE, Type.REVERSAL}),
    Service.COUPON: frozenset({Type.REDEEM, Type.CANCEL, Type.REVERSAL}),
    Service.DCC: _CARD,
}
"""Each service's transaction types. CLOSE is a request of its own, for any service."""

PAIRS: Final = frozenset(
    (int(service), int(kind)) for service, kinds in ALLOWED.items() for kind in kinds
)
"""The same as pairs of numbers."""

BEGINS: Final = frozenset({Type.AUTHORISE, Type.SALE, Type.TOP_UP, Type.EARN, Type.REDEEM})
"""Types that start a transaction, which can later be captured, refunded or undone."""

NAMES_ORIGINAL: Final = frozenset(
    {Type.CAPTURE, Type.VOID, Type.REFUND, Type.REVERSAL, Type.CANCEL, Type.ADVICE}
)
"""Types that act on another transaction, named by `original_key`."""

STORED_VALUE: Final = frozenset({Service.E_MONEY, Service.POINT})
"""Services whose balance the centre keeps, one account a card token; it opens at 0."""

KEEPS_ACCOUNT: Final = STORED_VALUE | {Service.COUPON}
"""Services with a row in the balance table; every request of theirs names its card token."""
