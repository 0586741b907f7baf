"""Audits and exports of the store at an exact log index."""

import json
from pathlib import Path

import pytest

from node.ledger.apply import apply_payload
from node.ledger.audit import digest
from node.ledger.commands import Type, encode_batch
from node.ledger.tables import MemoryStorage
from node.replication.interface import Write
from node.storage import StoreClosed
from node.storage.schema import connect
from tests.node.storage.parts import (
    DATABASE,
    fetched,
    log,
    opened,
    pruned_to,
    reopened,
    sale,
    settle,
    settled_and_flushed,
)


def test_audit_at_a_future_index_sees_the_ledger_at_exactly_that_index(tmp_path: Path) -> None:
    """An audit requested for a future log index reports the ledger as of exactly that index.

    This holds even if the entries around that index are applied in one call.
    """
    store, _, _ = opened(tmp_path)
    entries = log(10)
    asked = {index: store.audit(index) for index in (7, 3, 10)}
    twice = store.audit(7)
    store.write(Write(1, 1, 1, None, tuple(entries)))
    store.apply(entries)
    memory = MemoryStorage()
    for entry in entries:
        apply_payload(memory, entry.index, entry.payload)
        if entry.index in asked:
            report = asked[entry.index].result(20)
            assert (report.index, report.chain_hash) == (entry.index, entry.hash)
            assert report.ledger_digest == digest(memory)
            assert (report.records, report.problem) == (2 * entry.index, "")
    assert twice.result(20).index == 7


def test_pending_audit_can_be_cancelled_and_fails_when_the_store_closes(tmp_path: Path) -> None:
    store, listener, _ = opened(tmp_path)
    report = store.audit(2)
    assert report.cancel()
    settle(store, listener, log(3))
    never = store.audit(99)
    store.close()
    with pytest.raises(StoreClosed):
        never.result(20)


def test_export_contains_consistent_entries_records_and_totals(tmp_path: Path) -> None:
    """In a ledger export, the log entries, payment records and terminal totals agree."""
    store, listener, _ = opened(tmp_path)
    store.bind_cluster("tokyo")
    entries = log(3)
    settle(store, listener, entries)
    lines = [json.loads(line) for line in store.export(0).result(20)]
    store.close()
    meta = lines[0]
    assert (meta["kind"], meta["format"], meta["node"]) == ("meta", 1, "a1")
    assert (meta["cluster_id"], meta["index"], meta["epoch"]) == ("tokyo", 3, 1)
    assert meta["chain_hash"] == entries[2].hash.hex()
    logged = [line for line in lines if line["kind"] == "entry"]
    assert [line["hash"] for line in logged] == [entry.hash.hex() for entry in entries]
    records = {line["key"]: line for line in lines if line["kind"] == "record"}
    assert [key for line in logged for key in line["keys"]] == sorted(records)
    assert [command["key"] for line in logged for command in line["commands"]] == sorted(records)
    (total,) = [line for line in lines if line["kind"] == "total"]
    assert sum(line["captured_minor"] for line in records.values()) == total["captured_minor"]
    assert (total["terminal"], total["service"], total["count"]) == ("T0000001", 1, 6)
    assert {line["type"] for line in records.values()} == {Type.SALE}
    assert {line["closing"] for line in records.values()} == {"T0000001.1.00000001"}


def test_closing_an_export_early_releases_its_read_transaction(tmp_path: Path) -> None:
    store, listener, _ = opened(tmp_path)
    settle(store, listener, log(3))
    lines = store.export(0).result(20)
    next(lines)
    lines.close()
    store.close()
    assert not (tmp_path / "disk" / "settlement.db-wal").exists()
    reopened(tmp_path)


def test_pruned_replica_and_snapshot_restored_replica_give_equal_audits(tmp_path: Path) -> None:
    """A replica with a pruned log and one restored from a snapshot give identical audit reports."""
    first, _, entries = settled_and_flushed(tmp_path / "a1", 8)
    second, listener, _ = settled_and_flushed(tmp_path / "a2", 2)
    second.install(*fetched(second, first.make_snapshot().result(20), number=3))
    listener.until(lambda e: e.number == 3)
    more = log(2, after=entries[-1])
    settle(second, listener, more, first_number=4)
    first.prune(5)
    pruned_to(first, 5)
    for number, entry in enumerate(more, 9):
        first.write(Write(number, 1, 1, None, (entry,)))
    first.apply(more)
    reports = [store.audit(10).result(20) for store in (first, second)]
    assert [store.prune_index for store in (first, second)] == [5, 8]
    assert reports[0] == reports[1]
    assert reports[0].problem == ""


def test_audit_reports_ledger_rows_that_the_log_does_not_produce(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The audit reports a payment in the ledger that its log entry does not contain.

    This happens if a release with different rules applied an entry.
    """
    other = encode_batch(0, (sale(1, amount_minor=99),))
    monkeypatch.setattr(
        "node.storage.live_ledger.apply_payload",
        lambda rows, index, payload: apply_payload(rows, index, other if index == 5 else payload),
    )
    store, listener, _ = opened(tmp_path)
    settle(store, listener, log(6))
    key = "T0000001.20261123.000001.0200"
    assert f"{key}: not in the log" in store.audit(0).result(20).problem
    store.prune(4)
    pruned_to(store, 4)
    problem = store.audit(0).result(20).problem
    assert f"record {key}: not in its log entry 5" in problem
    store.prune(5)
    pruned_to(store, 5)
    # No log is left to speak against it; the books still add up.
    assert store.audit(0).result(20).problem == ""


def test_audit_verifies_the_hash_chain_from_the_prune_point(tmp_path: Path) -> None:
    store, _, _ = settled_and_flushed(tmp_path, 8)
    store.prune(3)
    pruned_to(store, 3)
    other = connect(tmp_path / DATABASE, None, 1024)
    other.execute("UPDATE log SET epoch = 7 WHERE idx = 4").fetchall()
    other.close()
    problem = store.audit(0).result(20).problem
    assert problem == "log: entry 4 has a chain hash mismatch"
