"""Applying entries on the caller's thread while the writer is idle."""

import threading

from node.replication.interface import Write
from node.storage import rounds
from node.storage.errors import StoreDamaged
from tests.node.storage.parts import WAIT_S, crash_image, log, opened
from tests.waiting import until


def written(folder, entries):
    """A store whose writer is idle, and the threads on which it reports applied entries."""
    store, listener, _ = opened(folder)
    threads = []
    listener.on_applied = lambda index: threads.append(threading.current_thread())
    store.write(Write(1, 1, 1, None, tuple(entries)))
    listener.until(lambda listener: listener.number == 1)
    until(lambda: not store._working.locked())
    return store, listener, threads


def test_idle_store_applies_on_the_calling_thread_without_an_fsync(tmp_path):
    """An idle store applies committed entries directly, with no thread switch or fsync."""
    entries = log(2)
    store, listener, threads = written(tmp_path, entries)
    fsyncs = store.fsyncs
    store.apply(entries, inline=True)
    assert threads == [threading.current_thread()]
    assert (listener.index, store.fsyncs) == (2, fsyncs)
    assert store.inquire(listener.receipts[0][1][0].key) is not None
    assert store.read_committed(None, 1024)[0] == 2


def test_flush_that_an_inline_apply_makes_due_does_not_wait_for_the_next_write(tmp_path):
    entries = log(1, commands=rounds.IDLE_FLUSH_ROWS.stop)
    store, _, threads = written(tmp_path, entries)
    fsyncs = store.fsyncs
    store.apply(entries, inline=True)
    assert threads == [threading.current_thread()]
    until(lambda: store.fsyncs > fsyncs)


def test_busy_store_queues_the_entries_in_order(tmp_path):
    """While the store is applying one entry, the next is queued and applied after it."""
    entries = log(2)
    store, listener, _ = written(tmp_path, entries)
    entered, release = threading.Event(), threading.Event()
    listener.on_applied = lambda index: (entered.set(), release.wait(WAIT_S))
    store.apply(entries[:1])
    assert entered.wait(WAIT_S)
    store.apply(entries[1:], inline=True)
    assert listener.index == 0
    release.set()
    listener.until(lambda listener: listener.index == 2)
    assert [index for index, _ in listener.receipts] == [1, 2]


def test_audit_sees_its_requested_index_even_if_entries_are_applied_inline(tmp_path):
    """An audit stops at its exact log index even if entries bypass the writer thread."""
    entries = log(3)
    store, listener, _ = written(tmp_path, entries)
    audit = store.audit(2)
    until(lambda: store._rounds._reads and not store._working.locked())
    store.apply(entries, inline=True)
    assert audit.result(WAIT_S).index == 2
    listener.until(lambda listener: listener.index == 3)


def test_error_applying_an_entry_inline_halts_the_store_before_later_writes(tmp_path, monkeypatch):
    entries = log(3)
    store, listener, _ = written(tmp_path / "node", entries[:2])

    def fail(*_):
        """Raise `StoreDamaged`, as reading a corrupt row would."""
        raise StoreDamaged("a bad row")

    with monkeypatch.context() as patch:
        patch.setattr(rounds, "apply_payload", fail)
        store.apply(entries[:1], inline=True)
    store.apply(entries[1:2], inline=True)
    store.write(Write(2, 1, 1, None, (entries[2],)))
    assert "a bad row" in listener.until_failed()
    assert listener.order == ["persisted 1", "failed"]
    _, _, recovered = opened(crash_image(tmp_path / "node", tmp_path / "copy"))
    assert (recovered.end.index, recovered.meta.applied_index) == (2, 0)
