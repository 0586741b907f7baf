"""Checks that no read missed a transaction acknowledged before the read was first sent.

An inquiry that finds nothing and a refusal for a missing original are both ledger reads. A leader
that is unaware of being fenced would miss what its successor has committed (rule R1).
"""

from collections.abc import Iterator
from operator import itemgetter
from typing import Final

from loadtest.checkers import CheckResult
from loadtest.client.history import SETTLED, History, Result, ResultRecord
from loadtest.client.request import Call, Request
from loadtest.evidence.ledger import Evidence

QUESTION: Final = (
    "Did every read find the transactions acknowledged before it?",
    "端末に通知済みの取引が、後の照会で「存在しない」と回答されなかったか",
)
HOW: Final = (
    "Each inquiry that found nothing, and each refusal for a missing original, is compared with "
    "the transactions acknowledged before that request was first sent.",
    "「該当なし」の照会応答と「原取引なし」の拒否を、その送信より前に端末が受けた応答と照合します"
    "。",
)
_NOT_FOUND: Final = "NOT_FOUND"


def check(evidence: Evidence) -> CheckResult:
    """Check that no read missed a transaction that was acknowledged before it was sent."""
    history = evidence.history
    acknowledged = ((line.key, line.heard_ms) for line in history.heard if line.result in SETTLED)
    problems: list[str] = []
    denied: set[str] = set()
    looked_at = 0
    for times, misses in zip(
        history.scratch.partition(acknowledged, tuple[str, float], itemgetter(0)),
        history.scratch.partition(_misses(history), tuple[str, ResultRecord], itemgetter(0)),
        strict=True,
    ):
        heard_at: dict[str, float] = {}
        for key, heard_ms in times:
            heard_at[key] = min(heard_ms, heard_at.get(key, heard_ms))
        looked_at += len(heard_at) + len(misses)
        for key, line in misses:
            if key in heard_at and heard_at[key] < line.sent_ms:
                denied.add(key)
                problems.append(
                    f"{key} was acknowledged at {heard_at[key]:.0f} ms, but not found by "
                    f"{line.endpoint} for a request sent at {line.sent_ms:.0f} ms"
                )
    return CheckResult(looked_at, tuple(problems), len(denied))


def _misses(history: History) -> Iterator[tuple[str, ResultRecord]]:
    """Yield each key that a response reports as not found, with that response."""
    for group in history.groups():
        asked = {intent.ask: intent.request for intent in group.intents}
        for line in group.heard:
            if line.ask in asked and (key := _key_not_found(line, asked[line.ask])):
                yield key, line


def _key_not_found(line: ResultRecord, request: Request) -> str:
    """Return the idempotency key that a response reports as not found, or "" if there is none."""
    if request.call is Call.INQUIRE:
        return request.target if line.result is Result.READ and line.reply is None else ""
    if line.result is Result.REFUSED and line.code == _NOT_FOUND:
        return request.original_key
    return ""
