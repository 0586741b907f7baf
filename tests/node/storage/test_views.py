"""While a view is open, no ledger page enters the write-ahead log."""

import asyncio
import json
import threading
from contextlib import closing

import pytest

from node import audit
from node.ledger.commands import decode_batch
from node.ledger.tables import Table
from node.replication.interface import Write
from node.storage import (
    AuditFailed,
    IndexPassed,
    SnapshotFailed,
    audit_job,
    database,
    scrub,
    snapshot_copy,
    wal_drain,
)
from node.storage.sales import SalesReader
from node.storage.wal import frame_counts
from tests.node.storage.parts import (
    DATABASE,
    WAIT_S,
    crash_image,
    fetched,
    flip,
    flush,
    log,
    opened,
    settle,
)
from tests.waiting import until


@pytest.fixture(autouse=True)
def no_page_scan(monkeypatch):
    monkeypatch.setattr(scrub, "FIRST_PAGE_SCAN_S", 1e6)


class Busy:
    """A store with four flushed entries, which would flush after every further one."""

    def __init__(self, folder, **options):
        self.store, self.listener, _ = opened(folder, flush_rows=2, **options)
        self.store.bind_cluster("tokyo")
        self.entries, self.number = [], 0
        self.pay(4)
        flush(self.store)

    def pay(self, count):
        """Settle more entries, and wait until the writer has had the chance to flush them."""
        more = log(count, after=self.entries[-1] if self.entries else None)
        settle(self.store, self.listener, more, first_number=self.number + 1)
        self.entries += more
        self.number += count + 1
        self.store.write(Write(self.number, 1, 1))
        self.listener.until(lambda seen: seen.number >= self.number)

    @property
    def flushed(self):
        return self.store._database.meta.applied_index

    @property
    def keys(self):
        return [c.key for entry in self.entries for c in decode_batch(entry.payload).commands]

    def export(self):
        lines = self.store.export(0).result(WAIT_S)
        next(lines)
        return lines


def pause_audits(monkeypatch):
    """Make audits wait inside their view; return the events for its start and their release."""
    started, released, run = threading.Event(), threading.Event(), audit_job.AUDITS["full"]

    def paused(view, progress):
        started.set()
        released.wait(WAIT_S)
        return run(view, progress)

    monkeypatch.setitem(audit_job.AUDITS, "full", paused)
    return started, released


@pytest.mark.parametrize("kind", ["export", "sales", "audit", "row scan"])
def test_rows_stay_in_memory_until_the_view_closes(tmp_path, monkeypatch, kind):
    busy = Busy(tmp_path)
    store = busy.store
    if kind == "export":
        close = busy.export().close
    elif kind == "sales":
        close = store.open_view().result(WAIT_S)[0].close
    elif kind == "row scan":
        close = store._hold_for_scan().result(WAIT_S).release
    else:
        started, released = pause_audits(monkeypatch)
        store.audit(0)
        started.wait(WAIT_S)
        close = released.set
    busy.pay(8)
    in_wal = store._database.wal.page_numbers(connection := store._readers._idle.get())
    owners = connection.execute("SELECT pageno, name FROM dbstat").fetchall()
    store._readers._idle.put(connection)
    assert busy.flushed == 4
    assert {name for page, name in owners if page in in_wal} <= {"log", "meta", "sqlite_schema"}
    assert all(map(store.inquire, busy.keys))
    close()
    until(lambda: busy.flushed == 12)


def test_export_that_is_dropped_unread_does_not_hold_rows(tmp_path):
    busy = Busy(tmp_path)
    busy.store.export(0).result(WAIT_S).close()
    busy.pay(2)
    until(lambda: busy.flushed == 6)


def test_export_that_is_cancelled_during_a_read_does_not_hold_rows(tmp_path, monkeypatch):
    busy = Busy(tmp_path)
    started, released = threading.Event(), threading.Event()

    def paused(lines, count):
        started.set()
        released.wait(WAIT_S)
        return [next(lines)]

    async def cancel_export():
        reading = asyncio.ensure_future(anext(audit.export(busy.store, 0)))
        await asyncio.to_thread(started.wait, WAIT_S)
        reading.cancel()
        await asyncio.wait([reading])
        released.set()
        # The cancelled task still refers to the export, so garbage collection cannot close it.
        await asyncio.to_thread(until, lambda: not busy.store._rounds.views)

    monkeypatch.setattr(audit, "islice", paused)
    asyncio.run(cancel_export())
    busy.pay(2)
    until(lambda: busy.flushed == 6)


def test_held_rows_are_flushed_in_small_transactions(tmp_path):
    busy = Busy(tmp_path)
    disk, indexes = busy.store._database, []
    write = disk.flush
    disk.flush = lambda applied, changes: (indexes.append(applied), write(applied, changes))
    with closing(busy.export()):
        for _ in range(6):
            busy.pay(1)
    until(lambda: busy.flushed == 10)
    assert indexes == [5, 6, 7, 8, 9, 10]
    assert busy.store.audit(0).result(WAIT_S).problem == ""


def test_waiting_views_each_see_the_index_that_they_requested(tmp_path):
    busy = Busy(tmp_path)
    with closing(busy.export()):
        audit = busy.store.audit(6)
        busy.pay(4)
        export, snapshot = busy.store.export(0), busy.store.make_snapshot()
        busy.pay(3)
        assert (audit.done(), export.done(), busy.flushed) == (False, False, 4)
    report = audit.result(WAIT_S)
    assert (report.index, report.records, report.problem) == (6, 12, "")
    assert sum(json.loads(line)["kind"] == "record" for line in export.result(WAIT_S)) == 16
    assert snapshot.result(WAIT_S).index == 8


