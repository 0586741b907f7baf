"""What a column that is not read may say about a row, such as that it was declined.

These are guesses for a column that no rule declares, and `unread_columns` weighs them.
Do not add words: another word only moves the error. A mapping says what a column may hold.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Collection, Iterable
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
    is_result: bool = False
    """The column may say that a sale failed; see `ValueTally`."""
    is_direction: bool = False
    """The column may say which way the money moved; see `ValueTally`."""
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
_PAYMENT: Final = (
    "取引|決済|処理|承認|売上|支払い?|オーソリ|trans(action)?|txn?|payment|financial"
    "|auth(ori[sz]ation)?"
)
_LATER_STAGE: Final = "精算|settlement|clearing"
"""A sale that has not reached such a stage may still have succeeded."""
OWN_STATUS: Final = (
    f"({_PAYMENT})?{_STATUS}|(?!3ds).*(transaction|payment)({_STATUS}|state)"
    "|txn?state|承認(区分|可否)"
)
"""The headings of the payment's own result."""
BARE_STATE: Final = "state"
"""This heading may also be part of an address."""
_PAYMENT_STATUS: Final = f"{OWN_STATUS}|({_LATER_STAGE}){_STATUS}"
OTHER_WORK: Final = (
    "callback|postback|notif|sms|push|print|deliver|ship|fulfil|(?<!a)sync(?!h)|export|upload|^erp"
    "|crm|loyalty|(?<!end)point|coupon|verif|authenticat|threed|(?<!^e)check(?!out)|fraud|risk"
    "|token|signature|メール|印字|印刷|領収書|配信|[配発]送|同期|ポイント|クーポン|チェック|本人"
)
"""Parts of headings under which a plain `failed` is not said of the payment."""
SIDE_EFFECT: Final = "hook|receipt|mail|address|avs|cv[cv]|3ds|dcc|offer|レシート|通知|住所|認証"
"""Parts of headings under which even `approved` and `declined` are not said of the payment."""
_YES: Final = "1|true|yes|y|はい|あり|有"
_NO: Final = r"[¥\\]?0+(\.0+)?円?|false|no?|none|null|n/a|-|いいえ|なし|無|通常|正常|"
_SETTLED: Final = "settled|cleared|captured|(売上)?確定"
SUCCESS_WORDS: Final = (
    f"{_SETTLED}|ok|approved|accepted|authori[sz]ed|success(ful)?|succeeded|completed?|done|paid"
    "|funded|posted|processed|normal|valid|成功|正常(終了)?|成立|(取引|決済)?完了"
    "|売上|有効|承認|(承認|処理|精算|入金)?済み?|[○〇]"
)
_SUCCESS: Final = f"0+|{SUCCESS_WORDS}"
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
    # A webhook or a receipt can be `ok` or `done` too, so such words mark no result.
    markers="approved|承認(済み?)?|authori[sz]ed|captured|settled|paid|売上確定|(取引|決済)完了",
    adverse=_FAILURE,
    harmless=f"{_SUCCESS}|{_UNDOING}|",
    column="response_code",
    is_result=True,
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
    must_be_uniform=True,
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
        markers=NOTHING,
        harmless=_SUCCESS,
        is_flag=True,
        is_result=False,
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
        is_direction=True,
    ),
)
_CURRENCY: Final = Meaning(
    name="another currency",
    headings=f"(取引|決済|transaction|{_LATER_STAGE}|{_SETTLED})?(通貨|currency|ccy)(iso)?{_SUFFIX}",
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
_OTHER_ZONE: Final = rf"(?!({JAPAN_TIME})$)(utc|[a-z]{{1,2}}t|[a-z]+/.+|(utc|gmt)?[-+][\d:]+)"
_ZONE: Final = Meaning(
    name="a time zone",
    headings="timezone|tz|タイムゾーン",
    adverse=f"{_OTHER_ZONE}|[a-z]{{3}}t",
    harmless=f"{JAPAN_TIME}|",
    column="time",
    is_unit=True,
)

_ANY_ZONE: Final = replace(_ZONE, headings="zone", adverse=_OTHER_ZONE)
"""Under this heading, a longer word such as `East` is a region."""

SETTLED_AMOUNT: Final = f"({_SETTLED})(amount|金?額)?|({_LATER_STAGE})(amount|金?額)"
"""The headings of what was finally charged."""
CHARGED_AMOUNT: Final = (
    "(?!orig|un|net|.*(refund|able|paidout|元|未|残|可能|対象))"
    ".*(charge|bill|debited|paid|collected|(payment|customer|cardholder)(amount|amt|total)"
    "|請求|課金|引き?落|領収|徴収|支払|(利用|決済)(金|総|合計)?額).*"
)
"""The headings of what a customer paid. `Fee Charged` matches, but does not repeat the amount."""
_WORD: Final = re.compile(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])|[ァ-ー]+|[ぁ-ん]+|[一-龥]+")

WORDS: Final = re.compile(
    "|".join(
        (_FAILURE, _UNDOING, _SERVICE.adverse, *_UNITS.values(), "utc|gmt", _SERVICE.markers, "-")
    )
    + "".join(f"|{each.markers}" for each in _OF_PAYMENTS)
    + f"|{SUCCESS_WORDS}"
)
"""The values that are worth counting under any heading."""


def mentions_failure(value: str) -> bool:
    """Whether a cell has a word for a failure, as in `取引失敗`, and does not deny it."""
    words = _list_words(value)
    for index, word in enumerate(words):
        if re.fullmatch(_NO, word):
            # After the failure, `no` may begin its reason, as in `declined: no funds`.
            is_reason = word.isascii() and index + 1 < len(words)
            return is_reason and _mentions(_FAILURE, words[:index])
    return _mentions(_FAILURE, words)


def mentions_undoing(value: str) -> bool:
    """Whether a cell has a word for a refund or void, as in `Partially Refunded`."""
    return _mentions(_UNDOING, _list_words(value))


def _list_words(value: str) -> list[str]:
    return [word.casefold() for word in _WORD.findall(unicodedata.normalize("NFKC", value))]


def _mentions(pattern: str, words: Iterable[str]) -> bool:
    """Whether a word matches. Japanese has no spaces, so there a part of a word is enough."""
    return any((re.fullmatch if word.isascii() else re.search)(pattern, word) for word in words)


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
        meanings += [_ZONE, _ANY_ZONE]
    return meanings
