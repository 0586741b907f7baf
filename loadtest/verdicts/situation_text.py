"""What each situation is called, and what usually causes and mends its failure."""

from typing import Final, NamedTuple

from deploy.bilingual import BilingualText
from loadtest.evidence.situations import (
    ABOUT_CAPTURES,
    ABOUT_REFUNDS,
    AT_ONCE,
    LATE_RETRY_S,
    OVERLAPPING_RETRIES,
    Situation,
)


class Lesson(NamedTuple):
    """A situation's name in a table, and the advice for a row that has failed."""

    title: BilingualText
    remedy: BilingualText


def _lesson(title: str, title_ja: str, remedy: str, remedy_ja: str) -> Lesson:
    return Lesson(BilingualText(title, title_ja), BilingualText(remedy, remedy_ja))


def _about_follow_ups(
    situations: tuple[Situation, ...], noun: str, original: str, noun_ja: str
) -> dict[Situation, Lesson]:
    lost_reply, overlap, in_turn, at_once = situations
    return {
        lost_reply: _lesson(
            f"a {noun}'s reply is lost",
            f"{noun_ja}の応答が消失",
            f"A {noun} usually has no idempotency key. Store its own id with its booking, and "
            "answer a retry with the first result.",
            f"{noun_ja}にも冪等キーが必要です。"
            "ID を計上と同時に保存し、再送には最初の結果を返してください。",
        ),
        overlap: _lesson(
            f"a {noun} overlaps its own retry",
            f"{noun_ja}が自身の再送と重なる",
            f"A {noun}'s key is usually stored only after its booking. Claim the key first, with a "
            "unique constraint.",
            "キーの保存が計上の後になっています。一意制約で先にキーを確保してください。",
        ),
        in_turn: _lesson(
            f"two {noun}s in turn exceed their {original}",
            f"{noun_ja} 2 件を順に送り、元の金額を超過",
            f"Each {noun} is usually compared with the {original} alone. Compare it with what the "
            "earlier ones have left.",
            f"{noun_ja}を 1 件ずつではなく、累計で元の金額と比較してください。",
        ),
        at_once: _lesson(
            f"two {noun}s at once exceed their {original}",
            f"{noun_ja} 2 件を同時に送り、元の金額を超過",
            f"Both {noun}s usually read the remaining amount before either is booked. Lock the "
            f"{original}, or check and book in one statement.",
            "残額の確認と計上の間に競合があります。元の取引をロックしてください。",
        ),
    }


DECLINED_RETRY_REMEDY: Final = BilingualText(
    "The retry was declined, although its first request was booked. Answer a known id with the "
    'first result. If your API answers "already paid", return APPROVED for that.',
    "最初の要求を計上したのに、再送を拒否しています。既知の ID には最初の結果を返してください。"
    "API が「支払済み」と応答する場合は APPROVED を返します。",
)