def test_sales_page_during_an_export_includes_the_held_payments(tmp_path):
    busy = Busy(tmp_path)
    with closing(busy.export()):
        busy.pay(8)
        expected = busy.keys
        with SalesReader(busy.store).open_day("M000001", 20261123) as day:
            busy.pay(1)
            assert [key for key, _ in day.records] == expected
            assert len(day.ledger.get(Table.RECORD, busy.keys)) == len(expected)
        with SalesReader(busy.store).open_day("M000002", 20261123) as day:
            assert list(day.records) == []


def test_overlapping_sales_pages_cannot_delay_the_flush_forever(tmp_path):
    busy = Busy(tmp_path)
    with closing(busy.store.open_view().result(WAIT_S)[0]):
        busy.pay(8)
        with pytest.raises(SnapshotFailed, match="busy"):
            busy.store.open_view().result(WAIT_S)
    with closing(busy.store.open_view().result(WAIT_S)[0]) as view:
        assert len(view.rows.get(Table.RECORD, busy.keys)) == 24
        assert busy.flushed > 4


def test_row_scan_gives_way_to_a_waiting_view(tmp_path):
    busy = Busy(tmp_path)
    hold = busy.store._hold_for_scan().result(WAIT_S)
    busy.pay(1)
    audit = busy.store.audit(0)
    until(lambda: hold.cancellation)
    hold.release()
    assert audit.result(WAIT_S).index == 5


def test_export_and_audit_are_cancelled_at_the_memory_limit(tmp_path, monkeypatch):
    busy = Busy(tmp_path, held_rows=10)
    started, released = pause_audits(monkeypatch)
    lines, audit = busy.export(), busy.store.audit(0)
    started.wait(WAIT_S)
    busy.pay(6)
    assert busy.flushed == 4
    released.set()
    with pytest.raises(SnapshotFailed, match="held_rows"):
        next(lines)
    with pytest.raises(AuditFailed, match="held_rows"):
        audit.result(WAIT_S)
    until(lambda: busy.flushed == 10)
    assert busy.listener.failures == []


def test_snapshot_finishes_although_more_rows_change_than_may_be_held(tmp_path, monkeypatch):
    monkeypatch.setattr(snapshot_copy, "CHUNK_ROWS", 7)
    monkeypatch.setattr(snapshot_copy, "SLICE_S", 1e6)
    busy = Busy(tmp_path / "a1", held_rows=2)
    busy.pay(16)
    refresh = snapshot_copy._refresh_rows

    def pay_during_each_view(*arguments):
        busy.pay(1)  # also changes the terminal's totals, which the first view has copied
        refresh(*arguments)

    monkeypatch.setattr(snapshot_copy, "_refresh_rows", pay_during_each_view)
    damage = []
    busy.store.on_snapshot_damaged = damage.append
    made = busy.store.make_snapshot().result(WAIT_S)
    assert (made.index > 24, damage) == (True, [])
    other = Busy(tmp_path / "a2")
    other.store.install(*fetched(other.store, made, number=99))
    other.listener.until(lambda heard: heard.number == 99)
    settle(other.store, other.listener, busy.entries[made.index :], first_number=100)
    assert other.store.audit(0).result(WAIT_S) == busy.store.audit(0).result(WAIT_S)


def test_snapshot_install_cancels_open_views_and_fails_waiting_audits(tmp_path, donor):
    busy = Busy(tmp_path)
    lines, audit = busy.export(), busy.store.audit(5)
    busy.pay(2)
    busy.store.install(*fetched(busy.store, donor[0], number=99))
    with pytest.raises(IndexPassed):
        audit.result(WAIT_S)
    with pytest.raises(SnapshotFailed, match="replaced"):
        next(lines)
    assert busy.store.audit(0).result(WAIT_S).ledger_digest == donor[1].ledger_digest


def test_crash_with_held_rows_loses_no_payment(tmp_path):
    busy = Busy(tmp_path / "live")
    with closing(busy.export()):
        busy.pay(8)
        image = crash_image(tmp_path / "live", tmp_path / "image")
    store, _, recovered = opened(image)
    store.apply([each for each in recovered.entries if each.index > recovered.meta.applied_index])
    assert store.audit(12).result(WAIT_S) == busy.store.audit(12).result(WAIT_S)


def test_writer_continues_while_another_thread_checkpoints_the_backlog(tmp_path, monkeypatch):
    monkeypatch.setattr(database, "_CHECKPOINT_PAGES", 4)
    busy, copy_frames = Busy(tmp_path), wal_drain._copy_frames
    started, released = threading.Event(), threading.Event()

    def paused(*arguments):
        started.set()
        released.wait(WAIT_S)
        return copy_frames(*arguments)

    monkeypatch.setattr(wal_drain, "_copy_frames", paused)
    with closing(busy.export()):
        busy.pay(8)
    assert started.wait(WAIT_S)
    busy.pay(2)
    with busy.store._readers.borrow() as connection:
        frames, copied = frame_counts(connection)
    released.set()
    assert frames - copied >= 10
    until(lambda: busy.flushed == 14)


def test_damaged_frame_in_the_backlog_of_a_view_halts_the_store(tmp_path, monkeypatch):
    monkeypatch.setattr(database, "_CHECKPOINT_PAGES", 4)
    busy, wal = Busy(tmp_path), tmp_path / f"{DATABASE}-wal"
    with closing(busy.export()):
        busy.pay(8)
        flip(wal, wal.read_bytes().index(busy.entries[-1].payload))
    assert "write-ahead log" in busy.listener.until_failed()
