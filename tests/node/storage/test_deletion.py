"""SQLite deletes archived rows as the in-memory ledger does, and everything that reads it copes."""

import json
import shutil
from contextlib import closing
from functools import cache
from unittest.mock import Mock

import apsw
import pytest
from msgspec.structs import replace

from node.ledger.apply import apply_payload
from node.ledger.audit import digest
from node.ledger.commands import Service, Type, encode_batch
from node.ledger.horizon import read_horizon
from node.ledger.retention_plan import LAST_KEY
from node.ledger.tables import Table
from node.replication.log import GENESIS_HASH, Entry, chain_hash
from node.storage import ledger_tables, recovery, scrub, snapshot, snapshot_copy
from node.storage.audit_job import AuditJob
from node.storage.comparison import open_ledger
from node.storage.database import Database
from node.storage.errors import StoreRefused
from node.storage.restore import LedgerImage
from node.storage.sales import SalesReader
from tests.node.ledger.retained_days import retained_days
from tests.node.ledger.test_retention import Ageing
from tests.node.storage.parts import (
    DATABASE,
    WAIT_S,
    crash_image,
    fetched,
    flush,
    opened,
    pruned_to,
    settle,
)


@pytest.fixture(autouse=True)
def _audit_without_a_worker(monkeypatch):
    monkeypatch.setattr("node.storage.audit_job.INLINE_ROWS", 10**9)


@cache
def random_payloads():
    return [encode_batch(stamp_ms, tuple(batch)) for stamp_ms, batch in retained_days(1, 200)]


class Mirrored(Ageing):
    """A store that gets the same entries as an in-memory ledger."""

    def __init__(self, folder, **options):
        super().__init__()
        self.file, self.entries = folder / DATABASE, []
        self.store, self.listener, _ = opened(folder, **options)
        self.store.bind_cluster("tokyo")

    def append(self, payload):
        index = len(self.entries) + 1
        before = self.entries[-1].hash if self.entries else GENESIS_HASH
        self.entries.append(Entry(index, 1, payload, chain_hash(before, index, 1, payload)))
        settle(self.store, self.listener, self.entries[-1:], first_number=index)
        return apply_payload(self.storage, index, payload)

    def apply(self, *commands):
        return self.append(encode_batch(self.now_ms, commands))

    def sell(self, count, token="tok", **fields):
        sales = [
            self.command(Service.CREDIT, Type.SALE, terminal=f"T{number % 3}", **fields)
            for number in range(count)
        ]
        self.apply(*(replace(each, card_token=token) for each in sales))

    def close_all(self):
        self.apply(*(self.command(0, Type.CLOSE, terminal=f"T{number}") for number in range(3)))

    def next_date(self):
        """Advance by a date with a retention of one, and delete what may go."""
        self.now_ms += 86_400_000
        self.order(days=1, horizon=self.today)
        self.archive()

    def assert_consistent(self):
        assert self.store.horizon() == self.horizon

    def assert_audited(self, store=None):
        report = (store or self.store).audit(0).result(WAIT_S)
        assert (report.problem, report.ledger_digest) == ("", digest(self.storage))


def routine_audit(store):
    return store.audit(0, AuditJob(incremental=True)).result(WAIT_S)


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("has_view", [False, True])
def test_reads_hide_deleted_rows_whether_or_not_they_are_flushed(tmp_path, has_view):
    ledger, keys = Mirrored(tmp_path, flush_rows=20), set()
    for number, payload in enumerate(random_payloads()):
        if has_view and number % 25 == 0:
            view, _ = ledger.store.open_view().result(WAIT_S)
        ledger.append(payload)
        if has_view and (number % 25 == 12 or payload is random_payloads()[-1]):
            view.close()
        records = dict(ledger.storage.scan(Table.RECORD))
        keys |= records.keys()
        assert ledger.store.read_rows(Table.RECORD, keys) == records
        first = ledger.store.read_range(Table.RECORD, "", LAST_KEY, 3)
        assert list(first.items()) == list(records.items())[:3]
        ledger.assert_consistent()
    assert ledger.horizon.removed > 20
    ledger.assert_audited()


@pytest.mark.soak(ci=True)
def test_a_crash_and_a_restore_both_replay_the_deletions(tmp_path):
    ledger = Mirrored(tmp_path / "live")
    half = len(random_payloads()) // 2
    for payload in random_payloads()[:half]:
        ledger.append(payload)
    backup = shutil.copy(ledger.store.make_snapshot().result(WAIT_S).path, tmp_path / "backup")
    flush(ledger.store)
    removed = ledger.horizon.removed
    for payload in random_payloads()[half:]:
        ledger.append(payload)
    assert 0 < removed < ledger.horizon.removed
    store, _, recovered = opened(crash_image(tmp_path / "live", tmp_path / "crashed"))
    assert (recovered.meta.applied_index, store.horizon().removed) == (half, removed)
    store.apply(ledger.entries[half:])
    ledger.assert_audited(store)
    with closing(LedgerImage(backup)) as image:
        image.replay(ledger.entries[half:])
        report = image.audit()
    assert (report.problem, report.ledger_digest) == ("", routine_audit(store).ledger_digest)


