"""A store returns the space of free pages and stale snapshots, and loses no data by it."""

import random
from contextlib import closing

import pytest

from node.replication.interface import Write
from node.replication.log import Entry
from node.storage import free_pages, snapshot
from node.storage.errors import SnapshotFailed
from node.storage.log_table import log_after
from node.storage.pages import PAGE_BYTES
from node.storage.recovery import set_aside
from node.storage.schema import connect, read_meta, read_transaction
from node.storage.scrub import verify_database
from node.storage.space import allocated_bytes
from tests.node.storage.parts import (
    DATABASE,
    WAIT_S,
    crash_image,
    fetched,
    flip,
    flush,
    log,
    opened,
    pruned_to,
    reopened,
    settle,
    settled_and_flushed,
)
from tests.node.storage.test_deletion import Mirrored
from tests.waiting import until


@pytest.fixture(autouse=True)
def _small_limits(monkeypatch):
    monkeypatch.setattr(free_pages, "KEPT_BYTES", 0)
    monkeypatch.setattr("node.storage.audit_job.INLINE_ROWS", 10**9)


def measured(store):
    store.measure_space()
    return store.space


def return_space(store):
    """Do what a node does every few seconds, and wait for the slice if it starts one."""
    until(lambda: not store._rounds.views.is_wal_pinned)
    store.measure_space()
    store.return_space()
    if store._returning:
        store._returning.exception(WAIT_S)


def with_log(folder):
    store, listener, _ = opened(folder)
    entries = log(40, commands=50)
    settle(store, listener, entries)
    flush(store)
    return store, listener, entries


def prune(store, index):
    store.prune(index)
    pruned_to(store, index)


def test_space_of_a_pruned_log_returns_to_the_file_system(tmp_path):
    store, _, entries = with_log(tmp_path)
    before, allocated = measured(store), allocated_bytes(tmp_path / DATABASE)
    assert 1 < before.log_bytes / sum(len(entry.payload) for entry in entries) < 2
    prune(store, 40)
    return_space(store)
    returned = allocated - allocated_bytes(tmp_path / DATABASE)
    assert returned == pytest.approx(before.log_bytes, rel=0.3)
    assert measured(store).ledger_bytes == pytest.approx(before.ledger_bytes, rel=0.2)
    views = store._rounds.views.opened
    return_space(store)
    assert store._rounds.views.opened == views, "nothing is left to do"


def test_few_free_pages_are_kept_for_new_payments(tmp_path):
    store, _, _ = with_log(tmp_path)
    prune(store, 2)
    return_space(store)
    assert store.space.unreturned_bytes
    assert store._returning is None


def test_free_pages_stay_while_an_earlier_reader_needs_them(tmp_path):
    store, _, entries = with_log(tmp_path)
    with closing(connect(tmp_path / DATABASE, None, 64, readonly=True)) as reader:
        with read_transaction(reader):
            read_meta(reader)
            prune(store, 40)
            return_space(store)
            assert list(log_after(reader, 0)) == entries
        kept = measured(store).unreturned_bytes
        return_space(store)
        assert measured(store).unreturned_bytes < kept / 5


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("seed", range(2))
def test_writer_reuses_pages_while_they_are_punched_and_a_crash_loses_nothing(
    tmp_path, monkeypatch, seed
):
    monkeypatch.setattr("node.storage.database._CHECKPOINT_PAGES", 1)
    rng, folder, punch = random.Random(seed), tmp_path / "live", free_pages.punch_hole
    store, listener, entries = with_log(folder)
    images = {}

    def write_and_punch(*where):
        more = log(2, commands=rng.randrange(1, 80), after=entries[-1])
        settle(store, listener, more, first_number=more[0].index)
        entries.extend(more)
        is_punched = punch(*where)
        images[crash_image(folder, tmp_path / str(len(images)))] = entries[-1]
        return is_punched

    with monkeypatch.context() as patched:
        patched.setattr(free_pages, "punch_hole", write_and_punch)
        for index in (rng.randrange(15, 25), 40):
            prune(store, index)
            return_space(store)
            store._returning.result()
    store.close()
    assert len(images) >= 2
    for image, last in {**images, folder: entries[-1]}.items():
        assert reopened(image).end == last  # a small disk gets every check and scan at once


def test_pass_over_several_trunks_continues_in_the_next_slice(tmp_path, monkeypatch):
    monkeypatch.setattr(free_pages, "SLICE_S", 0)
    monkeypatch.setattr(free_pages, "SLICE_TRUNKS_MIN", 1)
    store, listener, _ = opened(tmp_path)
    (entry,) = log(1)
    store.write(Write(1, 1, 1, None, (Entry(1, 1, b"x" * (10 << 20), entry.hash),)))
    listener.until(lambda each: each.number == 1)
    store.write(Write(2, 1, 1, 0, (entry,)))
    listener.until(lambda each: each.number == 2)
    until(lambda: measured(store).unreturned_bytes)
    left_mib = []
    for _ in range(3):
        return_space(store)
        left_mib.append(round(measured(store).unreturned_bytes / 2**20))
    assert left_mib == [8, 4, 0]


