"""The headings and values by which `proposals` drafts a rule. No reader of a table uses them.

A heading that `is_descriptive` does not know only leaves a column for the user to decide. The
patterns for headings apply to their folded form.
"""

import re
from typing import Final

from deploy.inputs.tables.header import fold
from deploy.inputs.tables.vocabulary import OTHER_SERVICE_WORDS

_NOUNS: Final = (
    "store|shop|branch|outlet|merchant|company|location|site|register|lane|till|pos|device|model"
    "|cashier|staff|clerk|operator|employee|owner|manager|rep|user|customer|member|cardholder"
    "|brand|scheme|network|issuer|acquirer|card|cardtype|pan|token|last4|bin"
    "|entry(mode|type)|channel|wallet|campaign|sales(person|rep)|table|website|url"
    "|instal+ments?|country|region|area|city|prefecture|address|zip|postal|post|phone|tel"
    "|industry|mcc|department|product|item|sku|jan|qty|quantity|order|receipt|invoice|slip|batch"
    "|seq|sequence|line|row|index|stan|trace|ref|reference|rrn|weekday|dayofweek"
    "|memo|note|remark|comment|description|fee|commission|tax|vat|net|discount"
    "|店舗?|支店|屋号|加盟店|会社|レジ|機種|担当者?|係|従業員|代表者|顧客|会員|ブランド|カード"
    "|支払区分|支払回数|税区分|国|地域|エリア|都道府県|住所|所在地|郵便|電話|業種|部門|商品|数量"
    "|点数|注文|伝票|レシート|バッチ|連番|通番|曜日|備考|メモ|摘要|手数料|税|値引き?|割引"
    "|入力方[式法]|読取方[式法]|チャネル|売場|売り場"
)
_MEASUREMENTS: Final = r"cpu|memory|latency|responsetime|^p\d\d|\(ms\)|使用率|応答時間"
SIDE_EFFECT: Final = re.compile(
    "ship|deliver|fulfil|webhook|avs|cv[cv]|3d[sセ]|pci|funding|payout|印字|配送|入金|設置"
)
"""Part of a heading under which even a failure is not that of the payment."""
_DESCRIPTIVE_ENDING: Final = re.compile(
    rf"(({_NOUNS})s?(id|no\.?|number|name|code|amount|rate|番号|名称?|コード|金?額|率)?"
    r"|(auth|authori[sz]ation|approval)(code|no|number)|承認番号)(\(.*\))?"
)
_DESCRIPTIVE: Final = re.compile(rf"^(id|no\.?|name|番号)$|{_MEASUREMENTS}|{SIDE_EFFECT.pattern}")
_WORD: Final = re.compile("[A-Z]?[a-z]+|[A-Z]+(?![a-z])|[^A-Za-z]")
UNDOING: Final = re.compile(
    "void|cancel|refund|revers|return|chargeback|disput|declin|reject|fail|error|delet|terminated"
    "|termination|clos(ed|ing)|enddate|expir|test|取消|返品|返金|否認|エラー|削除|解約|終了|閉店"
)
"""Part of a heading that may undo a row, even if its noun is descriptive, as in `Void Slip`."""
MERCHANT_DETAIL: Final = re.compile("terminal|tid|pos(?!t)|device|mail|fax|hook|端末|メール")
"""Part of a heading whose values may belong in the merchant registry."""
MONEY: Final = re.compile("amount|amt|total|charged|billed|settled|paid|gross|額")
RESULT_CODE: Final = re.compile("^rc$|resp|result|reply|応答|結果")
DIRECTION: Final = re.compile("debit|credit|dr.?cr|cr.?dr|^d/?c$|sign|messagetype|mti|貸借|赤黒")
"""Part of a heading whose code follows from a row's type."""
CURRENCY: Final = re.compile("currency|ccy|^curr?$|通貨")
ZONE: Final = re.compile("timezone|^tz$|タイムゾーン")

OUTCOME: Final = re.compile(
    "status|^state$|result|outcome|approv|success|captured|ステータス|状態|状況|判定|結果|承認|成否"
)
"""Part of a heading under which only a known word of success says that the row counts."""
SUCCESS: Final = re.compile(
    "approved|success(ful)?|succeeded|ok|yes|y|true|a|0{2,4}|paid|captured|settled|completed?"
    "|active|(取引|決済|売上)?(承認|成功|正常|完了|確定)(済み?)?|有効|(稼働|営業|契約)中"
)
COUNT: Final = re.compile("^count$|件数")
FAILURE: Final = re.compile(
    "declined?|denied|rejected|refused|fail(ed|ure)|error|timeout|test|inactive|terminated"
    "|suspended|[未不]承認|否認|拒否|(取引|決済)?失敗|不成立|エラー|テスト|練習|無効|解約|閉店"
)
UNDONE: Final = re.compile(
    "refund(ed)?|void(ed)?|revers(al|ed)|cancel(l?ed)?|chargeback"
    "|(取消|返品|返金|キャンセル)(済み?|完了)?"
)
OTHER_UNIT: Final = re.compile(
    "usd|eur|gbp|cny|krw|[千万]円|百万円|銭|.*/(min|h|分|時間?)|[rt]pm|utc|gmt"
)
OTHER_SERVICE: Final = re.compile("|".join((*OTHER_SERVICE_WORDS, "unionpay", "銀聯")))


def is_descriptive(heading: str) -> bool:
    """Whether a heading only describes a row, as `Store Name` does and `Store Status` does not."""
    endings = (fold(heading[word.start() :]) for word in _WORD.finditer(heading))
    return any(map(_DESCRIPTIVE_ENDING.fullmatch, endings)) or bool(
        _DESCRIPTIVE.search(fold(heading))
    )