def test_the_routine_audit_starts_again_only_after_a_deletion(tmp_path):
    ledger, before, restarts = Mirrored(tmp_path), (0, 0), 0
    for number, payload in enumerate(random_payloads()):
        ledger.append(payload)
        if number % 4 == 0:
            report, removed = routine_audit(ledger.store), ledger.horizon.removed
            assert report.problem == ""
            assert report.records == len(ledger.keys())
            assert report.since_index == (before[0] if removed == before[1] else 0)
            restarts += removed != before[1]
            before = report.index, removed
    assert restarts > 2
    full = ledger.store.audit(0).result(WAIT_S)
    assert routine_audit(ledger.store).totals_json == full.totals_json


def test_a_snapshot_follows_the_deletions_between_its_views(tmp_path, monkeypatch):
    monkeypatch.setattr(snapshot_copy, "CHUNK_ROWS", 12)
    monkeypatch.setattr(snapshot_copy, "SLICE_S", 0)
    ledger, payloads = Mirrored(tmp_path / "a1"), iter(random_payloads())
    while not ledger.horizon.removed:
        ledger.append(next(payloads))
    refresh, deleted = snapshot_copy._refresh_rows, []

    def continue_during_each_view(connection, changed, last):
        deleted.extend(rowid for rowid in changed.deleted_rowids if rowid <= last)
        for _, payload in zip(range(3), payloads, strict=False):
            ledger.append(payload)
        refresh(connection, changed, last)

    monkeypatch.setattr(snapshot_copy, "_refresh_rows", continue_during_each_view)
    ledger.store.on_snapshot_damaged = damage = Mock()
    made = ledger.store.make_snapshot().result(WAIT_S)
    assert deleted
    damage.assert_not_called()
    other, listener, _ = opened(tmp_path / "a2")
    other.bind_cluster("tokyo")
    other.install(*fetched(other, made, number=1))
    listener.until(lambda seen: seen.number == 1)
    assert other.horizon().removed
    settle(other, listener, ledger.entries[made.index :], first_number=2)
    ledger.assert_audited(other)
    assert routine_audit(other).ledger_digest == routine_audit(ledger.store).ledger_digest


def ledger_whose_newest_rows_are_old(folder):
    """Return a ledger in which deleting the next date frees the highest rowids."""
    ledger = Mirrored(folder)
    ledger.sell(3)
    ledger.close_all()
    for _ in range(2):
        flush(ledger.store)
        ledger.next_date()
    flush(ledger.store)
    ledger.sell(30)
    ledger.close_all()
    ledger.next_date()
    flush(ledger.store)
    return ledger


def last_rowid(ledger):
    flush(ledger.store)
    return ledger.store._database.meta.last_rowid


def test_the_sales_reader_finds_a_terminal_whose_rows_reuse_rowids(tmp_path):
    ledger = ledger_whose_newest_rows_are_old(tmp_path)
    reader, highest, date = SalesReader(ledger.store), last_rowid(ledger), 20300101

    def read(day):
        with reader.open_day("SHOP-1", day) as opened_day:
            return [key for key, _ in opened_day.records]

    old_date = ledger.horizon.date
    assert (len(read(old_date)), read(date)) == (33, [])
    view, _ = ledger.store.open_view().result(WAIT_S)
    with closing(view):  # the deletions stay in memory
        ledger.next_date()
        assert read(old_date) == []
    assert last_rowid(ledger) < highest
    sale = ledger.command(Service.CREDIT, Type.SALE, terminal="NEW", date=date)
    ledger.apply(sale)
    assert last_rowid(ledger) < highest
    assert read(date) == [sale.key]


def test_a_reader_that_began_earlier_sees_the_horizon_of_every_deletion(tmp_path):
    ledger = ledger_whose_newest_rows_are_old(tmp_path)
    key = min(ledger.keys())
    ledger.order(days=1)  # an unflushed horizon that does not cover the key
    with ledger.store._open_rows() as rows:
        flush(ledger.store)
        ledger.next_date()
        flush(ledger.store)
        assert not rows.get(Table.RECORD, [key])
        assert read_horizon(rows).covers(key)


def test_payments_read_no_horizon_from_the_disk(tmp_path, monkeypatch):
    ledger = Mirrored(tmp_path)
    monkeypatch.setattr(ledger_tables, "fetch", fetch := Mock(wraps=ledger_tables.fetch))
    ledger.store.admit([ledger.command(Service.CREDIT, Type.SALE)])
    ledger.sell(3)
    assert {call.args[1] for call in fetch.mock_calls} & {Table.RECORD, Table.HORIZON} == {
        Table.RECORD
    }


