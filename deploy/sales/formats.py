"""How transactions are shown: labels in English and Japanese, amounts, times and CSV."""

import csv
from collections.abc import Iterable
from typing import IO, Final

from deploy.bilingual import BilingualText
from deploy.inputs.spreadsheet import as_text
from deploy.japan_time import format_jst
from deploy.sales.transactions import Transaction
from node.ledger.commands import Service, State, Type
from node.ledger.services import WORDINGS

SERVICES: Final = {
    service: BilingualText(each.name, each.name_ja) for service, each in WORDINGS.items()
}
TYPES: Final = {
    Type.AUTHORISE: BilingualText("authorisation", "オーソリ"),
    Type.CAPTURE: BilingualText("capture", "承認後売上"),
    Type.SALE: BilingualText("sale", "売上"),
    Type.VOID: BilingualText("void", "取消"),
    Type.REFUND: BilingualText("refund", "返品"),
    Type.REVERSAL: BilingualText("reversal", "障害取消"),
    Type.TOP_UP: BilingualText("top-up", "チャージ"),
    Type.BALANCE: BilingualText("balance inquiry", "残高照会"),
    Type.EARN: BilingualText("points earned", "付与"),
    Type.REDEEM: BilingualText("redemption", "利用"),
    Type.CANCEL: BilingualText("cancellation", "取消"),
    Type.ADVICE: BilingualText("card write result", "書込結果"),
}
STATES: Final = {
    State.AUTHORISED: BilingualText("authorised", "承認済"),
    State.CAPTURED: BilingualText("paid", "確定"),
    State.VOIDED: BilingualText("voided", "取消済"),
    State.REFUNDED: BilingualText("has refund", "返品あり"),
    State.REVERSED: BilingualText("reversed", "障害取消済"),
    State.EXPIRED: BilingualText("expired", "期限切れ"),
    State.DECLINED: BilingualText("declined", "不承認"),
    State.UNKNOWN: BilingualText("unconfirmed", "処理未了"),
    State.NOT_DONE: BilingualText("not completed", "不成立"),
    State.DONE: BilingualText("completed", "完了"),
}
_COLUMNS: Final = (
    "time_jst terminal service brand type state response_code amount net closed "
    "reference approval_code key original_key"
)
_LAST_MS: Final = 253_402_268_399_000  # the end of the year 9999 in Japan


def format_amount(minor: int, service: int = 0) -> str:
    """Format an amount as yen or points."""
    sign = "−" if minor < 0 else ""
    return f"{sign}{abs(minor):,} pt" if service == Service.POINT else f"{sign}¥{abs(minor):,}"


def format_time(at_ms: int, pattern: str = "%Y-%m-%d %H:%M:%S") -> str:
    """Format a timestamp in Japan time."""
    return format_jst(min(at_ms, _LAST_MS), pattern)


def write_csv(file: IO[str], transactions: Iterable[Transaction]) -> None:
    """Write a header and one row per transaction. The byte order mark is for Excel."""
    file.write("\ufeff")
    writer = csv.writer(file)
    writer.writerow(_COLUMNS.split())
    for each in transactions:
        record, receipt = each.record, each.record.receipt
        writer.writerow(
            (
                format_time(receipt.settled_at_ms),
                as_text(each.terminal),
                Service(record.service).name,
                as_text(record.brand),
                Type(record.type).name,
                State(record.state).name,
                as_text(receipt.response_code),
                record.amount_minor,
                each.net_minor,
                "yes" if each.closed else "no",
                *map(
                    as_text, (receipt.rrn, receipt.approval_code, receipt.key, record.original_key)
                ),
            )
        )
