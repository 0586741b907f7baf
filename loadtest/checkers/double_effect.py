"""Checks for duplicate charges, and for transactions that no terminal sent.

Each idempotency key has one record, matching the first log entry with that key. Reference numbers
are unique, including those of responses whose records were lost. An original has at most one void,
capture or reversal. Every key is in a terminal's history. A request that was only ever refused must
not be charged: its customer has paid by another method.

A payment that an acquirer decides is pending in an outbox, or has the record of its first result.

Where the log was pruned, only the records are checked, with a note. A command that names a key
before the horizon may have no record: it was refused, or its record was deleted.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Final

from loadtest.checkers import CheckResult
from loadtest.client.history import History, Result
from loadtest.client.request import Type
from loadtest.evidence.ledger import (
    APPROVED,
    ARCHIVE_TYPE,
    CHARGES,
    OUTBOX_TYPES,
    RESOLVE_TYPE,
    Command,
    Evidence,
    Ledger,
    Record,
)

QUESTION: Final = (
    "Was every transaction applied at most once, and only if a terminal sent it?",
    "どの取引キーも、端末の依頼に対して高々 1 回だけ計上されたか",
)
HOW: Final = (
    "Each idempotency key has one record, created by its first log entry. Reference numbers are "
    "unique, no payment is undone twice, every record matches a request in a terminal's history, "
    "and no refused request is charged.",
    "取引キーごとに記録は 1 件で、最初のログから作られたこと、照会番号の重複や二重取消、端末の記録"
    "にない計上、エラー応答した取引の計上がないことを確かめます。",
)
_ONCE: Final = frozenset({Type.CAPTURE, Type.VOID, Type.REVERSAL, Type.CANCEL})
_TOMBSTONE: Final = 0
_REVERSED: Final = 5


def check(evidence: Evidence) -> CheckResult:
    """Check that no payment took effect twice, or without a terminal's request."""
    intended = {intent.key for intent in evidence.history.intents if intent.key}
    terminals = {intent.request.terminal for intent in evidence.history.intents}
    refused = _keys_only_refused(evidence.history)
    problems: list[str] = []
    distinct: set[str] = set()
    looked_at = 0
    ledgers = evidence.restored_ledgers()
    for ledger in ledgers:
        looked_at += len(ledger.records)
        found = [*_find_duplicates(ledger), *_compare_with_log(ledger)]
        for record in ledger.records:
            if record.terminal in terminals and record.key not in intended:
                found.append(f"{record.key} is settled, but no terminal sent it")
            if record.key in refused and record.outcome == APPROVED and record.state in CHARGES:
                found.append(f"{record.key} was refused at the terminal, but is charged")
        problems += [f"{ledger.name}: {words}" for words in found]
        distinct.update(found)
    if not evidence.before_format_3:
        reissued = reissued_references(evidence.history, ledgers)
        problems += reissued
        distinct.update(reissued)
    return CheckResult(looked_at, tuple(problems), len(distinct), _pruned_entries_note(evidence))


def reissued_references(history: History, ledgers: Iterable[Ledger]) -> list[str]:
    """Describe each payment reference number that was issued to several transactions.

    Only numbers that appear in a response count. Transactions are told apart by key.
    The other key may be in a response or in a ledger. A request that its reversal overtook is
    exempt: it is declined under the number of that reversal.
    """
    keys: dict[str, set[str]] = {}
    for line in history.heard:
        if (reply := line.reply) and reply.rrn and reply.state != _REVERSED:
            keys.setdefault(reply.rrn, set()).add(reply.key)
    for ledger in ledgers:
        for record in ledger.records:
            if record.type != _TOMBSTONE and record.rrn in keys:
                keys[record.rrn].add(record.key)
    return [
        f"reference {rrn} was issued to {' and '.join(sorted(owners))}"
        for rrn, owners in keys.items()
        if len(owners) > 1
    ]


def _keys_only_refused(history: History) -> set[str]:
    """Return the idempotency keys for which the cluster refused every request."""
    final = history.final()
    refused, others = set(), set()
    for intent in history.intents:
        last = final.get(intent.ask)
        if last is None or last.result is Result.UNKNOWN:
            others.add(intent.key)
            if intent.request.type == Type.REVERSAL:
                others.add(intent.request.original_key)
        # ALREADY_EXISTS means that the key's record belongs to another request.
        elif last.result is Result.REFUSED and last.code != "ALREADY_EXISTS":
            refused.add(intent.key)
        else:
            others.add(intent.key)
    return refused - others