LESSONS: Final = {
    Situation.ORDINARY: _lesson(
        "an ordinary payment",
        "通常の決済",
        "These were sent only once, so no retry is the cause. Fix this first, because it also "
        "strikes the other rows.",
        "1 回だけ送信した決済なので、再送は原因ではありません。ほかの行にも影響するため、"
        "先に直してください。",
    ),
    Situation.SAME_AMOUNT: _lesson(
        "two sales have the same amount",
        "同じ金額の売上が 2 件",
        "Duplicates are usually recognised by their amount and terminal. Use the id alone.",
        "重複は金額や端末ではなく、ID だけで判定してください。",
    ),
    Situation.LOST_REPLY: _lesson(
        "a reply is lost, and retried",
        "応答が消失し、再送",
        "There are usually no idempotency keys, or they are in one server's memory. Store the id "
        "with the booking, and answer a retry with the first result.",
        "冪等キーがないか、1 台のメモリにしかありません。ID を計上と同時に保存し、"
        "再送には最初の結果を返してください。",
    ),
    Situation.OVERLAPPING_RETRY: _lesson(
        "a retry overlaps its first request",
        "再送が最初の要求と重なる",
        "The key is usually stored only after the charge. "
        "Claim the key first, with a unique constraint, and let the retry wait or try again.",
        "キーの保存が計上の後になっています。一意制約で先にキーを確保し、"
        "再送は待たせるか再試行させてください。",
    ),
    Situation.LATE_RETRY: _lesson(
        "a retry comes late",
        "再送が遅れて届く",
        "Keys usually expire too soon. Keep them for longer than any terminal retries.",
        "キーの有効期間が短すぎます。端末が再送しうる期間より長く保持してください。",
    ),
    Situation.REPEATED_REVERSAL: _lesson(
        "a reversal's reply is lost too",
        "取消の応答も消失",
        "A repeated reversal usually credits the customer again. Credit only what is charged.",
        "再送された取消で二重に返金しています。計上が残っている場合だけ戻してください。",
    ),
    Situation.OVERTAKING_REVERSAL: _lesson(
        "a reversal overtakes its sale",
        "取消が売上を追い越す",
        "A reversal without a sale is usually forgotten. Store it, and decline the sale when it "
        "arrives.",
        "元の売上がない取消を保存し、後から届いた売上を拒否してください。",
    ),
    Situation.OVERLAPPING_REVERSAL: _lesson(
        "a reversal overlaps its sale",
        "取消が売上と重なる",
        "The reversal usually misses a sale that is still being booked. Let both lock the id.",
        "計上中の売上を取消が見落としています。両方で同じ ID をロックしてください。",
    ),
    Situation.GIVING_UP: _lesson(
        "a reply is lost, and the terminal gives up",
        "応答が消失し、端末が断念",
        "Terminals that give up charge a customer whenever a reply is lost. Let them retry with "
        "the same id, or reverse.",
        "断念する端末では、応答が消失するたびに顧客が課金されます。同じ ID で再送するか、"
        "取消を送ってください。",
    ),
    Situation.SALES_IN_TURN: _lesson(
        "two sales in turn exceed a balance",
        "売上 2 件を順に送り、残高を超過",
        "The balance is usually not checked, or is read from a copy that lags. Check it where it "
        "is debited.",
        "残高を確認していないか、遅延のある複製から読んでいます。引き落とす場所で確認してください。",
    ),
    Situation.SALES_AT_ONCE: _lesson(
        "two sales at once exceed a balance",
        "売上 2 件を同時に送り、残高を超過",
        "Both sales usually read the balance before either is booked. Lock the account, or check "
        "and debit in one statement.",
        "残高の確認と引き落としの間に競合があります。口座をロックしてください。",
    ),
    **_about_follow_ups(ABOUT_REFUNDS, "refund", "sale", "返品"),
    **_about_follow_ups(ABOUT_CAPTURES, "capture", "authorisation", "売上確定"),
}


def describe_unexercised(situation: Situation, unconfirmed: int = 0) -> str:
    """Say that a situation did not happen, or not to its end, and what can have prevented it."""
    if unconfirmed:
        return (
            f'"{LESSONS[situation].title.en}" was not exercised to its end: in {unconfirmed:,} '
            "cases no retry got an answer, so a real terminal would still be retrying. If your "
            'system answers a known id with an error that means "already paid", such as HTTP 409, '
            "return Outcome.APPROVED for that error"
        )
    causes = []
    if situation in (*AT_ONCE, *OVERLAPPING_RETRIES, Situation.OVERLAPPING_REVERSAL):
        causes.append(
            "the calls never overlapped, as when your client sends them through one thread"
        )
    if situation is Situation.LATE_RETRY:
        causes.append(f"the load did not last {LATE_RETRY_S:g} s more")
    causes.append("too few of its payments were approved")
    return f'"{LESSONS[situation].title.en}" was not exercised: {", or ".join(causes)}'


def describe_count(ran: int, wrong: int, late_s: float | None, unconfirmed: int) -> BilingualText:
    """Say how often a situation ran, and how often it went wrong."""
    en, ja = "not exercised", "未実施"
    if ran:
        en, ja = f"{wrong:,} of {ran:,} went wrong", f"{ran:,} 回中 {wrong:,} 回が誤り"
    if late_s:
        en += f", up to {int(late_s)} s late"
        ja += f"（最大 {int(late_s)} 秒後）"
    if unconfirmed:
        en += f"; in {unconfirmed:,}{' more' if ran else ''}, no retry got an answer"
        ja += f"（{'ほかに' if ran else ''}{unconfirmed:,} 回は再送に応答なし）"
    return BilingualText(en, ja)
