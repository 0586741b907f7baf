"""Mutants that break idempotency, ledger totals, timestamps and reads.

`snapshot-without-totals` patches the simulated disk. The tests of `node.storage` cover real
snapshot files.
"""

import asyncio
from dataclasses import replace
from pathlib import Path
from typing import Final, cast

import msgspec

from coordinator.runtime.clocks import wall_ms
from loadtest.verification.mutants.mutant import Mutant, Patch, mutant
from loadtest.verification.simulator.hosts.disk import SimDisk
from loadtest.verification.simulator.hosts.store import SimStore
from node import timestamps
from node.command_queue import Answer, CommandQueue, Pending
from node.embedded.batcher import Batcher
from node.embedded.replicated_ledger import ReplicatedLedger
from node.ledger import admission, apply
from node.ledger.admission import Refusal
from node.ledger.apply import _apply_new_command, apply_payload, inquire
from node.ledger.commands import Batch, Command, Receipt, decode_batch
from node.ledger.horizon import Horizon
from node.ledger.tables import LedgerStorage, MemoryStorage, OpenTotal, Record, Table
from node.ledger.working_set import WorkingSet
from node.replication.interface import Install
from node.replication.leader import Leader, Read
from node.storage import Storage, Store
from node.storage.ledger_tables import ReadRows

_admit: Final = admission._admit
_begin: Final = Leader.begin
_inquire: Final = Leader.inquire
_install: Final = SimDisk.install
_submit: Final = ReplicatedLedger.submit
_write: Final = WorkingSet.write
_keep_line: Final = WorkingSet.put_open_total
_answer_again: Final = admission.replay_receipt


@mutant("D1", "write", WorkingSet)
def key_without_effect(sheet: WorkingSet, storage: LedgerStorage) -> None:
    """Mutant: a payment updates the totals, but its idempotency key is not stored."""
    sheet._changed_records.clear()
    _write(sheet, storage)


@mutant("C1", "_admit", admission, drill="leader-replaced", checker="double_effect")
def replay_applied_twice(
    command: Command, records: dict[str, bytes], horizon: Horizon
) -> Receipt | Refusal | None:
    """Mutant: only in-flight commands are deduplicated, so a later retry is applied twice."""
    return _admit(
        command, {key: row for key, row in records.items() if key != command.key}, horizon
    )


@replay_applied_twice.also("_replay_or_decline", apply)
def _settle_again(sheet: WorkingSet, command: Command, known: Record) -> Receipt:
    """Mutant: apply a repeated command again instead of replaying its stored result."""
    return _apply_new_command(sheet, command, int(sheet.rrn[-3:], 16))


@mutant("C1", "replay_receipt", admission, apply, drill="business", checker="wrong_replay")
def replays_in_other_words(record: Record, fingerprint: bytes) -> Receipt | None:
    """Mutant: a retry returns a different approval code from the first response."""
    first = _answer_again(record, fingerprint)
    if first is None or not first.approval_code:
        return first
    return msgspec.structs.replace(first, approval_code=first.approval_code[::-1])


@mutant("C1", "submit", ReplicatedLedger)
def repeat_answered_early(engine: ReplicatedLedger, command: Command) -> asyncio.Future[Answer]:
    """Mutant: a retry is answered from an uncommitted entry on the leader."""
    answer = _submit(engine, command)
    for index, batch in engine.batcher._placed.items():
        keys = [pending.command.key for pending in batch.pending]
        if command.key in keys and not answer.done():
            rows = cast(SimStore, engine._store).copy_contents().rows
            answer.set_result(apply_payload(rows, index, batch.payload)[keys.index(command.key)])
    return answer


@mutant("C5", "_may_change", Batcher)
def void_refused_too_soon(batcher: Batcher, pending: Pending, answer: Refusal) -> bool:
    """Mutant: a void is rejected as having no sale while that sale is in flight."""
    return False


@mutant("C6", "_must_batch_alone", CommandQueue)
def orders_not_waited_for(queue: CommandQueue) -> bool:
    """Mutant: payments are checked against the old service windows while a change is in flight."""
    return False


any_clock_believed: Final = Mutant(
    "any-clock-believed",
    "C3",
    "a leader stamps entries with its wall clock, however far that has jumped ahead",
    [Patch(timestamps, "MAX_CLOCK_AHEAD_MS", float("inf"))],
)


@mutant("M4", "install", SimDisk)
def snapshot_without_totals(disk: SimDisk, install: Install, file: Path) -> None:
    """Mutant: an installed snapshot lacks the terminals' open totals."""
    contents, rows = disk.parts[file], MemoryStorage()
    for table in Table:
        if table is not Table.TOTAL:
            rows.put(table, list(contents.rows.scan(table)))
    disk.parts[file] = replace(contents, rows=rows)
    _install(disk, install, file)


@mutant("R1", "inquire", Leader)
def read_without_proof(role: Leader, read: int, now: float) -> None:
    """Mutant: a leader serves a read without confirming its leadership with a quorum."""
    if role.serving:
        role.reads.append(Read(read, 0, role.state.commit))
        role._release_reads()
    else:
        _inquire(role, read, now)


@mutant("T6", "begin", Leader)
def served_too_soon(leader: Leader, now: float) -> None:
    """Mutant: a new leader serves before its EpochStart is committed and applied."""
    _begin(leader, now)
    leader.serving = True


@mutant("R1", "inquire", Storage, drill="business", checker="stale_read", simulated=False)
def reads_the_disk_alone(store: Store, key: str) -> Record | None:
    """Mutant: an inquiry ignores records that are applied but not yet flushed."""
    with store._readers.borrow() as connection:
        return inquire(ReadRows(connection), key)


@mutant("5", "put_open_total", WorkingSet, drill="business", checker="conservation")
def voids_not_summed(sheet: WorkingSet, terminal: str, line: OpenTotal) -> None:
    """Mutant: a void is counted in its terminal's totals, but its amount is not added."""
    former = sheet.terminal_totals(terminal).get(line.service)
    if former is not None and line.voided_minor > former.voided_minor:
        line = msgspec.structs.replace(line, voided_minor=former.voided_minor)
    _keep_line(sheet, terminal, line)


@mutant("C3", "decode_batch", apply, drill="business", checker="divergence")
def own_clock(payload: bytes) -> Batch:
    """Mutant: each replica applies an entry with its own timestamp instead of the leader's."""
    return msgspec.structs.replace(decode_batch(payload), stamp_ms=wall_ms())
