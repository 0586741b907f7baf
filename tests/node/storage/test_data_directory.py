"""Locking and creating a data directory, and setting a damaged disk aside (D6)."""

import errno
import os
from pathlib import Path

import pytest

from node.storage import Store, StoreRefused, set_aside
from node.storage.schema import connect
from tests.node.storage.parts import DATABASE, log, opened, reopened, settle


def test_two_stores_cannot_open_one_folder(tmp_path: Path) -> None:
    store, _, _ = opened(tmp_path)
    with pytest.raises(StoreRefused, match="in use by another process"):
        Store.open(tmp_path, node="a1")
    with pytest.raises(StoreRefused, match="in use by another process"):
        set_aside(tmp_path)
    store.close()
    reopened(tmp_path)


def test_archiving_a_damaged_disk_keeps_its_files_and_allows_a_new_disk(stopped: Path) -> None:
    database = stopped / "disk" / "settlement.db"
    damaged = b"x" + database.read_bytes()[1:]
    database.write_bytes(damaged)
    with pytest.raises(StoreRefused):
        Store.open(stopped, node="a1")
    kept = set_aside(stopped)
    assert kept == stopped / "aside-1"
    assert (kept / "settlement.db").read_bytes() == damaged
    store, listener, recovered = opened(stopped)
    assert recovered.entries == ()
    settle(store, listener, log(1))
    store.close()
    kept.rename(stopped / "aside-1.for-the-auditors")
    assert set_aside(stopped) == stopped / "aside-2"


def test_archiving_a_disk_fails_if_the_data_directory_is_empty(tmp_path: Path) -> None:
    with pytest.raises(StoreRefused, match="no data to move aside"):
        set_aside(tmp_path)


def test_partially_created_disk_is_discarded_at_start(tmp_path: Path) -> None:
    (tmp_path / "disk.new").mkdir()
    (tmp_path / "disk.new" / "settlement.db").write_bytes(b"half")
    recovered = reopened(tmp_path)
    assert recovered.entries == ()
    assert not (tmp_path / "disk.new").exists()


def test_store_refuses_a_data_directory_that_is_a_file(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(StoreRefused, match="cannot be used"):
        Store.open(tmp_path / "file", node="a1")


def test_failed_disk_creation_leaves_no_disk_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def no_room(*_: object) -> None:
        raise OSError(errno.ENOSPC, "no space left on device")

    with monkeypatch.context() as patched:
        patched.setattr("node.storage.hard_state.create", no_room)
        with pytest.raises(StoreRefused, match=r"cannot create the data files.*no space left"):
            Store.open(tmp_path, node="a1")
    assert not (tmp_path / "disk").exists()
    reopened(tmp_path)


def unlinked() -> set[Path]:
    """Return the deleted files that this process still has open."""
    names = [os.path.realpath(each) for each in Path("/proc/self/fd").iterdir()]
    return {Path(name) for name in names if name.endswith("(deleted)")}


@pytest.mark.soak(ci=True)
def test_sqlite_temporary_files_are_created_in_the_data_directory(stopped: Path) -> None:
    """SQLite puts its temporary files in the node's data directory, not in a system one.

    A container's root is read-only, and installing a large snapshot needs temporary files.
    """
    store, _, _ = opened(stopped)
    connection = connect(stopped / DATABASE, None, cache_kib=1, readonly=True)
    before, during = unlinked(), set[Path]()

    def look() -> bool:
        """Record the temporary files that SQLite has open, without interrupting its query."""
        during.update(unlinked() - before)
        return False

    connection.set_progress_handler(look, 20_000)
    count = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 200000)"
    connection.execute(f"{count} SELECT i FROM n ORDER BY -i").fetchall()
    connection.close()
    store.close()
    assert {file.parent for file in during} == {stopped / "disk"}
