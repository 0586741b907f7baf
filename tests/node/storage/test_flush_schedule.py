"""When the writer flushes the ledger's changed rows."""

from contextlib import closing

from node.replication.interface import Write
from node.storage import recovery
from node.storage.rounds import FLUSH_ROWS, IDLE_FLUSH_ROWS
from tests.node.storage.parts import log, opened
from tests.node.storage.stepped import SteppedStore
from tests.waiting import until

SALES = 32


def test_idle_replicas_of_one_log_flush_early_and_at_different_entries(tmp_path, monkeypatch):
    entries = log(IDLE_FLUSH_ROWS.stop // SALES, commands=SALES)
    flushed_at = set()
    for disk_id in ("a" * 32, "b" * 32, "c" * 32):
        monkeypatch.setattr(recovery.secrets, "token_hex", lambda _, chosen=disk_id: chosen)
        real, _, _ = opened(tmp_path / disk_id)
        rows = real._rounds._idle_flush_rows
        with closing(SteppedStore(tmp_path / f"stepped-{disk_id}", idle_flush_rows=rows)) as store:
            store.write(Write(1, 1, 1, None, tuple(entries)))
            for entry in entries:
                store.apply(entry)
                store.finish()
            flushed_at.add(store.database.meta.applied_index)
    assert len(flushed_at) == 3
    assert min(flushed_at) > 0


def test_flush_that_an_entry_makes_due_does_not_wait_for_the_next_write(tmp_path):
    entries = log(1, commands=IDLE_FLUSH_ROWS.stop)
    store, listener, _ = opened(tmp_path)
    store.write(Write(1, 1, 1, None, tuple(entries)))
    listener.until(lambda heard: heard.number == 1)
    store.apply(entries)
    until(lambda: store._database.meta.applied_index == 1)


def test_busy_writer_puts_off_the_flush_until_it_is_idle(tmp_path):
    entries = log(FLUSH_ROWS // SALES, commands=SALES)
    with closing(SteppedStore(tmp_path, idle_flush_rows=8)) as store:
        store.is_idle = False
        store.write(Write(1, 1, 1, None, tuple(entries)))
        for entry in entries:
            store.apply(entry)
        store.finish()
        assert store.database.meta.applied_index == 0
        store.is_idle = True
        store.finish()
        assert store.database.meta.applied_index == len(entries)
