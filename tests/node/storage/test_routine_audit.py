"""The routine audit agrees with the full one, finds damage in what changed, and reads only that."""

import copy
import random
from contextlib import closing

import pytest
from msgspec.structs import replace

from node.ledger import audit as ledger_audit
from node.ledger.apply import apply_payload
from node.ledger.commands import Type, encode_batch, newest_format
from node.ledger.incremental_audit import IncrementalAudit, ServiceSums
from node.ledger.tables import MemoryStorage, Table, decode_record, encode
from node.replication.log import GENESIS_HASH, Entry, chain_hash
from node.storage import AuditJob, IndexPassed, StoreFailed, routine_audit
from node.storage.audit import Progress
from node.storage.audit_checkpoint import FILE, open_checkpoint
from node.storage.schema import connect, row_crc
from node.storage.snapshot import freeze
from tests.node.ledger.days import day
from tests.node.storage.parts import (
    DATABASE,
    STAMP_MS,
    WAIT_S,
    fetched,
    opened,
    pruned_to,
    sale,
    settle,
)


class Replica:
    def __init__(self, folder):
        self.file = folder / DATABASE
        self.store, self.listener, _ = opened(folder)
        self.store.bind_cluster("tokyo")
        self.index, self.chain = 0, GENESIS_HASH

    def pay(self, *commands, stamp_ms=STAMP_MS):
        """Write and apply the commands as one log entry."""
        payload = encode_batch(stamp_ms, commands, newest_format())
        self.index += 1
        self.chain = chain_hash(self.chain, self.index, 1, payload)
        entry = Entry(self.index, 1, payload, self.chain)
        settle(self.store, self.listener, [entry], first_number=self.index)

    def flush(self):
        """Force the applied ledger rows to disk by starting an export."""
        next(self.store.export(0).result(WAIT_S))

    def audit(self, *, full=False):
        return self.store.audit(0, AuditJob(incremental=not full)).result(WAIT_S)

    def sql(self, statement, *bindings):
        with closing(connect(self.file, None, 64)) as connection:
            return connection.execute(statement, bindings).fetchall()


def refund(stan, of):
    return replace(sale(stan, amount_minor=100), type=Type.REFUND, original_key=sale(of).key)


@pytest.fixture
def replica(tmp_path):
    """200 audited sales, then an unaudited sale and a refund of the first one."""
    replica = Replica(tmp_path / "a1")
    replica.pay(*map(sale, range(1, 201)))
    assert replica.audit().problem == ""
    replica.pay(sale(201), refund(202, of=1))
    replica.flush()
    return replica


@pytest.mark.parametrize(
    "seed", [0, 1, *(pytest.param(n, marks=pytest.mark.soak) for n in range(2, 8))]
)
def test_routine_audit_agrees_with_the_full_audit_on_random_payments(tmp_path, monkeypatch, seed):
    monkeypatch.setattr(routine_audit, "_BATCH_ROWS", 7)
    monkeypatch.setattr(routine_audit, "_BLOCK_ROWS", 2)
    replica, draw, since = Replica(tmp_path), random.Random(seed), 0
    for stamp_ms, batch in day(seed, 120):
        replica.pay(*batch, stamp_ms=stamp_ms)
        if draw.random() < 0.1:
            replica.flush()
            replica.store.prune(replica.index)
            pruned_to(replica.store, replica.index)
        if draw.random() < 0.3:
            routine, full = replica.audit(), replica.audit(full=True)
            assert (routine.problem, routine.since_index) == ("", since)
            assert (routine.totals_json, routine.records) == (full.totals_json, full.records)
            since = routine.index
    assert since


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(n, marks=pytest.mark.soak) for n in range(1, 4))]
)
def test_routine_audit_detects_every_lost_write_that_the_full_audit_detects(tmp_path, seed):
    """The incremental audit finds every lost ledger write that the full audit finds."""
    before, after, batches = MemoryStorage(), MemoryStorage(), day(seed, 90)
    for index, (stamp_ms, batch) in enumerate(batches, 1):
        for ledger in (before, after) if index <= len(batches) // 2 else (after,):
            apply_payload(ledger, index, encode_batch(stamp_ms, tuple(batch), newest_format()))
    old = {table: dict(before.scan(table)) for table in Table}

    def problems(ledger):
        """Return the problems that an incremental audit finds in `ledger`."""
        with open_checkpoint(tmp_path, lambda: None) as checkpoint:
            audit = IncrementalAudit(ledger, checkpoint, copy.deepcopy(sums))
            audit.add({t: [row for row in ledger.scan(t) if row[0] not in old[t]] for t in Table})
            return audit.check()

    with open_checkpoint(tmp_path, lambda: None) as checkpoint:
        first = IncrementalAudit(before, checkpoint, sums := ServiceSums())
        first.add({table: rows.items() for table, rows in old.items()})
        assert first.check() == []
        checkpoint.commit()
    assert problems(after) == []
    detected = 0
    for table in Table:
        for key, value in after.scan(table):
            # A lost insert of a record is found by counting rows: see the next test.
            if value == old[table].get(key) or (table is Table.RECORD and key not in old[table]):
                continue
            damaged = MemoryStorage(before)
            for each in Table:
                damaged.put(each, [r for r in after.scan(each) if (each, r[0]) != (table, key)])
            if ledger_audit.verify(damaged):
                assert problems(damaged), (table, key)
                detected += 1
    assert detected