def test_the_check_after_a_power_loss_allows_gaps_but_not_a_lost_row(tmp_path, monkeypatch):
    monkeypatch.setattr(recovery, "RECENT_ROWS", 2)
    ledger = ledger_whose_newest_rows_are_old(tmp_path)
    ledger.store.close()
    database = Database(ledger.file.parent)
    try:
        assert database.meta.last_rowid > database.meta.row_count
        recovery.check_recent_rows(database)
        database.connection.execute(
            "DELETE FROM ledger WHERE rowid = ?", [database.meta.last_rowid]
        )
        with pytest.raises(StoreRefused, match="newest row"):
            recovery.check_recent_rows(database)
    finally:
        database.close(tidy=False)


def test_archived_payments_are_not_listed_as_missing(tmp_path):
    ledger = ledger_whose_newest_rows_are_old(tmp_path / "kept")
    ledger.sell(2)
    flush(ledger.store)
    earlier = crash_image(tmp_path / "kept", tmp_path / "earlier") / DATABASE
    ledger.next_date()
    ledger.sell(1)
    ledger.store.close()
    with open_ledger(earlier) as old, open_ledger(ledger.file) as new:
        assert list(old.records_missing_from(new)) == []
        assert len(list(new.records_missing_from(old))) == 1


def test_the_export_has_the_horizon_the_forward_rows_and_whole_receipts(tmp_path):
    ledger = Mirrored(tmp_path)
    for payload in random_payloads():
        ledger.append(payload)
    lines = [json.loads(line) for line in ledger.store.export(0).result(WAIT_S)]
    (horizon,) = (line for line in lines if line["kind"] == "horizon")
    assert (horizon["date"], horizon["removed"]) == (ledger.horizon.date, ledger.horizon.removed)
    forward = [(line["key"], line["of"]) for line in lines if line["kind"] == "forward"]
    assert forward == [(key, key.split(":")[0]) for key, _ in ledger.storage.scan(Table.FORWARD)]
    fields = {name for line in lines if line["kind"] == "record" for name in line}
    assert fields >= {"receipt_state", "sent_at_ms", "totals"}


def test_rowid_ranges_skip_the_gaps():
    with closing(apsw.Connection(":memory:")) as connection:
        connection.execute("CREATE TABLE ledger (key)")
        rowids = [(1,), (10**9,), (10**9 + 1,), (10**12,), (10**15,)]
        connection.executemany("INSERT INTO ledger (rowid) VALUES (?)", rowids)
        ranges = list(ledger_tables.rowid_ranges(connection, 2))
    assert ranges == [(0, 10**9), (10**9, 10**12), (10**12, 10**15)]


def test_the_page_scan_accepts_freed_pages_while_a_reader_holds_a_checkpoint_back(
    stopped, monkeypatch
):
    monkeypatch.setattr(scrub, "verify_database", verify := Mock())
    database = Database(stopped / "disk")
    writer = database.connection
    try:
        writer.execute("PRAGMA secure_delete = on; CREATE TABLE filler (value)").fetchall()
        writer.executemany("INSERT INTO filler VALUES (randomblob(3000))", [()] * 40)
        writer.wal_checkpoint()
        writer.execute("DELETE FROM filler WHERE rowid <= 20")
        with closing(snapshot.freeze(database.file, None)):
            writer.execute("DELETE FROM filler WHERE rowid <= 30")
            writer.wal_checkpoint()  # copies the first zeroed pages, but not the freelist
            scrub.scan_pages(writer, database.page_reader, wal=database.wal)
            verify.assert_not_called()
            scrub.scan_pages(writer, database.page_reader)
            verify.assert_called_once()
    finally:
        database.close(tidy=False)


@pytest.mark.soak(ci=True)
def test_the_file_stops_growing_and_keeps_no_deleted_card_token(tmp_path):
    ledger, sizes = Mirrored(tmp_path), []
    for date in range(12):
        ledger.next_date()
        ledger.sell(150, token=f"token-of-date-{date:02d}")
        ledger.close_all()
        flush(ledger.store)
        ledger.store.prune(len(ledger.entries))
        pruned_to(ledger.store, len(ledger.entries))
        sizes.append(ledger.file.stat().st_size)
    assert sizes[-1] <= 1.1 * sizes[3]
    ledger.next_date()
    ledger.store.close()
    content = ledger.file.read_bytes()
    assert [date for date in range(12) if b"token-of-date-%02d" % date in content] == [11]
    assert bytes(4096) in content
    store, listener, _ = opened(tmp_path)  # a small disk gets every check and scan at once
    ledger.assert_audited(store)
    assert not listener.failures