def _pruned_entries_note(evidence: Evidence) -> tuple[str, ...]:
    """Return a note that counts the records whose log entries every replica has pruned."""
    ledgers = evidence.in_sync_ledgers()
    gone = min(ledger.meta.prune_index for ledger in ledgers)
    records = sum(0 < record.index <= gone for record in ledgers[0].records)
    if not records:
        return ()
    return (f"entries 1 to {gone} are in no log: {records} records checked without them",)


def _find_duplicates(ledger: Ledger) -> Iterator[str]:
    """Describe the keys, reference numbers and follow-ups that occur twice in a ledger."""
    records = [record for record in ledger.records if record.type != _TOMBSTONE]
    keys = Counter(record.key for record in ledger.records)
    yield from (f"{key} has {count} records" for key, count in keys.items() if count > 1)
    references = Counter(record.rrn for record in records)
    yield from (f"reference {rrn} occurs {n} times" for rrn, n in references.items() if n > 1)
    done = Counter(
        (record.type, record.original_key)
        for record in records
        if record.outcome == APPROVED and record.type in _ONCE and record.amount_minor
    )
    for (type_, original), count in done.items():
        if count > 1:
            yield f"{Type(type_).name} of {original} took effect {count} times"


def _compare_with_log(ledger: Ledger) -> Iterator[str]:
    """Yield a message for each ledger record that is missing or disagrees with the log.

    Each record must come from the first log entry that holds its key, or, if an acquirer was asked,
    from the first that holds its result.
    """
    first: dict[str, tuple[int, Command]] = {}
    reversals: set[tuple[str, int]] = set()
    for entry in ledger.entries:
        for command in entry.commands:
            index, known = first.setdefault(command.key, (entry.index, command))
            if known.fingerprint != command.fingerprint:
                yield f"{command.key} is logged with two contents, at {index} and {entry.index}"
            if command.type == Type.REVERSAL:
                reversals.add((command.original_key, entry.index))
    by_key: dict[str, Record] = {record.key: record for record in ledger.records}
    pending = {each.key: each for each in ledger.outbox if not each.original_rrn}
    resolved = {key for key, record in by_key.items() if _is_resolved(record, first, reversals)}
    is_pruned = ledger.meta.prune_index > 0
    for key, (index, command) in first.items():
        record = by_key.get(key)
        if command.type in OUTBOX_TYPES:
            if record is not None:
                yield f"{key} is an acquirer's result, but has a record of its own"
        elif record is None:
            is_pending = key in pending and pending[key].fingerprint == command.fingerprint
            if not (is_pending or _may_lack_record(ledger, command)):
                yield f"{key} is logged at {index} and has no record"
        elif record.type == _TOMBSTONE or record.index <= ledger.meta.prune_index:
            continue
        elif command.acquirer and record.outcome == APPROVED and key not in resolved:
            yield f"{key} is approved at {record.index}, which is not its acquirer's first result"
        # If the entry that made a payment pending was pruned, this one is a retry.
        elif record.index != index and not (
            key in resolved and (is_pruned or index < record.index)
        ):
            yield f"{key} is recorded at {record.index}, but first logged at {index}"
        elif (record.fingerprint, record.type) != (command.fingerprint, command.type):
            yield f"{key} is recorded with different content than was logged at {index}"
    for key, record in by_key.items():
        is_logged = key in first or (is_pruned and key in resolved)
        if record.index > ledger.meta.prune_index and not is_logged and record.type:
            yield f"{key} has a record at {record.index}, but was never logged"


def _may_lack_record(ledger: Ledger, command: Command) -> bool:
    """Whether retention explains that a logged command has no record (A2, A3)."""
    keys = command.key, command.original_key
    return command.type == ARCHIVE_TYPE or any(map(ledger.horizon.covers, keys))


def _is_resolved(
    record: Record, first: dict[str, tuple[int, Command]], reversals: set[tuple[str, int]]
) -> bool:
    """Whether a record comes from the entry that first ended its payment's wait for an acquirer.

    That entry holds its result, or a terminal's reversal, which declines it.
    """
    if not record.acquirer:
        return False
    result = first.get(f"{record.key}/{RESOLVE_TYPE}/{record.rrn}")
    if result is not None and result[0] <= record.index:
        return result[0] == record.index
    return record.outcome != APPROVED and (record.key, record.index) in reversals
