"""Applying entries on the caller's thread while the writer is idle."""

import threading

from node.replication.interface import Write
from node.storage import rounds
from node.storage.errors import StoreDamaged
from tests.node.storage.parts import WAIT_S, crash_image, log, opened
from tests.waiting import until


def written(folder, entries):
    """A store whose writer is idle, and the threads on which it reports applied entries."""
    store, ear, _ = opened(folder)
    threads = []
    ear.on_applied = lambda index: threads.append(threading.current_thread())
    store.write(Write(1, 1, 1, None, tuple(entries)))
    ear.until(lambda ear: ear.number == 1)
    until(lambda: not store._working.locked())
    return store, ear, threads


def test_idle_store_applies_on_the_calling_thread_without_an_fsync(tmp_path):
    entries = log(2)
    store, ear, threads = written(tmp_path, entries)
    fsyncs = store.fsyncs
    store.apply(entries, inline=True)
    assert threads == [threading.current_thread()]
    assert (ear.index, store.fsyncs) == (2, fsyncs)
    assert store.inquire(ear.receipts[0][1][0].key) is not None
    assert store.read_committed(None, 1024)[0] == 2


def test_busy_store_queues_the_entries_in_order(tmp_path):
    entries = log(2)
    store, ear, _ = written(tmp_path, entries)
    entered, release = threading.Event(), threading.Event()
    ear.on_applied = lambda index: (entered.set(), release.wait(WAIT_S))
    store.apply(entries[:1])
    assert entered.wait(WAIT_S)
    store.apply(entries[1:], inline=True)
    assert ear.index == 0
    release.set()
    ear.until(lambda ear: ear.index == 2)
    assert [index for index, _ in ear.receipts] == [1, 2]


def test_inline_apply_does_not_skip_an_audit_that_waits_for_an_index(tmp_path):
    entries = log(3)
    store, ear, _ = written(tmp_path, entries)
    audit = store.audit(2)
    until(lambda: store._rounds._reads and not store._working.locked())
    store.apply(entries, inline=True)
    assert audit.result(WAIT_S).index == 2
    ear.until(lambda ear: ear.index == 3)


def test_inline_apply_error_halts_the_store_before_later_writes(tmp_path, monkeypatch):
    entries = log(3)
    store, ear, _ = written(tmp_path / "node", entries[:2])

    def fail(*_):
        raise StoreDamaged("a bad row")

    with monkeypatch.context() as patch:
        patch.setattr(rounds, "apply_payload", fail)
        store.apply(entries[:1], inline=True)
    store.apply(entries[1:2], inline=True)
    store.write(Write(2, 1, 1, None, (entries[2],)))
    assert "a bad row" in ear.until_failed()
    assert ear.order == ["persisted 1", "failed"]
    _, _, recovered = opened(crash_image(tmp_path / "node", tmp_path / "copy"))
    assert (recovered.end.index, recovered.meta.applied_index) == (2, 0)
