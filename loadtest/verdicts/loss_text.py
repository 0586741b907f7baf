"""Says when a user's own system got payments wrong, for how much, and by which server."""

from collections.abc import Iterable
from typing import Final

from coordinator.runtime.installation import doc_path
from deploy.bilingual import BilingualText
from loadtest.evidence.charges import Problem
from loadtest.evidence.losses import Loss
from loadtest.verdicts.harms import HarmCount
from loadtest.verdicts.words import phrase

USUAL_CAUSES: Final = doc_path("own-system-drills.md") + "#usual-causes"


def describe_loss(loss: Loss) -> BilingualText:
    """Give a group's size and sum, its window and server, and whether it followed a repeat."""
    facts = _describe_group(loss)
    if not loss.after_repeat:
        return facts
    later = phrase("after_repeat", loss.after_repeat, loss.payments)
    return BilingualText("{} {}", "{}{}").fill(facts, later)


def _describe_group(loss: Loss) -> BilingualText:
    problem = loss.usual_problem if loss.is_whole else Problem.WRONG_AMOUNT
    problems = sorted((loss.problems or {problem: loss.payments}).items())
    clauses = [HarmCount(each, loss.is_refund, count).clause for each, count in problems]
    en = ", and ".join(clause.en for clause in clauses)
    en += f" ({loss.total:,} {'short' if loss.is_short else 'too much'} in total). "
    en += "It" if loss.payments == 1 else "They"
    ja = "、".join(clause.ja for clause in clauses)
    ja += f"で、計 {loss.total:,} の{'不足' if loss.is_short else '過大'}です"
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
        server = f' by "{loss.note}"{share}'
        server_ja = f"、「{loss.note}」が {loss.with_note:,} 件"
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


def point_to_causes(losses: Iterable[Loss]) -> BilingualText | None:
    """Name the manual's table of usual causes, if any of these belongs to a command.

    The same facts fit several flaws, and Kessai sees none of the system's insides.
    """
    return phrase("usual_causes", USUAL_CAUSES) if any(loss.command for loss in losses) else None