@pytest.mark.parametrize(
    ("damage", "what"),
    [
        (f"DELETE FROM ledger WHERE key = '{sale(201).key}'", "202 rows, but 203 were written"),
        (f"DELETE FROM ledger WHERE key = '{sale(1).key}'", "not in the ledger"),
        ("DELETE FROM ledger WHERE tab = 3", "total T0000001"),
        ("UPDATE log SET epoch = 0 WHERE idx = 2", "entry 2 has a chain hash mismatch"),
    ],
)
def test_routine_audit_keeps_reporting_a_problem_in_later_runs(replica, damage, what):
    """The incremental audit reports the same ledger damage again on its next run."""
    replica.pay(sale(203, terminal="T0000002"))  # damage to the last entry would halt the store
    replica.flush()
    replica.sql(damage)
    assert what in replica.audit().problem
    assert what in replica.audit().problem


@pytest.mark.parametrize("stan", [1, 201])
def test_routine_audit_detects_a_changed_record_with_a_valid_checksum(replica, stan):
    key = sale(stan).key
    ((row,),) = replica.sql("SELECT value FROM ledger WHERE key = ?", key)
    row = encode(replace(decode_record(row), card_write=2))
    crc = row_crc(Table.RECORD, key, row)
    replica.sql("UPDATE ledger SET value = ?, crc = ? WHERE key = ?", row, crc, key)
    assert "differs from the version that was written" in replica.audit().problem


@pytest.mark.parametrize(("stan", "changed"), [(1, True), (201, True), (100, False)])
def test_only_the_full_audit_finds_corruption_in_unchanged_rows(replica, stan, changed):
    """Corruption in an old row is missed by the incremental audit but found by the full audit."""
    replica.sql("UPDATE ledger SET value = x'00' WHERE key = ?", sale(stan).key)
    if not changed:
        assert replica.audit().problem == ""
    with pytest.raises(StoreFailed, match="checksum of row"):
        replica.audit(full=not changed)


def test_routine_audit_digests_stay_different_after_replicas_diverge(tmp_path, monkeypatch):
    """The incremental audit keeps reporting diverged replicas after further, equal payments."""
    first, second, faulty = replicas = [Replica(tmp_path / name) for name in "abc"]
    first.pay(sale(1))
    second.pay(sale(1))
    with monkeypatch.context() as patched:
        patched.setattr("node.ledger.apply.approval_code", lambda index, position: "000000")
        faulty.pay(sale(1))
    assert first.audit().ledger_digest != faulty.audit().ledger_digest
    for each in replicas:
        each.pay(sale(2))
    assert first.audit().ledger_digest == second.audit().ledger_digest
    assert first.audit().ledger_digest != faulty.audit().ledger_digest


def test_routine_audit_cost_does_not_grow_with_the_ledger(tmp_path):
    def sqlite_steps(records):
        """Count the SQLite steps of auditing two new payments in a ledger of the given size."""
        replica, steps = Replica(tmp_path / str(records)), []
        for commands in (map(sale, range(1, records)), (sale(9000), refund(9001, of=1))):
            replica.pay(*commands)
            replica.flush()
            steps.clear()
            with closing(freeze(replica.file, None)) as view:
                view.connection.set_progress_handler(lambda: bool(steps.append(1)), 10)
                assert routine_audit.audit_changes(view, Progress()).problem == ""
        return len(steps)

    assert 0 < sqlite_steps(2560) < 1.2 * sqlite_steps(256)


def test_audit_checkpoint_survives_a_restart_and_is_rebuilt_when_damaged(replica, tmp_path):
    replica.store.close()
    replica = Replica(tmp_path / "a1")
    intact = replica.audit()
    assert (intact.since_index, intact.problem) == (1, "")
    file = replica.file.with_name(FILE)
    for content in (file.read_bytes().replace(b'"index":2', b'"index":1'), b"garbage" * 999):
        file.write_bytes(content)
        assert replica.audit() == replace(intact, since_index=0)


def test_routine_audit_rechecks_the_whole_ledger_after_a_snapshot_install(replica, tmp_path):
    other = Replica(tmp_path / "a2")
    other.pay(*map(sale, range(1, 201)))
    other.audit()
    made = replica.store.make_snapshot().result(WAIT_S)
    other.store.install(*fetched(other.store, made, number=2))
    assert other.audit() == replace(replica.audit(), since_index=0)


def test_audit_of_a_stale_view_fails_and_keeps_the_newer_checkpoint(replica):
    """An audit of an outdated database view fails instead of moving audit progress backwards."""
    with closing(freeze(replica.file, None)) as view:
        replica.pay(sale(300))
        replica.audit()
        with pytest.raises(IndexPassed):
            routine_audit.audit_changes(view, Progress())
    assert replica.audit().since_index == 3
