"""What the store does while one of its threads waits for the disk."""

import errno
import random

import pytest

from node.ledger.apply import apply_payload
from node.ledger.tables import MemoryStorage, Table
from node.replication.interface import HaltCause, Write
from node.storage import StoreFailed, live_ledger
from node.storage.errors import StoreDamaged
from node.storage.ledger_tables import PendingRows
from node.storage.live_ledger import LiveLedger
from node.storage.unflushed_rows import merge
from tests.loadtest.sample_evidence import generate_evidence
from tests.node.storage.parts import (
    WAIT_S,
    crash_image,
    flush,
    held,
    log,
    open_transaction_count,
    opened,
    reopened,
    settle,
)
from tests.waiting import until


@pytest.mark.parametrize("step", ["commit", "set_high_water", "flush", "_copy_frames"])
def test_D4_receipts_do_not_wait_for_the_disk(tmp_path, step):
    store, listener, _ = opened(tmp_path, flush_rows=1)
    entries = log(5)
    with held(store._database, step) as sync:
        for entry in entries:
            store.write(Write(entry.index, 1, 1, None, (entry,)))
            ((_, receipts),) = store.apply([entry])
            sync.await_call()
            assert store.inquire(receipts[0].key).receipt == receipts[0]
        assert open_transaction_count(store) == 10
        assert listener.number < 5
    report = store.audit(5).result(WAIT_S)
    assert (report.records, report.problem) == (10, "")


def test_ledger_on_disk_stays_behind_a_log_that_is_not_written_yet(tmp_path):
    store, listener, _ = opened(tmp_path / "live", flush_rows=1)
    entries = log(6)
    settle(store, listener, entries[:2])
    flush(store)
    with held(store._database, "commit") as commit:
        store.write(Write(3, 1, 1, None, tuple(entries[2:])))
        store.apply(entries[2:])
        commit.await_call()
        assert store.read_committed(None, 1024)[0] == 2, "a backup gets only what is on disk"
        recovered = reopened(crash_image(tmp_path / "live", tmp_path / "copy"))
    assert (recovered.end.index, recovered.meta.applied_index) == (2, 2)


def test_D5_next_commit_overlaps_the_record_and_is_not_reported_before_its_own(tmp_path):
    store, listener, _ = opened(tmp_path)
    entries = log(3)
    with held(store._database, "set_high_water") as record:
        for entry in entries:
            store.write(Write(entry.index, 1, 1, None, (entry,)))
            record.await_call()
            until(lambda index=entry.index: store.fsyncs == index)
        store.write(Write(4, 1, 1))  # it changes nothing, and must not overtake the others
        until(lambda: len(store._confirmations._unconfirmed) == 4)
        assert listener.order == []
    listener.until(lambda heard: heard.number == 4)
    assert listener.order == ["persisted 1", "persisted 4"]
    assert (store._database.mark.index, store.syncs) == (3, 3 + 2)


def test_failed_record_stops_a_writer_that_waits_to_cut_the_log(tmp_path):
    def fail(*_):
        raise OSError(errno.EIO, "no record")

    store, listener, _ = opened(tmp_path)
    entries = log(3)
    store._database.set_high_water = fail
    with held(store._database, "set_high_water") as record:
        store.write(Write(1, 1, 1, None, tuple(entries)))
        record.await_call()
        store.write(Write(2, 2, 1, 1))
        until(lambda: store._rounds.plan.number == 2)
    assert "no record" in listener.until_failed()
    store.close()
    assert (listener.order, listener.cause) == (["failed"], HaltCause.IO_ERROR)
    assert reopened(tmp_path).entries == tuple(entries)


def test_error_in_applying_halts_the_store_before_later_writes(tmp_path, monkeypatch):
    def fail(*_):
        raise StoreDamaged("a bad row")

    store, listener, _ = opened(tmp_path / "node")
    entries = log(3)
    store.write(Write(1, 1, 1, None, tuple(entries[:2])))
    with monkeypatch.context() as patch:
        patch.setattr(live_ledger, "apply_payload", fail)
        with pytest.raises(StoreFailed, match="a bad row"):
            store.apply(entries[:1])
    with pytest.raises(StoreFailed):
        store.apply(entries[1:2])
    store.write(Write(2, 1, 1, None, (entries[2],)))
    assert "a bad row" in listener.until_failed()
    assert (listener.order, listener.cause) == (["persisted 1", "failed"], HaltCause.DAMAGED)
    recovered = reopened(crash_image(tmp_path / "node", tmp_path / "copy"))
    assert (recovered.end.index, recovered.meta.applied_index) == (2, 0)


@pytest.mark.parametrize("seed", range(3))
def test_live_ledger_has_the_newest_rows_however_far_its_flushes_lag(seed, monkeypatch):
    monkeypatch.setattr(live_ledger, "_CACHE_ROWS", 2)
    draw, disk, expected = random.Random(seed), MemoryStorage(), MemoryStorage()
    ledger, unflushed = LiveLedger(0, 0), []

    def flush_oldest(count):
        changes = merge([each.changes for each in unflushed[:count]])
        for table, rows in changes.items():
            disk.put(table, list(rows.items()))
        ledger.forget(unflushed[count - 1].index, changes)
        del unflushed[:count]

    for entry in generate_evidence(seed=seed, actions=60).entries:
        rows = PendingRows(disk, ledger.changes)
        receipts, applied = ledger.apply(entry, rows)
        assert receipts == apply_payload(expected, entry.index, entry.payload)
        if draw.random() < 0.3 and unflushed:
            flush_oldest(draw.randint(1, len(unflushed)))
        unflushed.append(applied)
        for table in Table:
            assert list(rows.scan(table)) == list(expected.scan(table))
    flush_oldest(len(unflushed))
    assert not any(ledger.changes.values()), "a flushed row stays in memory"
