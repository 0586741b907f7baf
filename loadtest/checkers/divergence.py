"""Checks that all replicas hold the same log and the same ledger.

Chain hashes must agree at every shared index, and no export may have a gap. Ledgers and audits
taken at the same index must be equal, and no audit may report a problem. Equal chain hashes also
cover the pruned part of a log.

A replica that is catching up may lag but must not conflict. One discarded by a forced failover is
noted and not compared.
"""

import hashlib
import itertools
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

import msgspec

from loadtest.checkers import CheckResult
from loadtest.client.scratch import Scratch
from loadtest.evidence.ledger import (
    Audit,
    Closing,
    Evidence,
    Horizon,
    InsufficientEvidence,
    Ledger,
    Record,
)

QUESTION: Final = (
    "Do all replicas hold the same log and the same ledger?",
    "すべてのレプリカは同じログと同じ元帳を持つか",
)
HOW: Final = (
    "Chain hashes at every shared index, the ledgers row by row, and each replica's own audit are "
    "compared pair by pair.",
    "共有する全位置のハッシュ連鎖、元帳の全行、各レプリカ自身の監査結果を、2 つずつ突き合わせます"
    "。",
)
_SHOWN: Final = 5
_NO_LOG: Final = "the PostgreSQL engine has no log to cross-check the ledger against"


class _EntrySummary(msgspec.Struct, frozen=True, array_like=True):
    """A log entry with a digest in place of its commands, of which it may have hundreds."""

    index: int
    epoch: int
    hash: str
    commands: str


_Log = Sequence[_EntrySummary]


def check(evidence: Evidence) -> CheckResult:
    """Check that the replicas' logs, ledgers and audits agree with each other."""
    given_up = [each for each in evidence.ledgers if each.replica in evidence.given_up]
    ledgers = [each for each in evidence.ledgers if each not in given_up]
    if len(ledgers) == 1 and ledgers[0].meta.is_read_by_key and ledgers[0].in_sync:
        return _check_only_copy(ledgers[0], evidence.history.scratch)
    if [each.meta.source for each in ledgers] == ["database"]:
        return _check_primary(evidence.audits)
    if len(ledgers) < 2:
        raise InsufficientEvidence(f"{len(ledgers)} ledger exported; two are needed to compare")
    problems: list[str] = []
    compared = 0
    apart: list[str] = []
    scratch = evidence.history.scratch
    logs = [(each, _summarise_log(each, scratch)) for each in ledgers]
    for ledger, log in logs:
        problems += _check_log_continuity(ledger, log)
    for (one, our_log), (other, their_log) in itertools.combinations(logs, 2):
        shared, found = _compare_logs(f"{one.name} and {other.name}", our_log, their_log, scratch)
        problems += found
        if one.meta.index == other.meta.index:
            shared += 1 + len(one.records)
            problems += _compare_final_hashes(one, other)
            compare = _compare_recent_rows if one.meta.is_read_by_key else _compare_ledgers
            problems += compare(one, other, scratch)
        elif _has_whole_run(one) and _has_whole_run(other):
            shared += len(one.records)
            problems += _compare_recent_rows(one, other, scratch)
        if not shared and one.in_sync and other.in_sync:
            apart.append(f"{one.name} and {other.name}")
        compared += shared
    names = {each.name for each in given_up}
    problems += _compare_audits([audit for audit in evidence.audits if audit.node not in names])
    if apart and not problems:
        raise InsufficientEvidence(f"nothing in common to compare: {', '.join(apart)}")
    notes = [f"{each.name}: discarded by a forced failover, not compared" for each in given_up]
    notes += [
        f"{each.name} is not in sync; it is at index {each.meta.index}"
        for each in ledgers
        if not each.in_sync
    ]
    if any(each.meta.source != "replica" for each in ledgers):
        notes.append(_NO_LOG)
    return CheckResult(compared, tuple(problems), len(problems), tuple(notes))


def _check_only_copy(ledger: Ledger, scratch: Scratch) -> CheckResult:
    """Check the log of a running cluster that has one copy left, or whose others are unknown."""
    problems = _check_log_continuity(ledger, _summarise_log(ledger, scratch))
    note = f"{ledger.name} is the only copy in sync, so no replicas were compared"
    if ledger.meta.source == "database":
        note = "only the primary was read; the database's standbys were not compared"
    notes = (note,) if ledger.meta.source == "replica" else (note, _NO_LOG)
    return CheckResult(len(ledger.records), tuple(problems), len(problems), notes)


def _check_primary(audits: Sequence[Audit]) -> CheckResult:
    """Check the audit of an external database's primary; Kessai cannot reach its standbys."""
    if not any(each.records or each.problem for each in audits):
        raise InsufficientEvidence("no records of the database were audited")
    problems = _compare_audits(audits)
    notes = ("only the primary was audited; the database's standbys were not compared", _NO_LOG)
    return CheckResult(audits[0].records, tuple(problems), len(problems), notes)


def _has_whole_run(ledger: Ledger) -> bool:
    """Whether a replica's ledger export reaches the log index at which the test run ended."""
    return ledger.meta.run_end_index is not None and ledger.meta.index >= ledger.meta.run_end_index


