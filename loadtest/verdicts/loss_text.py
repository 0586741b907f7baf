"""Says when a user's own system got payments wrong, for how much, and what usually causes that."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from deploy.bilingual import BilingualText
from deploy.inputs.tables.summary import count_of
from loadtest.evidence.losses import Loss

_TOLD: Final = 2
"""A conclusion has room for so many groups of wrong payments."""

_IN_FLIGHT_S: Final = 0.2

_HARMS: Final = {  # by `is_short` and `is_refund`
    (True, False): ("lost payment", "lost or undercharged payment", "決済 {} 件が計 {:,} 不足"),
    (True, True): ("lost refund", "lost or underpaid refund", "返品 {} 件が計 {:,} 不足"),
    (False, False): ("duplicate charge", "overcharged payment", "決済 {} 件が計 {:,} 過大"),
    (False, True): ("duplicate refund", "overpaid refund", "返品 {} 件が計 {:,} 過大"),
}

_LAGGED: Final = BilingualText(
    "They were approved before the fault. That usually means asynchronous replication: the server "
    "that took over had not received them yet.",
    "障害の前に承認された決済です。多くは非同期レプリケーションが原因で、"
    "引き継いだサーバーに未着だったことを示します。",
)
_DISCARDED: Final = BilingualText(
    "They were approved while the fault was active. That usually means that a primary went on "
    "approving without its replicas, and that its writes were discarded when one took over.",
    "障害中に承認された決済です。多くは、プライマリがレプリカの応答を待たずに承認を続け、"
    "引き継ぎの後にその書き込みが破棄されたことを示します。",
)
_LEFT_BEHIND: Final = BilingualText(
    "They were approved around the operation. That usually means that the source still took "
    "payments after its last copy to the target. Stop its writes, wait for the copy, then switch.",
    "作業の前後に承認された決済です。多くは、最後のコピーの後も移行元が決済を受け付けたことを示します。"
    "書き込みを止め、コピーの完了を待ってから切り替えてください。",
)
_REPEATED: Final = BilingualText(
    "That usually means that a retry reached a server which did not know the payment's id, or that "
    "a late request was booked after its terminal had given up. See each payment's attempts.",
    "多くは、決済 ID を知らないサーバーに再送が届いたか、端末が断念した後に遅れた要求が"
    "計上されたことを示します。各決済の試行回数を確認してください。",
)


def describe_losses(losses: Sequence[Loss]) -> Iterator[BilingualText]:
    """Yield a sentence for each of the largest groups, and one that counts the rest."""
    largest = sorted(losses, key=lambda loss: -loss.payments)[:_TOLD]
    yield from (describe_loss(loss) for loss in losses if loss in largest)
    if rest := sum(loss.payments for loss in losses if loss not in largest):
        yield BilingualText(
            f"There {'is' if rest == 1 else 'are'} {rest:,} more.", f"ほかに {rest:,} 件あります。"
        )


def describe_loss(loss: Loss) -> BilingualText:
    """Give a group's size, sum, window and server in one sentence."""
    whole, partial, ja = _HARMS[loss.is_short, loss.is_refund]
    en = count_of(loss.payments, whole if loss.is_whole else partial)
    en += f", {loss.total:,} {'short' if loss.is_short else 'too much'} in total,"
    ja = ja.format(f"{loss.payments:,}", loss.total) + "です"
    if loss.from_s is None or loss.to_s is None:
        return BilingualText(
            f"{en} had no answer, or an id that was never sent.",
            f"{ja}（未応答または未送信の ID）。",
        )
    when = _describe_window(loss, loss.from_s, loss.to_s)
    verb = "approved" if loss.is_approved else "answered"
    server = server_ja = ""
    if loss.note:
        share = "" if loss.with_note == loss.payments else f" ({loss.with_note:,} of them)"
        server, server_ja = (
            f' by "{loss.note}"{share}',
            f"、「{loss.note}」が {loss.with_note:,} 件",
        )
    return BilingualText(
        f"{en} {'was' if loss.payments == 1 else 'were'} {verb}{server} {when.en}.",
        f"{ja}（応答は{when.ja}{server_ja}）。",
    )


def _describe_window(loss: Loss, from_s: float, to_s: float) -> BilingualText:
    start = f"{loss.command} began" if loss.command else "the load began"
    first, last = f"{abs(from_s):.1f}", f"{abs(to_s):.1f}"
    sides = ["before" if round(at_s, 1) < 0 else "after" for at_s in (from_s, to_s)]
    if sides[0] != sides[1]:
        en = f"from {first} s before to {last} s after {start}"
    else:
        en = f"{first if first == last else f'{first} to {last}'} s {sides[0]} {start}"
    ja = f"{loss.command or '負荷'}の開始から {from_s:.1f}〜{to_s:.1f} 秒"
    if loss.command_s is not None:
        en += f" (it lasted {loss.command_s:.1f} s)"
        ja += f"、所要 {loss.command_s:.1f} 秒"
    return BilingualText(en, ja)


def suggest_cause(loss: Loss) -> BilingualText | None:
    """Return what usually causes such a group; None if its window suggests nothing."""
    if not loss.command or loss.from_s is None or loss.to_s is None:
        return None
    if not loss.is_short:
        return _REPEATED
    if loss.is_operation:
        return _LEFT_BEHIND if loss.to_s > -_IN_FLIGHT_S else None
    if loss.to_s <= _IN_FLIGHT_S:
        return _LAGGED
    return _DISCARDED if loss.command_s is None or loss.from_s < loss.command_s else None
