"""The repair of a disk that an ordinary SQLite library has checkpointed."""

import random
import shutil
from contextlib import closing, suppress
from pathlib import Path

import apsw
import pytest

from kessai_wire.control_pb2 import NodeStatus
from node.embedded.status import add_damage
from node.storage import StoreCorrupt, StoreFull, StoreRefused, errors, set_aside
from node.storage.pages import PLAIN_VFS
from node.storage.recovery import WARNING_FILE
from node.storage.repair import repair_page_checksums
from tests.node.storage.parts import DATABASE, WAIT_S, crash_image, flip, opened, reopened


def run_in_shell(folder, statement="SELECT count(*) FROM log"):
    with closing(apsw.Connection(str(folder / DATABASE), vfs=PLAIN_VFS)) as connection:
        connection.execute(statement).fetchall()


def contents(disk):
    return [(disk / name).read_bytes() for name in ("settlement.db", "high-water")]


def audited(folder):
    """Apply the whole log, and return the disk's id and an audit's report."""
    store, _, recovered = opened(folder)
    with closing(store):
        store.apply([e for e in recovered.entries if e.index > recovered.meta.applied_index])
        return recovered.meta.disk_id, store.audit(0).result(WAIT_S)


def test_repair_restores_the_same_replica_and_keeps_the_original(crashed, tmp_path):
    expected = audited(shutil.copytree(crashed, tmp_path / "untouched"))
    assert "-readonly" in (crashed / "disk" / WARNING_FILE).read_text()
    run_in_shell(crashed)
    with pytest.raises(StoreCorrupt) as refusal:
        reopened(crashed)
    add_damage(status := NodeStatus(node="a1"), str(refusal.value), "")
    assert "kessai new-disk a1 --repair-checksums" in status.reason
    original = contents(crashed / "disk")
    assert contents(repair_page_checksums(crashed)) == original
    assert audited(crashed) == expected


def test_repair_includes_entries_that_are_still_in_the_wal(crashed):
    repair_page_checksums(crashed)
    assert reopened(crashed).end.index == 12


@pytest.mark.parametrize(
    "damage",
    [
        "UPDATE log SET payload = x'00' WHERE idx = 2",
        "UPDATE log SET payload = x'00' WHERE idx = 11",
        "DELETE FROM log WHERE idx = 12",
        "UPDATE ledger SET value = x'00' WHERE rowid = 2",
        "DELETE FROM ledger WHERE rowid = 2",
        "UPDATE meta SET crc = 1",
        "DROP TABLE ledger",
    ],
)
def test_repair_refuses_other_damage_and_changes_nothing(crashed, damage):
    run_in_shell(crashed, damage)
    original = contents(crashed / "disk")
    with pytest.raises(StoreCorrupt, match="more than page checksums"):
        repair_page_checksums(crashed)
    assert contents(crashed / "disk") == original
    assert sorted(each.name for each in crashed.iterdir()) == ["disk", "lock"]


def test_repair_never_accepts_a_flipped_bit_that_changes_the_data(crashed, tmp_path):
    expected = audited(shutil.copytree(crashed, tmp_path / "untouched"))
    run_in_shell(crashed)
    used = [at for at, byte in enumerate((crashed / DATABASE).read_bytes()) if byte]
    repaired = 0
    for offset in random.Random(1).sample(used, 30):
        folder = shutil.copytree(crashed, tmp_path / str(offset))
        flip(folder / DATABASE, offset, 1 << offset % 8)
        with suppress(StoreRefused):
            repair_page_checksums(folder)
            repaired += 1
        if (folder / "aside-1").exists():
            assert audited(folder) == expected, offset
    assert repaired < 15


def test_repair_refuses_a_disk_that_is_in_use_or_full(crashed, monkeypatch):
    with closing(opened(crashed)[0]), pytest.raises(StoreRefused, match="in use"):
        repair_page_checksums(crashed)
    monkeypatch.setattr(errors, "free_bytes", lambda folder: 0)
    with pytest.raises(StoreFull):
        repair_page_checksums(crashed)


@pytest.mark.parametrize("remedy", ["start", "repair", "new disk"])
def test_repair_that_is_killed_at_any_rename_keeps_the_replica(
    crashed, tmp_path, monkeypatch, remedy
):
    disk_id = reopened(shutil.copytree(crashed, tmp_path / "untouched")).meta.disk_id
    images, rename = [], Path.rename

    def record_crash(path, target):
        images.append(crash_image(crashed, tmp_path / f"killed-{len(images)}"))
        return rename(path, target)

    with monkeypatch.context() as patch:
        patch.setattr(Path, "rename", record_crash)
        repair_page_checksums(crashed)
    assert len(images) >= 2
    for folder in images:
        if remedy == "repair":
            repair_page_checksums(folder)
        elif remedy == "new disk":
            set_aside(folder)
        recovered = reopened(folder)
        expected = (False, 0) if remedy == "new disk" else (True, 12)
        assert (recovered.meta.disk_id == disk_id, recovered.end.index) == expected
    assert not list(tmp_path.glob("killed-*/disk.*"))
