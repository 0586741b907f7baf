"""Damage that page checksums cannot show is found before the data is used or sent."""

import random
from contextlib import closing

import apsw
import pytest

from node.replication.interface import HaltCause
from node.storage import DAMAGED, StoreFailed, recovery, scrub, snapshot_check
from node.storage.errors import StoreDamaged
from node.storage.pages import PAGE_BYTES, PageReader
from node.storage.snapshot import freeze
from node.storage.wal import WriteAheadLog, frame_counts
from tests.node.storage.parts import (
    DATABASE,
    WAIT_S,
    await_pass,
    flip,
    log,
    opened,
    settle,
    settled_and_flushed,
)
from tests.node.storage.test_scrub import opens_with_full_scan

WAL = f"{DATABASE}-wal"


@pytest.fixture(autouse=True)
def no_scans(monkeypatch):
    """Postpone the first background page scan beyond the end of the test."""
    monkeypatch.setattr(scrub, "FIRST_PAGE_SCAN_S", 1e6)


def execute(folder, statement):
    """Change the database with SQL, so that its page checksums stay valid.

    Faulty memory or a lost write leaves such a change.
    """
    with closing(apsw.Connection(str(folder / DATABASE))) as connection:
        connection.execute(statement).fetchall()


@pytest.mark.parametrize(
    "damage",
    [
        "UPDATE log SET payload = x'00' WHERE idx = 4",
        "UPDATE log SET hash = zeroblob(32) WHERE idx = 3",
        "DELETE FROM log WHERE idx = 4",
        "DELETE FROM log WHERE idx = 6",
    ],
)
@pytest.mark.parametrize("reader", ["peer", "backup"])
def test_damaged_log_entry_halts_the_store_instead_of_being_sent(tmp_path, damage, reader):
    store, listener, _ = settled_and_flushed(tmp_path, 8)
    execute(tmp_path, damage)
    with pytest.raises(StoreFailed):
        store.read_log(4, 10**6) if reader == "peer" else store.read_committed(3, 10**6)
    assert listener.until_failed().startswith(DAMAGED)
    assert listener.cause is HaltCause.DAMAGED


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    "damage",
    ["UPDATE ledger SET value = x'00' WHERE rowid = 2", "DELETE FROM ledger WHERE rowid = 2"],
)
@pytest.mark.parametrize(("reader", "inline_bytes"), [("peer", 0), ("backup", 10**9)])
def test_damaged_row_halts_the_store_instead_of_entering_a_snapshot(
    tmp_path, monkeypatch, damage, reader, inline_bytes
):
    monkeypatch.setattr(snapshot_check, "INLINE_BYTES", inline_bytes)
    store, listener, _ = settled_and_flushed(tmp_path, 4)
    execute(tmp_path, damage)
    with pytest.raises(StoreFailed):
        (store.make_snapshot() if reader == "peer" else store.open_snapshot()).result(WAIT_S)
    assert listener.until_failed().startswith(DAMAGED)
    assert listener.cause is HaltCause.DAMAGED
    assert not list(tmp_path.glob("disk/snapshots/*"))


def test_intact_snapshot_passes_verification_in_a_worker_process(tmp_path, monkeypatch):
    monkeypatch.setattr(snapshot_check, "INLINE_BYTES", 0)
    store, _, _ = settled_and_flushed(tmp_path, 4)
    assert store.make_snapshot().result(WAIT_S).index == 4


def test_checkpoint_of_a_damaged_wal_frame_halts_the_store(tmp_path):
    """A corrupt write-ahead log frame stops the store before it is copied to the database."""
    store, listener, _ = opened(tmp_path)
    settle(store, listener, log(4))
    flip(tmp_path / WAL, 32 + 24 + 2000)
    store.export(0)  # flushes the ledger, and so causes a checkpoint
    assert "write-ahead log" in listener.until_failed()


def test_audit_halts_the_store_before_using_a_damaged_wal_frame(tmp_path):
    store, listener, entries = settled_and_flushed(tmp_path, 4)
    flip(tmp_path / WAL, (tmp_path / WAL).read_bytes().rindex(entries[-1].payload) + 40, 0x80)
    with pytest.raises(StoreFailed):
        store.audit(0).result(WAIT_S)
    assert listener.until_failed().startswith(DAMAGED)
    assert listener.cause is HaltCause.DAMAGED


@pytest.mark.parametrize("seed", range(5))
def test_wal_check_fails_only_for_frame_ranges_that_include_the_damaged_frame(tmp_path, seed):
    draw = random.Random(seed)
    with closing(apsw.Connection(str(tmp_path / "db"))) as connection:
        connection.execute("PRAGMA journal_mode = WAL; CREATE TABLE t (a)").fetchall()
        connection.execute("INSERT INTO t VALUES (?)", (draw.randbytes(300 * PAGE_BYTES),))
        frames, _ = frame_counts(connection)
        with closing(WriteAheadLog(connection)) as wal:
            wal.check_committed(connection)
            frame = draw.randrange(frames - 1)
            size = 24 + PAGE_BYTES
            flip(tmp_path / "db-wal", 32 + frame * size + draw.randrange(24 if seed % 2 else size))
            wal.check_frames(connection, 0, frame)
            wal.check_frames(connection, frame + 2, frames)
            with pytest.raises(StoreDamaged):
                wal.check_frames(connection, draw.randint(0, frame), frames)


