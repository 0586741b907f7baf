"""Checks that no read missed a transaction acknowledged before the read was first sent.

An inquiry that finds nothing and a refusal for a missing original are both ledger reads. A leader
that is unaware of being fenced would miss what its successor has committed (rule R1).
"""

from __future__ import annotations

from typing import Final

from loadtest.checkers import CheckResult
from loadtest.client.history import SETTLED, Result, ResultRecord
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
    heard_at: dict[str, float] = {}
    for line in evidence.history.heard:
        if line.result in SETTLED:
            heard_at[line.key] = min(line.heard_ms, heard_at.get(line.key, line.heard_ms))
    asked = {intent.ask: intent.request for intent in evidence.history.intents}
    problems: list[str] = []
    denied: set[str] = set()
    looked_at = len(heard_at)
    for line in evidence.history.heard:
        request = asked.get(line.ask)
        key = _key_not_found(line, request) if request is not None else ""
        looked_at += bool(key)
        if key in heard_at and heard_at[key] < line.sent_ms:
            denied.add(key)
            problems.append(
                f"{key} was acknowledged at {heard_at[key]:.0f} ms, but not found by "
                f"{line.endpoint} for a request sent at {line.sent_ms:.0f} ms"
            )
    return CheckResult(looked_at, tuple(problems), len(denied))


def _key_not_found(line: ResultRecord, request: Request) -> str:
    """Return the idempotency key that a response reports as not found, or "" if there is none."""
    if request.call is Call.INQUIRE:
        return request.target if line.result is Result.READ and line.reply is None else ""
    if line.result is Result.REFUSED and line.code == _NOT_FOUND:
        return request.original_key
    return ""
