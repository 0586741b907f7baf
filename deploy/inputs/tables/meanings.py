"""What a column that is not read may say about a row, such as that it was declined.

These lists never decide alone: `unread_columns` needs both the column and a value to match.
Do not add a vendor's words. A mapping and `--strict` cover the columns that are not recognised.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from dataclasses import dataclass, replace
from typing import Final

from deploy.inputs.tables.vocabulary import JAPAN_TIME, OTHER_SERVICE_WORDS, TYPE_WORDS, YEN_WORDS

NOTHING: Final = "(?!)"
"""A pattern that matches no text."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Meaning:
    """One thing that a column may say. The patterns match whole, normalised texts.

    A column has this meaning if it has one of the `headings`, or a cell with one of the `markers`.
    An `adverse` value then contradicts its row, and a `harmless` one does not. A column also has
    the meaning of a unit if every row names one.
    """

    name: str
    headings: str = NOTHING
    markers: str = NOTHING
    adverse: str = NOTHING
    harmless: str = ""
    column: str = ""
    """The reader's column that can take this meaning, with a `column` or `unit` rule."""
    is_unit: bool = False
    is_flag: bool = False
    """Any value that is not harmless is adverse, if other rows have a harmless one."""
    must_be_uniform: bool = False
    """Any value that is not harmless is adverse, if other rows of its type have another."""
    is_about_sales: bool = False
    is_explained_by_refund: bool = False
    """An adverse value is harmless if the file also has the refund or void as a row."""
    may_be_scheduled: bool = False
    """A date after today is harmless."""


_SUFFIX: Final = "(コード|区分|名|cd|code|flag|フラグ)?"
_DETAIL: Final = f"(済み?|有無|日時?|理由|at|date|reason|status)?{_SUFFIX}"
_STATUS: Final = f"(結果|ステータス|状態|状況|成否|判定|status|result|outcome){_SUFFIX}"
_PAYMENT_STATUS: Final = (
    "(取引|決済|処理|承認|売上|精算|支払い?|オーソリ|trans(action)?|txn?|payment|financial"
    f"|auth(ori[sz]ation)?|settlement|clearing)?{_STATUS}|(transaction|txn?|payment)state"
    "|承認(区分|可否)"
)
_YES: Final = "1|true|yes|y|はい|あり|有"
_NO: Final = r"[¥\\]?0+(\.0+)?円?|false|no?|none|null|n/a|-|いいえ|なし|無|通常|正常|"
_SUCCESS: Final = (
    "0+|ok|approved|accepted|authori[sz]ed|success(ful)?|succeeded|completed?|done|paid|captured"
    "|settled|funded|posted|processed|cleared|normal|valid|成功|正常(終了)?|成立|(取引|決済)?完了"
    "|売上|(売上)?確定|有効|承認|(承認|処理|精算|入金)?済み?|[○〇]"
)
_FAILURE: Final = (
    "ng|declined|denied|rejected|refused|failed|failure|error|timeout"
    "|否認|拒否|[非不未]承認|(決済)?失敗|不成立|エラー|異常(終了)?|タイムアウト|無効"
)
_SALE: Final = "|".join(("sale", "payment", "販売", *TYPE_WORDS["SALE"]))
_UNDOING: Final = "|".join(
    (
        "refund(ed)?|return|void(ed)?|revers(al|ed)|cancel(l?ed)?|chargeback|キャンセル",
        "(取消|返品|返金)済み?|チャージ(バック)?",
        *(word for name in ("REFUND", "VOID", "REVERSAL") for word in TYPE_WORDS[name]),
    )
)