def test_wal_check_finds_damage_in_each_frame_of_several_chunks(tmp_path):
    with closing(apsw.Connection(str(tmp_path / "db"))) as connection:
        connection.execute("PRAGMA journal_mode = WAL; CREATE TABLE t (a)").fetchall()
        connection.execute("INSERT INTO t VALUES (?)", (bytes(70 * PAGE_BYTES),))
        with closing(WriteAheadLog(connection)) as wal:
            for frame in range(frame_counts(connection)[0]):
                offset = 32 + frame * (24 + PAGE_BYTES) + 1000
                flip(tmp_path / "db-wal", offset)
                with pytest.raises(StoreDamaged):
                    wal.check_committed(connection)
                flip(tmp_path / "db-wal", offset)
            wal.check_committed(connection)


def test_dropped_wal_transaction_forces_a_full_scan_at_start(tmp_path, monkeypatch):
    """If SQLite drops a corrupt write-ahead log transaction, startup checks the whole database.

    A checkpoint had copied it, so the frames before it would be laid over newer pages.
    """
    monkeypatch.setattr(recovery, "READ_AT_ONCE_BYTES", 0)
    store, _, _ = settled_and_flushed(tmp_path, 4)
    store._failure = "killed"  # so that it closes without a checkpoint
    store.close()
    flip(tmp_path / WAL, (tmp_path / WAL).stat().st_size - 100)
    assert opens_with_full_scan(tmp_path)


def test_page_scan_repeats_and_halts_the_store_on_later_damage(tmp_path, monkeypatch):
    """The background check of database pages repeats, and stops the store on a later bit flip."""
    monkeypatch.setattr(scrub, "FIRST_PAGE_SCAN_S", 0.01)
    monkeypatch.setattr(scrub, "PAGE_SCAN_PAUSE_S", 0.01)
    store, listener, _ = settled_and_flushed(tmp_path, 12)
    await_pass(store._scanners[1], 3)
    assert listener.failures == []
    flip(tmp_path / DATABASE, (tmp_path / DATABASE).stat().st_size - 2000)
    assert listener.until_failed().startswith(DAMAGED)
    assert listener.cause is HaltCause.DAMAGED


def test_page_scan_rechecks_ledger_pages_that_a_reader_keeps_in_the_wal(tmp_path, monkeypatch):
    """The background check also covers data that another program keeps in the write-ahead log."""
    monkeypatch.setattr(scrub, "PAGE_SCAN_PAUSE_S", 0.0)
    store, listener, entries = settled_and_flushed(tmp_path, 4)
    older = freeze(tmp_path / DATABASE, None)
    settle(store, listener, log(2, after=entries[-1]), first_number=5)
    store.audit(0).result(WAIT_S)
    scanner, pauses = store._scanners[1], []

    def damage_after_the_first_check(seconds):
        if not pauses:
            flip(tmp_path / WAL, 32 + 24 + 2000)
        pauses.append(seconds)

    scanner._sleep = damage_after_the_first_check
    with closing(older), pytest.raises(StoreDamaged, match="write-ahead log"):
        scanner._scan(apsw.Connection(str(tmp_path / DATABASE), flags=apsw.SQLITE_OPEN_READONLY))


def test_row_scan_repeats_and_halts_the_store_on_later_damage(tmp_path, monkeypatch):
    """The background check of ledger rows repeats, and stops the store when a row goes missing."""
    monkeypatch.setattr(scrub, "SCRUB_PAUSE_S", 0.01)
    monkeypatch.setattr(scrub, "SHARE", 1.0)
    store, listener, _ = settled_and_flushed(tmp_path, 12)
    await_pass(store._scanners[0], 2)
    execute(tmp_path, "DELETE FROM ledger WHERE rowid = 7")
    assert "a row is missing or stale" in listener.until_failed()


def test_page_scan_sleeps_in_proportion_to_the_bytes_read(stopped):
    """The background disk check limits itself to the configured bytes per second."""
    store, _, _ = opened(stopped, scrub_bytes_s=PAGE_BYTES)
    scanner, pauses = store._scanners[1], []
    scanner._sleep = pauses.append
    with closing(apsw.Connection(str(stopped / DATABASE))) as connection:
        scanner._scan(connection)
    assert sum(pauses) == (stopped / DATABASE).stat().st_size / PAGE_BYTES


def test_page_scan_ignores_a_read_that_overlaps_a_write(stopped):
    """The background disk check rereads a half-written page instead of reporting corruption."""

    class TornOnce(PageReader):
        reads = 0

        def read(self, first):
            """Return a torn page on the first read, and the real pages afterwards."""
            self.reads += 1
            return [b"torn" * 1024] if self.reads == 1 else super().read(first)

    with closing(TornOnce(stopped / DATABASE)) as reader:
        scrub.scan_pages(apsw.Connection(":memory:"), reader)
    assert reader.reads > 2
