"""When the writer flushes the ledger's changed rows."""

from contextlib import closing

from node.replication.interface import Write
from node.storage import recovery
from node.storage.database import Database
from node.storage.requests import Apply
from node.storage.rounds import FLUSH_ROWS, IDLE_FLUSH_ROWS, WriteScheduler
from node.storage.schema import connect, read_meta
from tests.node.storage.parts import DATABASE, RecordingListener, log, opened

SALES = 32


def flushed_index(folder):
    with closing(connect(folder / DATABASE, None, 64, readonly=True)) as connection:
        return read_meta(connection).applied_index


def test_idle_replicas_of_one_log_flush_early_and_at_different_entries(tmp_path, monkeypatch):
    entries = log(IDLE_FLUSH_ROWS.stop // SALES, commands=SALES)
    flushed_at = set()
    for disk_id in ("a" * 32, "b" * 32, "c" * 32):
        monkeypatch.setattr(recovery.secrets, "token_hex", lambda _, chosen=disk_id: chosen)
        store, listener, _ = opened(tmp_path / disk_id)
        store.write(Write(1, 1, 1, None, tuple(entries)))
        for entry in entries:
            store.apply([entry])
            listener.until(lambda heard, index=entry.index: heard.index == index)
            with store._working:  # the writer has finished its round
                pass
        flushed_at.add(flushed_index(tmp_path / disk_id))
    assert len(flushed_at) == 3
    assert min(flushed_at) > 0


def test_busy_writer_puts_off_the_flush_until_it_is_idle(tmp_path):
    entries = tuple(log(FLUSH_ROWS // SALES, commands=SALES))
    database = Database(recovery.make_disk(tmp_path))
    is_idle = False
    scheduler = WriteScheduler(database, database.meta.base, 0, lambda: is_idle, idle_flush_rows=8)
    scheduler.listener = RecordingListener()
    try:
        for step in scheduler.work([Write(1, 1, 1, None, entries), Apply(entries)]):
            step()
        assert flushed_index(tmp_path) == 0
        is_idle = True
        for step in scheduler.work([]):
            step()
        assert flushed_index(tmp_path) == len(entries)
    finally:
        database.close(tidy=True)
