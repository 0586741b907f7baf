"""Checks that every response for an idempotency key is identical, on any node.

Responses to retries and inquiries, including across failovers, are compared with each other and
with the ledger. Only `replayed` may differ. Once a key is before the horizon, its retry may get an
unknown outcome instead, but no refusal, which would deny the charge.
"""

from collections import Counter
from collections.abc import Iterable, Iterator
from operator import attrgetter
from typing import Final

from loadtest.checkers import CheckResult
from loadtest.client.history import SETTLED, Reply, Result, ResultRecord
from loadtest.evidence.ledger import Evidence, Record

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
    heard = evidence.history.heard
    scratch = evidence.history.scratch
    ledger = evidence.restored_ledgers()[0]
    old = (line for line in heard if ledger.horizon.covers(line.key))
    problems: list[str] = []
    for results in scratch.partition(old, ResultRecord, attrgetter("key")):
        problems += _find_refused_retries(results)
    affected = len(problems)
    looked_at = 0
    new = (e.key for e in heard if e.reply and e.result in SETTLED and not e.reply.replayed)
    for replies, new_keys, records in zip(
        scratch.partition((line.reply for line in heard if line.reply), Reply, attrgetter("key")),
        scratch.partition(new, str, str),
        scratch.partition(ledger.records, Record, attrgetter("key")),
        strict=True,
    ):
        looked_at += len(replies)
        for found in _compare_keys(replies, Counter(new_keys), {e.key: e for e in records}):
            problems += found
            affected += bool(found)
    return CheckResult(looked_at, tuple(problems), affected)


def _compare_keys(
    responses: Iterable[Reply], as_new: Counter[str], records: dict[str, Record]
) -> Iterator[list[str]]:
    """Yield the problems of each key. `as_new` counts its responses that were not replays."""
    answers: dict[str, list[Reply]] = {}
    for reply in responses:
        answers.setdefault(reply.key, []).append(reply)
    for key, replies in answers.items():
        first = replies[0]
        found = [
            f"{key}: {field} was {told!r}, then {retold!r}"
            for other in replies[1:]
            for field, told, retold in _differences(first, other, _WORDS)
        ]
        if as_new.get(key, 0) > 1:
            found.append(f"{key}: answered as new {as_new[key]} times")
        if key in records:
            for field, told, held in _differences(first, records[key], _HELD):
                found.append(f"{key}: {field} was received as {told!r}, the ledger holds {held!r}")
        yield found


def _find_refused_retries(results: Iterable[ResultRecord]) -> list[str]:
    """Describe each key that was refused after it had been acknowledged."""
    acknowledged_ms: dict[str, float] = {}
    problems: dict[str, str] = {}
    for line in results:
        if line.result in SETTLED:
            acknowledged_ms.setdefault(line.key, line.heard_ms)
        # ALREADY_EXISTS means that the key's record belongs to another request.
        is_denied = line.result is Result.REFUSED and line.code != "ALREADY_EXISTS"
        if is_denied and acknowledged_ms.get(line.key, line.sent_ms) < line.sent_ms:
            problems[line.key] = f"{line.key}: acknowledged, then refused with {line.code}"
    return list(problems.values())


def _differences(
    reply: Reply, other: Reply | Record, fields: Iterable[str]
) -> Iterator[tuple[str, object, object]]:
    """Yield each field in which a response differs from `other`, with both values."""
    for field in fields:
        if getattr(reply, field) != getattr(other, field):
            yield field, getattr(reply, field), getattr(other, field)
