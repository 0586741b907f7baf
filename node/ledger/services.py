"""Each service's time limits, response codes and fallback instructions.

The rules that a client can check by itself are defined in `kessai_wire.services`.
"""

from datetime import timedelta
from typing import Final

import msgspec

from kessai_wire.services import ACQUIRED_SERVICES as ACQUIRED_SERVICES
from kessai_wire.services import ACQUIRED_TYPES as ACQUIRED_TYPES
from kessai_wire.services import ALLOWED as ALLOWED
from kessai_wire.services import AMOUNT_MAX_MINOR as AMOUNT_MAX_MINOR
from kessai_wire.services import BEGINS as BEGINS
from kessai_wire.services import KEEPS_ACCOUNT as KEEPS_ACCOUNT
from kessai_wire.services import NAMES_ORIGINAL as NAMES_ORIGINAL
from kessai_wire.services import PAIRS as PAIRS
from kessai_wire.services import SETTLEMENT_CURRENCY as SETTLEMENT_CURRENCY
from kessai_wire.services import STORED_VALUE as STORED_VALUE
from kessai_wire.services import SUM_MAX_MINOR as SUM_MAX_MINOR
from kessai_wire.values import Service

AUTHORISATION_LIFE_MS: Final = 7 * 24 * 3600 * 1000
"""An authorisation not captured within 7 days has expired (our rule; schemes allow 5 to 30)."""

RECEIPT_LIFE: Final = timedelta(days=30)
"""How long after a sale its points can be given."""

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
NO_RESPONSE: Final = "68"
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


class Wording(msgspec.Struct, frozen=True):
    """A service's name and the merchant's fallback procedure, in English and in Japanese."""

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
