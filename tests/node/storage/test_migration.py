"""Page checksums are added to a released disk, and again after a rollback."""

import json
import os
import tarfile
from contextlib import closing
from pathlib import Path

import apsw
import pytest

from node.storage import (
    Store,
    StoreCorrupt,
    StoreFull,
    StoreRefused,
    errors,
    hard_state,
    migration,
    pages,
)
from node.storage.faults import DiskFaults
from tests.node.storage.parts import DATABASE, WAIT_S, flip, log, opened, reopened, settle

FIXTURES = Path(__file__).parent / "fixtures"
MIGRATED = "added page checksums"


def unpack(name, folder):
    with tarfile.open(FIXTURES / f"{name}.tar.xz") as archive:
        archive.extractall(folder)
    return folder


@pytest.fixture
def released(tmp_path):
    """Unpack a data directory that release 9fc186a wrote without page checksums."""
    return unpack("disk-9fc186a", tmp_path)


def assert_same_answers(store, folder):
    """Assert that the store returns the fixture's reference numbers and passes an audit."""
    expected = json.loads((folder / "rrns.json").read_text())
    assert len(expected) > 40
    assert {key: store.inquire(key).receipt.rrn for key in expected} == expected
    assert store.audit(0).result(WAIT_S).problem == ""


def files(folder):
    """Return the contents of the database and the high-water file, by name."""
    names = ("settlement.db", "high-water")
    return {name: (folder / "disk" / name).read_bytes() for name in names}


def run_earlier_release(folder):
    """Writes as a release without checksums does: a slot without its trailer, then pages."""
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(hard_state, "_encode_trailer", lambda body, checksum_format: b"")
        with closing(hard_state.HighWater(folder / "disk/high-water", DiskFaults(None))) as record:
            record.record_state(hard_state.DOUBTED)
    with closing(apsw.Connection(str(folder / DATABASE), vfs=pages.PLAIN_VFS)) as connection:
        assert connection.pragma("user_version") == 1
        connection.execute("REINDEX").fetchall()


def test_disk_from_an_earlier_release_is_migrated_to_page_checksums_once(released):
    store, _, recovered = opened(released)
    assert MIGRATED in recovered.notes[0]
    assert store.has_checksums
    assert_same_answers(store, released)
    store.close()
    assert reopened(released).notes == ()
    assert not list(released.glob("disk/*.new*"))


def test_database_larger_than_the_cache_gets_a_checksum_in_every_page(tmp_path, monkeypatch):
    monkeypatch.setattr(migration, "_CACHE_KIB", 16)
    store, listener, _ = opened(tmp_path)
    settle(store, listener, log(40, commands=250))
    store.close()
    run_earlier_release(tmp_path)
    assert (tmp_path / DATABASE).stat().st_size > 3_000_000  # SQLite's default cache is 2 MB
    assert MIGRATED in reopened(tmp_path).notes[0]  # a start scans every page of a small file


def test_page_checksum_format_1_opens_without_migration(tmp_path):
    store, _, recovered = opened(unpack("page-checksums-1", tmp_path))
    assert recovered.notes == ()
    assert store.has_checksums
    assert_same_answers(store, tmp_path)


def test_checksum_migration_keeps_entries_of_the_write_ahead_log(crashed):
    expected = log(12)
    (crashed / "disk/high-water").unlink()
    with closing(apsw.Connection(str(crashed / DATABASE), flags=apsw.SQLITE_OPEN_READONLY)) as db:
        disk_id = json.loads(db.execute("SELECT state FROM meta").get)["disk_id"]
    mark = hard_state.Mark(disk_id, 1, 12, expected[-1].hash)
    hard_state.create(crashed / "disk/high-water", mark, has_checksums=False)
    recovered = reopened(crashed)
    assert MIGRATED in recovered.notes[0]
    assert list(recovered.entries) == expected


def test_checksum_migration_refuses_a_damaged_index_and_changes_nothing(released):
    key = max(json.loads((released / "rrns.json").read_text())).encode()
    content, at = (released / DATABASE).read_bytes(), -1
    while content[(at := content.index(key, at + 1)) // 4096 * 4096] not in (0x0A, 0x02):
        pass
    flip(released / DATABASE, at + len(key) - 1)
    before = files(released)
    with pytest.raises(StoreCorrupt, match="missing from the index"):
        Store.open(released, node="a1")
    assert files(released) == before
    assert not list(released.glob("disk/*.new*"))


@pytest.mark.parametrize(
    "step", ["os.fsync", "pathlib.Path.rename", "node.storage.hard_state.HighWater._write_slot"]
)
def test_interrupted_checksum_migration_is_repeated_at_the_next_start(released, monkeypatch, step):
    def interrupt(*arguments):
        raise KeyboardInterrupt

    with monkeypatch.context() as patched:
        patched.setattr(step, interrupt)
        with pytest.raises(KeyboardInterrupt):
            Store.open(released, node="a1")
    (released / f"{DATABASE}.new").write_bytes(b"left by a kill")
    store, _, recovered = opened(released)
    assert MIGRATED in recovered.notes[0]
    assert_same_answers(store, released)


def test_checksum_migration_runs_again_after_an_earlier_release_wrote_to_the_disk(released):
    reopened(released)
    run_earlier_release(released)
    store, _, recovered = opened(released)
    assert MIGRATED in recovered.notes[0]
    assert_same_answers(store, released)


def test_node_runs_without_checksums_if_there_is_no_space_to_migrate(released, monkeypatch):
    with monkeypatch.context() as patched:
        patched.setattr(errors, "free_bytes", lambda folder: errors.LOG_BYTES + 1)
        store, listener, recovered = opened(released)
        assert "page checksums are off" in recovered.notes[0]
        assert not store.has_checksums
        assert_same_answers(store, released)
        settle(store, listener, log(1, epoch=recovered.meta.promised, after=recovered.end))
        store.close()
    assert MIGRATED in reopened(released).notes[0]


def test_node_waits_for_disk_space_to_rewrite_outdated_page_checksums(released, monkeypatch):
    reopened(released)
    run_earlier_release(released)
    monkeypatch.setattr(errors, "free_bytes", lambda folder: errors.LOG_BYTES + 1)
    with pytest.raises(StoreFull):
        Store.open(released, node="a1")


def test_newer_checksum_format_is_refused_but_not_reported_as_corruption(released, monkeypatch):
    with monkeypatch.context() as patched:
        patched.setattr(pages, "FORMAT_VERSION", 2)
        reopened(released)
    with pytest.raises(StoreRefused, match="is in format 2") as refused:
        Store.open(released, node="a1")
    assert not isinstance(refused.value, StoreCorrupt)


def test_database_header_that_disables_checksums_is_reported_as_corruption(stopped):
    with (stopped / DATABASE).open("r+b") as file:
        os.pwrite(file.fileno(), b"\0", 20)
    with pytest.raises(StoreCorrupt):
        Store.open(stopped, node="a1")
