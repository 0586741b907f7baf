"""Checks that every acknowledged transaction is on every in-sync replica.

Each approval, decline and close must be stored under its key, with the acknowledged index and
outcome and the requested content. An authorisation must not expire early. Transactions discarded by
a forced failover count as lost.

A record from before the horizon may be in the archive instead. If the evidence lacks the archive,
the checker cannot tell whether such a record was lost.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, product
from operator import attrgetter
from typing import Final

from loadtest.checkers import CheckResult, Harm
from loadtest.client.history import SETTLED, History, Reply, Result, ResultRecord
from loadtest.client.request import Call, Request, Type
from loadtest.evidence.ledger import (
    APPROVED,
    CLOSE_TYPE,
    DECLINED,
    EXPIRED,
    MISMATCH,
    Evidence,
    InsufficientEvidence,
    Record,
    group_equal,
)

COUNTS: Final = Harm.LOST
QUESTION: Final = (
    "Is every acknowledged transaction on every in-sync replica?",
    "端末が受け取った応答は、同期中のすべての元帳にあるか",
)
HOW: Final = (
    "Each acknowledged transaction is looked up by idempotency key in each replica's ledger. Its "
    "log index and outcome must match the response, and its content the request.",
    "受け取った応答ごとに、全レプリカの元帳を取引キーで引き、通知された位置・結果・依頼内容と一致"
    "することを確かめます。",
)
_LIFE_MS: Final = 7 * 24 * 3600 * 1000
"""How long an authorisation is valid."""

_OUTCOMES: Final = {
    Result.OK: APPROVED,
    Result.DECLINED: DECLINED,
    Result.MISMATCH: MISMATCH,
}
_Acknowledged = tuple[ResultRecord, Request | None]


def check(evidence: Evidence) -> CheckResult:
    """Check that every acknowledged transaction is in every in-sync replica's ledger."""
    looked_at, problems, unverified = _examine(evidence)
    notes: tuple[str, ...] = ()
    if unverified:
        notes = (
            f"{len(unverified)} acknowledged transactions from before the horizon, such as "
            f"{min(unverified)}, are not in the ledger, and the archive was not examined",
        )
        if not problems:
            raise InsufficientEvidence(*notes)
    return CheckResult(looked_at, tuple(problems), len(set(problems.values())), notes)


def list_lost(evidence: Evidence) -> list[tuple[ResultRecord, Request]]:
    """Return the first response and the request of each transaction that `check` counts."""
    _, problems, _ = _examine(evidence)
    keys = set(problems.values())
    lost = [(e, request) for e, request in _acknowledged(evidence.history) if e.key in keys]
    first: dict[str, tuple[ResultRecord, Request]] = {}
    for line, request in sorted(lost, key=lambda pair: pair[0].heard_ms):
        if request is not None:
            first.setdefault(line.key, (line, request))
    return list(first.values())


def _examine(evidence: Evidence) -> tuple[int, dict[str, str], set[str]]:
    """Return the number of results, each problem with its key, and the keys left unverified."""
    history = evidence.history
    told = history.scratch.partition(_acknowledged(history), _Acknowledged, lambda e: e[0].key)
    problems: dict[str, str] = {}
    for line, request in chain.from_iterable(told):
        if line.reply is None or request is None:
            problems[f"{line.key}: the history lacks the request or the response body"] = line.key
        elif line.reply.key != line.key:
            problems[f"{line.key}: received the response for {line.reply.key}"] = line.key
    ended_ms = max((line.heard_ms for line in history.heard), default=0.0)
    unverified: set[str] = set()
    for group in group_equal(evidence.restored_ledgers()):
        ledger = group[0]
        records = history.scratch.partition(ledger.records, Record, attrgetter("key"))
        for line, request, record in _with_records(told, records):
            if line.reply is None or request is None:
                continue
            if not record and ledger.horizon.may_have_removed(line.key, line.reply.settled_at_ms):
                unverified.add(line.key)
                continue
            found = list(_mismatches(record, line, line.reply, request))
            held_ms = ended_ms - line.sent_ms
            if record is not None and record.state == EXPIRED and held_ms < _LIFE_MS:
                found.append(f"expired within {held_ms / 1000:.0f} s")
            for replica, words in product(group, found):
                problems[f"{line.key} on {replica.name}: {words}"] = line.key
    return sum(map(len, told)), problems, unverified


def _acknowledged(history: History) -> Iterator[_Acknowledged]:
    """Yield each result that a ledger must hold, with its request if the history has it."""
    for group in history.groups():
        asked = {intent.ask: intent.request for intent in group.intents}
        yield from ((line, asked.get(line.ask)) for line in group.heard if line.result in SETTLED)


def _with_records(
    told: Iterable[Sequence[_Acknowledged]], records: Iterable[Sequence[Record]]
) -> Iterator[tuple[ResultRecord, Request | None, Record | None]]:
    """Add its record to each acknowledged result. Both are partitioned by key."""
    for results, stored in zip(told, records, strict=True):
        by_key = {record.key: record for record in stored}
        yield from ((line, request, by_key.get(line.key)) for line, request in results)


def _mismatches(
    record: Record | None, line: ResultRecord, reply: Reply, request: Request
) -> Iterator[str]:
    """Describe how a ledger record differs from the request and its acknowledged response."""
    if record is None:
        yield f"{line.result} at {reply.index} is missing"
        return
    if record.outcome != _OUTCOMES[line.result]:
        yield f"acknowledged {line.result}, the ledger holds outcome {record.outcome}"
    if record.index != reply.index:
        yield f"acknowledged index {reply.index}, the ledger holds {record.index}"
    if record.rrn != reply.rrn:
        yield f"acknowledged reference {reply.rrn}, the ledger holds {record.rrn}"
    if record.type == 0:
        return  # a tombstone: its reversal came first, so nothing of the request was kept
    asked_type = CLOSE_TYPE if request.call is Call.CLOSE else request.type
    pairs: list[tuple[str, object, object]] = [
        ("terminal", request.terminal, record.terminal),
        ("service", request.service, record.service),
        ("type", asked_type, record.type),
        ("original_key", request.original_key, record.original_key),
    ]
    # A reversal of what charges nothing has nothing to take back.
    moved = record.amount_minor or record.type != Type.REVERSAL
    if record.outcome == APPROVED and request.amount_minor and moved:
        pairs.append(("amount_minor", request.amount_minor, record.amount_minor))
    for name, asked, held in pairs:
        if asked != held:
            yield f"{name} was sent as {asked!r}, the ledger holds {held!r}"
