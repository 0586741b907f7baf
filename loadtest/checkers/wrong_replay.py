"""Checks that every response for an idempotency key is identical, on any node.

Responses to retries and inquiries, including across failovers, are compared with each other and
with the ledger. Only `replayed` may differ. Once a key is before the horizon, its retry may get an
unknown outcome instead, but no refusal, which would deny the charge.
"""

from __future__ import annotations

from typing import Final

from loadtest.checkers import CheckResult
from loadtest.client.history import SETTLED, History, Reply, Result
from loadtest.evidence.ledger import Evidence, Horizon, Record

QUESTION: Final = (
    "Did every retry get the same response as the original request?",
    "同じ取引キーには、常に最初と同一の応答が返されたか",
)
HOW: Final = (
    "All responses for one idempotency key, from any node and across failovers, are "
    "compared with each other and with the ledgers, field by field.",
    "同じ取引キーに対する全応答を、リーダー交代の前後やノードを問わず、互いに、また元帳とも、項目"
    "ごとに照合します。",
)
_WORDS: Final = (
    "outcome",
    "response_code",
    "rrn",
    "approval_code",
    "state",
    "balance_minor",
    "settled_at_ms",
    "index",
    "reason",
)
_HELD: Final = ("outcome", "response_code", "rrn", "approval_code", "index", "settled_at_ms")


def check(evidence: Evidence) -> CheckResult:
    """Check that all responses for an idempotency key match each other and the ledger."""
    answers: dict[str, list[Reply]] = {}
    as_new: dict[str, int] = {}
    for line in evidence.history.heard:
        if line.reply is None:
            continue
        answers.setdefault(line.reply.key, []).append(line.reply)
        if line.result in SETTLED and not line.reply.replayed:
            as_new[line.key] = as_new.get(line.key, 0) + 1
    ledger = evidence.restored_ledgers()[0]
    records = {record.key: record for record in ledger.records}
    problems = _find_refused_retries(evidence.history, ledger.horizon)
    affected = len(problems)
    for key, replies in answers.items():
        first = replies[0]
        found = [words for other in replies[1:] for words in _compare_responses(key, first, other)]
        if as_new.get(key, 0) > 1:
            found.append(f"{key}: answered as new {as_new[key]} times")
        if key in records:
            found += _compare_with_record(key, first, records[key])
        problems += found
        affected += bool(found)
    looked_at = sum(len(replies) for replies in answers.values())
    return CheckResult(looked_at, tuple(problems), affected)


def _find_refused_retries(history: History, horizon: Horizon) -> list[str]:
    """Describe each key before the horizon that was refused after it had been acknowledged."""
    acknowledged_ms: dict[str, float] = {}
    problems: dict[str, str] = {}
    for line in history.heard:
        if line.result in SETTLED and horizon.covers(line.key):
            acknowledged_ms.setdefault(line.key, line.heard_ms)
        # ALREADY_EXISTS means that the key's record belongs to another request.
        is_denied = line.result is Result.REFUSED and line.code != "ALREADY_EXISTS"
        if is_denied and acknowledged_ms.get(line.key, line.sent_ms) < line.sent_ms:
            problems[line.key] = f"{line.key}: acknowledged, then refused with {line.code}"
    return list(problems.values())


def _compare_responses(key: str, first: Reply, other: Reply) -> list[str]:
    """Describe the fields in which two responses for one key differ."""
    return [
        f"{key}: {word} was {getattr(first, word)!r}, then {getattr(other, word)!r}"
        for word in _WORDS
        if getattr(first, word) != getattr(other, word)
    ]


def _compare_with_record(key: str, reply: Reply, record: Record) -> list[str]:
    """Describe the fields in which a response differs from the ledger's record."""
    return [
        f"{key}: {word} was received as {getattr(reply, word)!r}, "
        f"the ledger holds {getattr(record, word)!r}"
        for word in _HELD
        if getattr(reply, word) != getattr(record, word)
    ]