_RESULT: Final = Meaning(
    name="a result",
    headings=_PAYMENT_STATUS,
    markers="approved|承認",
    adverse=_FAILURE,
    harmless=f"{_SUCCESS}|{_UNDOING}|",
    column="response_code",
)
_FLAG: Final = Meaning(name="a failure or removal", adverse=_YES, harmless=_NO, is_flag=True)
_UNDONE: Final = replace(
    _FLAG,
    name="a refund or void",
    headings="(is)?(取消し?|返品|返金|キャンセル|(void|refund)(ed)?|cancel(l?ed)?|revers(al|ed)"
    f"|returned){_DETAIL}",
    is_about_sales=True,
    is_explained_by_refund=True,
)
_VALID: Final = Meaning(
    name="a result",
    headings=f"(有効|成功){_SUFFIX}|(is)?(approved|success(ful)?|active|enabled)",
    adverse="0|false|no?|いいえ",
    harmless=f"{_YES}|{_SUCCESS}|",
)
_OF_PAYMENTS: Final = (
    _UNDONE,
    replace(_UNDONE, headings=_PAYMENT_STATUS, adverse=_UNDOING, harmless=".*", is_flag=False),
    _VALID,
    replace(
        _FLAG,
        headings=f"(is)?(エラー|否認|削除|無効|declined?|fail(ed|ure)|error|reject(ed)?|deleted){_DETAIL}",
    ),
    replace(
        _RESULT,
        headings="(応答|レスポンス|結果)コード|resp(onse)?code",
        harmless=_SUCCESS,
        is_flag=True,
    ),
    Meaning(
        name="a type",
        headings=f"(取引|処理|伝票|売上|業務)(区分|種別|種類|タイプ){_SUFFIX}|区分"
        "|(trans(action)?|txn?|operation)(type|kind)(code)?|operation|kind",
        markers=_SALE,
        adverse=_UNDOING,
        harmless=f"{_SALE}|通常|",
        column="type",
        is_about_sales=True,
    ),
    Meaning(
        name="a sign",
        headings=f"赤黒{_SUFFIX}",
        markers=r"\+",
        harmless=r"\+|黒|",
        column="type",
        must_be_uniform=True,
    ),
)
_CURRENCY: Final = Meaning(
    name="another currency",
    headings=f"(取引|決済|transaction)?(通貨|currency|ccy)(iso)?{_SUFFIX}",
    adverse="(?!jpy|yen|392)[a-z0-9]{3}",
    harmless="|".join((*YEN_WORDS, "")),
    is_flag=True,
)
_OF_DAILY_FILES: Final = (
    replace(_UNDONE, headings="amountrefunded|refund(ed)?amount|(返金|返品|取消)金?額"),
    replace(
        _FLAG,
        name="a chargeback or withheld payment",
        headings="(is|has)?(charged?back|disputed?|cb|チャージバック|異議|買い?戻し?|fraud(ulent)?"
        f"|(on)?hold|(with)?held|不正(利用)?|(支払|入金)?保留)(amount|金?額|id)?{_DETAIL}",
    ),
)
_OF_MERCHANTS: Final = (
    _VALID,
    replace(
        _FLAG,
        headings=f"(is)?(削除|解約|無効|停止|deleted|disabled|terminated){_DETAIL}",
        may_be_scheduled=True,
    ),
    Meaning(
        name="a closed merchant",
        headings=f"(契約|加盟店|店舗|稼働|merchant|contract|account)?{_STATUS}",
        adverse="inactive|terminated|suspended|deleted|無効|解約(済み?)?|停止中|廃止|閉店|削除",
        harmless=f"{_SUCCESS}|active|live|契約済み?|稼働|(稼働|契約|利用|営業)中|",
    ),
)
_SERVICE: Final = Meaning(
    name="a service",
    markers="credit|(credit)?card|visa|jcb|クレジット|(クレジット)?カード",
    adverse="|".join(OTHER_SERVICE_WORDS),
    column="service",
)
_UNITS: Final = {
    "amount": "千円|万円|百万円",
    "rate": "件/分|件/時|req/min|req/h|rpm|tpm",
}
_ZONE: Final = Meaning(
    name="a time zone",
    headings="(time)?zone|tz|タイムゾーン",
    adverse=rf"(?!({JAPAN_TIME})$)(utc|[a-z]{{1,3}}t|[a-z]+/.+|(utc|gmt)?[-+][\d:]+)",
    harmless=f"{JAPAN_TIME}|",
    column="time",
    is_unit=True,
)

WORDS: Final = re.compile(
    "|".join(
        (_FAILURE, _UNDOING, _SERVICE.adverse, *_UNITS.values(), "utc|gmt", _SERVICE.markers, "-")
    )
    + "".join(f"|{each.markers}" for each in _OF_PAYMENTS)
)
"""The values that are worth counting under any heading."""


def list_meanings(
    known: Collection[str], found: Collection[str], with_unit: Collection[str], *, is_in_yen: bool
) -> list[Meaning]:
    """List what matters to a reader with the `known` columns, of which a file has the `found`.

    The columns `with_unit` have a stated unit or time zone. `is_in_yen` says that the
    amount's heading names its currency.
    """
    meanings: list[Meaning] = []
    if "amount" in known:
        is_only_result = "rrn" in known and "response_code" not in found
        meanings += [replace(_RESULT, must_be_uniform=is_only_result), *_OF_PAYMENTS]
        # Beside `amount (JPY)`, another currency may be the cardholder's, and is only a doubt.
        meanings.append(
            replace(_CURRENCY, adverse=NOTHING, is_flag=False) if is_in_yen else _CURRENCY
        )
    if "rrn" in known:
        meanings += _OF_DAILY_FILES
    if "contracts" in known:
        meanings += _OF_MERCHANTS
    if "service" in known and "service" not in found:
        meanings.append(_SERVICE)
    for name, units in _UNITS.items():
        if name in known and name not in with_unit:
            meanings.append(
                Meaning(name="a unit", markers=units, adverse=units, column=name, is_unit=True)
            )
    if "time" in known and "time" not in with_unit:
        meanings.append(_ZONE)
    return meanings