def test_slice_counts_as_maintenance_and_gives_way_to_a_waiting_view(tmp_path, monkeypatch):
    store, listener, entries = with_log(tmp_path)
    prune(store, 40)
    walk, snapshots = free_pages.walk_freelist, []

    def ask_for_a_snapshot_and_walk(read_page):
        until(lambda: store.is_in_maintenance)
        settle(store, listener, log(1, after=entries[-1]), first_number=41)
        snapshots.append(store.make_snapshot())
        until(lambda: any(hold.cancellation for hold in store._rounds.views._holds.copy()))
        return walk(read_page)

    monkeypatch.setattr(free_pages, "walk_freelist", ask_for_a_snapshot_and_walk)
    return_space(store)
    assert isinstance(store._returning.exception(), SnapshotFailed)
    assert snapshots[0].result(WAIT_S).index == 41
    until(lambda: not store.is_in_maintenance)


def test_damaged_freelist_halts_the_store_and_erases_nothing(tmp_path):
    store, _, _ = with_log(tmp_path)
    prune(store, 40)
    store.close()
    store, listener, _ = opened(tmp_path)
    file = tmp_path / DATABASE
    flip(file, (int.from_bytes(file.read_bytes()[32:36], "big") - 1) * PAGE_BYTES + 11)
    content = file.read_bytes()
    return_space(store)
    assert "checksum of page" in listener.until_failed()
    assert file.read_bytes() == content


def shrunk_by_retention(tmp_path):
    """Return a replica with many old sales, and a snapshot that no longer has them."""
    donor, replica = Mirrored(tmp_path / "donor"), Mirrored(tmp_path / "replica")
    for ledger in (donor, replica):
        ledger.next_date()
        for _ in range(4):
            ledger.sell(500, token="old-token")
        ledger.close_all()
    for _ in range(3):
        donor.next_date()
    flush(replica.store)
    return replica, donor.store.make_snapshot().result(WAIT_S)


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("restarts", [False, True])
def test_installation_does_not_rewrite_the_old_ledger_but_still_erases_it(
    tmp_path, monkeypatch, restarts
):
    monkeypatch.setattr(free_pages, "KEPT_BYTES", 10**9)
    replica, made = shrunk_by_retention(tmp_path)
    replica.store.close()
    store, listener, _ = opened(tmp_path / "replica")  # with an empty write-ahead log
    return_space(store)
    store.install(*fetched(store, made, number=99))
    listener.until(lambda each: each.number == 99)
    logged = replica.file.with_name("settlement.db-wal").stat().st_size
    assert logged < replica.file.stat().st_size / 10
    if restarts:
        store.close()
        store, _, _ = opened(tmp_path / "replica")
    return_space(store)
    store.close()
    content = bytearray(replica.file.read_bytes())
    trunk = int.from_bytes(content[32:36], "big")
    del content[(trunk - 1) * PAGE_BYTES : trunk * PAGE_BYTES]  # see docs/integrity.md
    assert b"old-token" not in content
    with closing(connect(replica.file, None, 64, readonly=True)) as reader:
        verify_database(reader)


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("has_holes", [False, True])
def test_only_a_file_system_without_holes_needs_room_to_overwrite_the_old_ledger(
    tmp_path, monkeypatch, has_holes
):
    monkeypatch.setattr("node.storage.database.can_punch_holes", lambda folder: has_holes)
    replica, made = shrunk_by_retention(tmp_path)
    monkeypatch.setattr("node.storage.errors.LOG_BYTES", 0)
    monkeypatch.setattr("node.storage.errors.free_bytes", lambda folder: 3 * made.size)
    if has_holes:
        assert fetched(replica.store, made, number=99)[1].exists()
    else:
        with pytest.raises(OSError, match="installing a snapshot"):
            fetched(replica.store, made, number=99)


def test_snapshot_is_deleted_once_no_peer_could_continue_from_it(tmp_path):
    store, _, _ = settled_and_flushed(tmp_path, 6)
    made = store.make_snapshot().result(WAIT_S)
    prune(store, 5)
    return_space(store)
    assert store.snapshot_file(6, made.hash) == made
    assert store.space.snapshot_bytes >= made.size
    prune(store, 6)
    return_space(store)
    assert store.snapshot_file(6, made.hash) is None
    until(lambda: not measured(store).snapshot_bytes and not made.path.exists())


def test_download_replaces_the_own_snapshot_and_is_deleted_once_it_is_overtaken(tmp_path):
    store, listener, entries = settled_and_flushed(tmp_path, 6)
    made = store.make_snapshot().result(WAIT_S)
    part = store.snapshot_part(7, bytes(32))
    part.write_bytes(b"some")
    until(lambda: not made.path.exists())
    assert snapshot.list_stale_downloads(tmp_path / "disk", 6) == []
    settle(store, listener, log(1, after=entries[-1]), first_number=7)
    until(lambda: store._rounds.applied == 7)  # the write may be confirmed before that
    return_space(store)
    until(lambda: not part.exists())


def test_unlinked_copy_for_a_backup_is_counted_until_it_is_released(tmp_path):
    store, _, _ = settled_and_flushed(tmp_path, 6)
    made, file = store.open_snapshot().result(WAIT_S)
    assert measured(store).snapshot_bytes >= made.size
    snapshot.release(file)
    assert measured(store).snapshot_bytes == 0


def test_snapshots_are_not_archived_with_a_disk(tmp_path):
    store, _, _ = settled_and_flushed(tmp_path, 6)
    store.make_snapshot().result(WAIT_S)
    store.close()
    assert list((set_aside(tmp_path) / snapshot.FOLDER).iterdir()) == []
