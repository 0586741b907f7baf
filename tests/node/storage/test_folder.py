"""Who may open a folder, and what becomes of a disk that is put aside (D6)."""

from __future__ import annotations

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


def test_a_refused_disk_is_kept_and_another_one_made(stopped: Path) -> None:
    database = stopped / "disk" / "settlement.db"
    damaged = b"x" + database.read_bytes()[1:]
    database.write_bytes(damaged)
    with pytest.raises(StoreRefused):
        Store.open(stopped, node="a1")
    kept = set_aside(stopped)
    assert kept == stopped / "aside-1"
    assert (kept / "settlement.db").read_bytes() == damaged
    store, ear, recovered = opened(stopped)
    assert recovered.entries == ()
    settle(store, ear, log(1))
    store.close()
    kept.rename(stopped / "aside-1.for-the-auditors")
    assert set_aside(stopped) == stopped / "aside-2"


def test_there_must_be_a_disk_to_put_aside(tmp_path: Path) -> None:
    with pytest.raises(StoreRefused, match="no data to move aside"):
        set_aside(tmp_path)


def test_a_disk_half_made_was_never_used(tmp_path: Path) -> None:
    (tmp_path / "disk.new").mkdir()
    (tmp_path / "disk.new" / "settlement.db").write_bytes(b"half")
    recovered = reopened(tmp_path)
    assert recovered.entries == ()
    assert not (tmp_path / "disk.new").exists()


def test_a_folder_that_cannot_be_made_is_refused(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(StoreRefused, match="cannot be used"):
        Store.open(tmp_path / "file", node="a1")


def test_a_disk_that_cannot_be_made_leaves_none(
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
    """Files that this process has open, and that have no name."""
    names = [os.path.realpath(each) for each in Path("/proc/self/fd").iterdir()]
    return {Path(name) for name in names if name.endswith("(deleted)")}


def test_what_sqlite_sorts_in_a_file_stands_in_the_folder(stopped: Path) -> None:
    """A container's root is read-only: with no room for that a replica whose ledger is large could
    install no snapshot."""
    store, _, _ = opened(stopped)
    connection = connect(stopped / DATABASE, None, cache_kib=1, readonly=True)
    before, during = unlinked(), set[Path]()

    def look() -> bool:
        during.update(unlinked() - before)
        return False

    connection.set_progress_handler(look, 20_000)
    count = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 200000)"
    connection.execute(f"{count} SELECT i FROM n ORDER BY -i").fetchall()
    connection.close()
    store.close()
    assert {file.parent for file in during} == {stopped / "disk"}