def _compare_recent_rows(one: Ledger, other: Ledger, scratch: Scratch) -> list[str]:
    """Compare two ledgers of which one may have deleted more old rows than the other."""
    if one.equals_export(other):
        return []
    since_ms = max(one.horizon.start_ms, other.horizon.start_ms)
    ours, theirs = (_since(each, since_ms, scratch) for each in (one, other))
    unread = {*one.meta.unread_tables, *other.meta.unread_tables}
    if "balance" in unread:
        ours, theirs = replace(ours, balances=()), replace(theirs, balances=())
    if "decision" in unread:
        ours, theirs = replace(ours, decisions=()), replace(theirs, decisions=())
    return _compare_ledgers(ours, theirs, scratch)


def _since(ledger: Ledger, since_ms: int, scratch: Scratch) -> Ledger:
    """Return the part of a ledger that the deletion of rows older than `since_ms` leaves alone."""
    records = (each for each in ledger.records if each.settled_at_ms >= since_ms)
    closings = (each for each in ledger.closings if each.settled_at_ms >= since_ms)
    return replace(
        ledger,
        records=scratch.store(records, Record),
        closings=scratch.store(closings, Closing),
        horizon=Horizon(),
        forward=(),
    )


def _digest(row: object) -> str:
    """Return a short text that is equal for equal rows."""
    return hashlib.blake2b(msgspec.json.encode(row), digest_size=16).hexdigest()


def _summarise_log(ledger: Ledger, scratch: Scratch) -> _Log:
    """Return what is compared of a ledger's log entries."""
    entries = (_EntrySummary(e.index, e.epoch, e.hash, _digest(e.commands)) for e in ledger.entries)
    return scratch.store(entries, _EntrySummary)


def _check_log_continuity(ledger: Ledger, log: _Log) -> list[str]:
    """Check that a log has no gaps, ends at its chain hash and has ordered epochs."""
    expected = range(ledger.meta.prune_index + 1, ledger.meta.index + 1)
    if len(log) != len(expected) or any(e.index != n for n, e in enumerate(log, expected.start)):
        return [f"{ledger.name}: its log has gaps from {expected.start} to {expected.stop - 1}"]
    if log and log[-1].hash != ledger.meta.chain_hash:
        return [f"{ledger.name}: its chain hash at {ledger.meta.index} is not that of the entry"]
    if any(later.epoch < earlier.epoch for earlier, later in itertools.pairwise(log)):
        return [f"{ledger.name}: epochs decrease in its log"]
    return []


def _compare_final_hashes(one: Ledger, other: Ledger) -> list[str]:
    """Compare the final chain hashes, which works even if pruning left no entry in common."""
    if one.meta.chain_hash == other.meta.chain_hash:
        return []
    hashes = f"{one.meta.chain_hash[:16]} and {other.meta.chain_hash[:16]}"
    return [f"{one.name} and {other.name} differ at index {one.meta.index}: {hashes}"]


def _compare_logs(names: str, ours: _Log, theirs: _Log, scratch: Scratch) -> tuple[int, list[str]]:
    """Compare two replicas' common log entries. Return their number and the first difference."""
    by_index = ((str(entry.index), entry) for entry in theirs)
    twins = scratch.look_up((str(entry.index) for entry in ours), by_index, _EntrySummary)
    shared = sum(twin is not None for twin in twins)
    for entry, twin in zip(ours, twins, strict=True):
        if twin is not None and twin != entry:
            hashes = f"{entry.hash[:16]} and {twin.hash[:16]}"
            return shared, [f"{names} differ from index {entry.index} on: {hashes}"]
    return shared, []


def _compare_ledgers(one: Ledger, other: Ledger, scratch: Scratch) -> list[str]:
    """Describe the rows in which two replicas' ledgers differ."""
    pairs: tuple[tuple[str, Sequence[object], Sequence[object]], ...] = (
        ("records", one.records, other.records),
        ("balances", one.balances, other.balances),
        ("totals", one.totals, other.totals),
        ("closings", one.closings, other.closings),
        ("outboxes", one.outbox, other.outbox),
        ("decisions", one.decisions, other.decisions),
        ("horizons", [one.horizon], [other.horizon]),
        ("brought-forward rows", one.forward, other.forward),
    )
    problems = []
    for name, here, there in pairs:
        if here == there:
            continue
        ours, theirs = (scratch.store(map(_digest, rows), str) for rows in (here, there))
        only = _first_absent(here, ours, theirs, scratch)
        missing = _first_absent(there, theirs, ours, scratch)
        problems.append(
            f"{name} differ at index {one.meta.index}: {one.name} has {only}, "
            f"{other.name} has {missing}"
        )
    return problems


def _first_absent(
    rows: Sequence[object], digests: Sequence[str], others: Sequence[str], scratch: Scratch
) -> list[object]:
    """Return the first few rows whose `digests` are not among `others`."""
    found = scratch.look_up(digests, ((digest, True) for digest in others), bool)
    absent = (row for row, is_found in zip(rows, found, strict=True) if not is_found)
    return list(itertools.islice(absent, _SHOWN))


def _compare_audits(audits: Sequence[Audit]) -> list[str]:
    """Describe failed ledger audits, and replicas whose audits differ at one log index."""
    problems = [f"{audit.node}'s own audit: {audit.problem}" for audit in audits if audit.problem]
    for one, other in itertools.combinations(audits, 2):
        if one.index != other.index:
            continue
        for word in ("chain_hash", "ledger_digest", "totals_json", "records"):
            if getattr(one, word) != getattr(other, word):
                problems.append(f"{word} of {one.node} and {other.node} differ at {one.index}")
    return problems
