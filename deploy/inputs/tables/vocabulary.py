"""The headings and words that mean the same in every kind of table, in English and Japanese.

A reader adapts a column with `dataclasses.replace`, for example to require it.
"""

from __future__ import annotations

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

DATE_TIME_HEADINGS: Final = (
    *("timestamp", "datetime", "日時", "取引日時", "売上日時", "決済日時", "利用日時", "処理日時"),
    *("processed_at", "transaction_time", "date/time"),
)
"""The headings of a transaction's date and time."""
TIME_HEADINGS: Final = ("時刻", "取引時刻", "売上時刻", "決済時刻", "利用時刻", "処理時刻")
"""The headings of its time of day."""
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

# Patterns for whole headings, without case, spaces, `-` and `_`.
_CODE: Final = "(コード|区分|名|cd|code|flag|フラグ)?"
RESULT_HEADINGS: Final = (
    rf"(?!cv[vc]|avs|3d|本人認証).*(結果|ステータス|状態|状況|成否|判定|status|result|outcome){_CODE}"
    r"|(transaction|txn|tx|payment|order)state|(応答|レスポンス)(コード)?|resp(onse)?(code)?"
    r"|承認(区分|可否)"
)
TYPE_HEADINGS: Final = (
    rf"(取引|処理|伝票|売上|業務|電文|レコード|データ|明細|赤黒)(区分|種別|種類|タイプ){_CODE}|赤黒"
    r"|(transaction|trans|txn|tx|record|entry|message|operation)(type|kind)(code)?|operation|kind"
)
UNDONE_HEADINGS: Final = (
    rf"(取消し?|返品|返金|キャンセル|エラー|否認)(済み?|有無|日時?|理由)?{_CODE}"
    r"|(is)?(void(ed)?|refund(ed)?|cancel(l?ed)?|reversed|declined?|failed|failure|error"
    r"|reversal|returned|rejected)(flag|at|date|reason|code)?"
)
DISPUTED_HEADINGS: Final = (
    r".*(charged?back|dispute|representment|clawback|チャージバック|異議|買い?戻).*"
    rf"|(is|has)?(cb|fraud(ulent)?|(on)?hold|(with)?held|不正(利用)?|(支払|入金)?保留)(有無)?{_CODE}"
)
REMOVED_HEADINGS: Final = (
    rf"(削除|解約|無効|停止)(済み?|日時?)?{_CODE}|(is)?(deleted|disabled|terminated)(flag|at)?"
)
VALID_HEADINGS: Final = rf"(有効|成功){_CODE}|(is)?(approved|success(ful)?|paid|active|enabled)"
CURRENCY_HEADINGS: Final = rf"(取引|決済|transaction)?(通貨|currency|ccy){_CODE}"


def _words(*lines: str) -> frozenset[str]:
    """Return the words on some lines. They are written as `mapping.normalise` returns them."""
    return frozenset(" ".join(lines).split())


SUCCESS_WORDS: Final = _words(
    "0 00 000 0000 ok approved accepted authorised authorized success successful succeeded",
    "complete completed done paid captured settled funded posted processed active normal valid",
    "cleared live 契約済 契約済み",
    "承認 承認済 承認済み 成功 正常 正常終了 成立 完了 取引完了 決済完了 確定 売上 売上確定 有効",
    "済 済み 処理済 処理済み 精算済 精算済み 入金済 入金済み 稼働 稼働中 契約中 利用中 営業中 ○ 〇",
)
FAILURE_WORDS: Final = _words(
    "ng declined denied rejected refused failed failure error timeout unpaid",
    "inactive terminated suspended deleted",
    "否認 拒否 非承認 不承認 未承認 失敗 決済失敗 不成立 エラー 異常 異常終了 タイムアウト",
    "無効 解約 解約済 解約済み 停止中 廃止 閉店 削除",
)
SALE_WORDS: Final = _words("sale payment 通常 販売", *TYPE_WORDS["SALE"])
SALE_DETAIL_WORDS: Final = _words(
    "chip contactless swipe swiped keyed manual ic 一括 一括払い 分割 分割払い リボ ボーナス"
)
"""How a card was read, or how a sale is paid off. These change no type."""
OTHER_TYPE_WORDS: Final = _words(
    "refund refunded return void voided reversal reversed cancel cancelled canceled chargeback",
    "キャンセル 取消済 取消済み 返品済 返金済 返金済み チャージ チャージバック",
    *(word for name in ("REFUND", "VOID", "REVERSAL") for word in TYPE_WORDS[name]),
)
OTHER_SERVICE_WORDS: Final = _words(
    "cash e-money emoney j-debit quicpay suica pasmo waon nanaco edy paypay",
    "現金 電子マネー 交通系 交通系ic 楽天edy qr決済 コード決済 商品券",
)
"""Ways to pay other than by a card of an international brand."""
YES_WORDS: Final = _words("1 true yes y はい あり 有")
NO_WORDS: Final = _words("0 00 000 0000 false no n none null - いいえ なし 無 通常 正常") | {""}
YEN_WORDS: Final = _words("jpy yen 392 円 日本円 ¥")


def find_type(text: str) -> str | None:
    """Return the key of `TYPE_WORDS` that a cell names, or None."""
    return _TYPES.get(re.sub(r"[-_\s]", "", unicodedata.normalize("NFKC", text).casefold()))
