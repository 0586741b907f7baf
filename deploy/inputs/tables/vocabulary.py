"""The headings and words that mean the same in every kind of table, in English and Japanese.

A reader adapts a column with `dataclasses.replace`, for example to require it. Add a heading only
at the end of the `fallbacks`, so that it never outranks one that a release has read.
"""

import re
import unicodedata
from decimal import Decimal
from typing import Final

from deploy.inputs.tables.header import Column

YEN_PER_UNIT: Final = {
    **dict.fromkeys(["円", "¥", "\\", "jpy", "yen"], Decimal(1)),
    "銭": Decimal("0.01"),
    "千円": Decimal(1000),
    "万円": Decimal(10_000),
    "百万円": Decimal(1_000_000),
}
"""The units that a `unit.amount` rule may give. Without a rule, only yen are read."""

AMOUNT: Final = Column(
    "amount",
    ("amount_minor", "金額", "取引金額", "売上金額"),
    required=True,
    fallbacks=("決済金額", "支払金額", "利用金額", "税込金額", "transaction_amount"),
    units=("円", "¥", "\\", "jpy", "yen", "税込み", "税込・円", "円・税込", "単位:円"),
    numeric=True,
    rule_units=tuple(YEN_PER_UNIT),
)
TYPE: Final = Column(
    "type", ("transaction_type", "種別", "取引種別", "取引区分"), fallbacks=("区分", "txn_type")
)
SERVICE: Final = Column("service", ("サービス", "決済種別", "決済手段"))
TERMINAL: Final = Column(
    "terminal",
    ("terminal_id", "端末ID", "端末番号"),
    fallbacks=("端末", "tid", "端末識別番号"),
    free_text=True,
)
MERCHANT: Final = Column(
    "merchant",
    ("merchant_id", "加盟店ID", "加盟店番号"),
    fallbacks=("加盟店コード", "加盟店"),
    free_text=True,
)

TIME_HEADINGS: Final = ("時刻", "取引時刻", "売上時刻", "決済時刻", "利用時刻", "処理時刻")
"""The headings of a transaction's time of day."""
DATE_HEADINGS: Final = (
    *("日付", "取引日", "取引年月日", "取引日付", "売上日", "売上年月日", "売上日付", "決済日"),
    *("利用日", "年月日", "transaction_date", "営業日", "business_date"),
)

TYPE_WORDS: Final = {
    "AUTHORISE": ("authorize", "authorisation", "authorization", "オーソリ", "与信"),
    "SALE": ("purchase", "売上", "売上げ", "売り上げ"),
    "CAPTURE": ("売上確定", "承認後売上"),
    "REFUND": ("返品", "返金"),
    "VOID": ("取消", "取消し", "取り消し", "売上取消"),
    "REVERSAL": ("障害取消", "自動取消"),
}
"""The words for each type of card transaction, besides its name."""

_TYPES: Final = {
    word.casefold(): name for name, words in TYPE_WORDS.items() for word in (name, *words)
}

OTHER_SERVICE_WORDS: Final = (
    *("cash", "e-money", "emoney", "j-debit", "quicpay", "suica", "pasmo", "waon", "nanaco", "edy"),
    *(
        "paypay",
        "現金",
        "電子マネー",
        "交通系",
        "交通系ic",
        "楽天edy",
        "qr決済",
        "コード決済",
        "商品券",
    ),
)
"""Ways to pay other than by a card of an international brand, as `normalise` returns them."""
YEN_WORDS: Final = frozenset({"jpy", "yen", "392", "円", "日本円", "¥"})
JAPAN_TIME: Final = r"(jst|asia/tokyo|tokyo|japan|日本).*|\(?(utc|gmt)? ?\+0?9(:?00)?"
"""A pattern for the names of Japan's time zone, in lower case."""


def find_type(text: str) -> str | None:
    """Return the key of `TYPE_WORDS` that a cell names, or None."""
    return _TYPES.get(re.sub(r"[-_\s]", "", unicodedata.normalize("NFKC", text).casefold()))
