"""Each service's transaction types, limits, response codes and fallback instructions."""

from __future__ import annotations

from datetime import timedelta
from typing import Final

import msgspec

from node.ledger.commands import Service, Type

AMOUNT_MAX_MINOR: Final = 999_999_999_999
"""The largest amount of one transaction, and of one balance: 12 digits, as ISO 8583 field 4."""

SUM_MAX_MINOR: Final = 9_000_000_000_000_000_000
"""The largest open total of a terminal and service: below 2**63, so that no sum can overflow."""

AUTHORISATION_LIFE_MS: Final = 7 * 24 * 3600 * 1000
"""An authorisation not captured within 7 days has expired (our rule; schemes allow 5 to 30)."""

RECEIPT_LIFE: Final = timedelta(days=30)
"""How long after a sale its points can be given."""

SETTLEMENT_CURRENCY: Final = "JPY"
"""What merchants settle in, for all seven services."""

WITHDRAWN_CURRENCIES: Final = frozenset({"BGN"})
"""Removed from ISO 4217. New DCC payments are refused; earlier ones can still be refunded."""

# ISO 8583 field 39.
APPROVED: Final = "00"
KEY_REUSED: Final = "12"
INVALID_AMOUNT: Final = "13"
NO_ACTION: Final = "21"
ORIGINAL_NOT_FOUND: Final = "25"
BAD_INPUT: Final = "30"
NO_FUNDS: Final = "51"
NOT_PERMITTED: Final = "57"
WRONG_TERMINAL: Final = "58"
OVER_LIMIT: Final = "61"
NOT_OFFERED: Final = "91"
DUPLICATE: Final = "94"
TOTALS_DIFFER: Final = "95"

TEST_DECLINES: Final[dict[str, tuple[str, str]]] = {
    "-DECLINE05": ("05", "the issuer does not honour this card"),
    "-LOST41": ("41", "the card is reported lost"),
    "-STOLEN43": ("43", "the card is reported stolen"),
    "-NOFUNDS51": (NO_FUNDS, "not enough funds"),
    "-EXPIRED54": ("54", "the card has expired"),
    "-NOTPERMITTED57": (NOT_PERMITTED, "the transaction is not permitted to this card"),
    "-LIMIT61": (OVER_LIMIT, "over the limit of this card"),
}
"""Ending of a card token -> response code and reason."""

TEST_ENDINGS: Final = tuple(TEST_DECLINES)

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
"""The table above as sets. CLOSE is a request of its own, for any service."""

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


class Wording(msgspec.Struct, frozen=True):
    """A service's name, and what the shop does without it, in English and in Japanese."""

    name: str
    name_ja: str
    fallback: str
    fallback_ja: str


_CASH: Final = ("take cash", "現金でお取り扱いください")

WORDINGS: Final[dict[Service, Wording]] = {
    Service.CREDIT: Wording(
        "credit card",
        "クレジットカード",
        "ask for approval by phone and write a sales slip by hand; it is posted later",
        "電話で承認を受け、手書売上票でお取り扱いください",
    ),
    Service.UNIONPAY: Wording("UnionPay", "銀聯", *_CASH),
    Service.J_DEBIT: Wording("J-Debit", "J-Debit", *_CASH),
    Service.E_MONEY: Wording("electronic money", "電子マネー", *_CASH),
    Service.POINT: Wording(
        "points",
        "ポイント",
        "keep the receipt: points are given against it later",
        "ポイントは後日レシートにより付与します",
    ),
    Service.COUPON: Wording("coupons", "クーポン", *_CASH),
    Service.DCC: Wording(
        "payment in the card's currency", "外貨建て", "in JPY only", "日本円でお取り扱いください"
    ),
}
