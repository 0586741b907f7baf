"""A snapshot becomes the disks of a new cluster; the reads that a backup makes."""

import io
import shutil
from contextlib import closing

import pytest

from node.ledger.references import RESTORE_GAP
from node.replication.interface import Write
from node.storage import StoreRefused
from node.storage.restore import LedgerImage, install_disk
from tests.node.storage.parts import WAIT_S, log, opened, settle, settled_and_flushed
from tests.node.storage.restoring import restore_disks


def test_restore_keeps_the_ledger_and_assigns_new_cluster_and_disk_ids(donor, tmp_path):
    made, original = donor
    folders = [tmp_path / "a1", tmp_path / "a2"]
    restore_disks(made.path, folders[:1])  # an interrupted restore can be repeated
    meta = restore_disks(made.path, folders)
    assert meta.cluster_id != "tokyo"
    disk_ids = set()
    for folder in folders:
        store, listener, recovered = opened(folder)
        disk_ids.add(recovered.meta.disk_id)
        assert recovered.restored == (meta.cluster_id, made.index + RESTORE_GAP)
        report = store.audit(0).result(WAIT_S)
        assert (report.ledger_digest, report.problem) == (original.ledger_digest, "")
        settle(store, listener, log(1, commands=1, after=recovered.end))
        store.close()
        assert not opened(folder)[2].restored
    assert len(disk_ids) == 2


def test_restore_refuses_a_directory_that_holds_data(donor, stopped):
    with pytest.raises(StoreRefused, match="holds a cluster's data"):
        restore_disks(donor[0].path, [stopped])
    assert opened(stopped)[2].end.index == 12


def test_restore_refuses_a_snapshot_with_a_corrupt_row(donor, tmp_path):
    file = tmp_path / "snapshot"
    file.write_bytes(donor[0].path.read_bytes().replace(b"tok_0001", b"tok_0002"))
    with pytest.raises(StoreRefused, match="checksum"):
        restore_disks(file, [tmp_path / "a1"])


def test_restore_of_a_truncated_image_leaves_no_disk(donor, tmp_path):
    with closing(LedgerImage(shutil.copy(donor[0].path, tmp_path / "image"))) as image:
        image.fork()
    with pytest.raises(StoreRefused, match="pages"):
        install_disk(io.BytesIO(image.file.read_bytes()[:-4096]), tmp_path / "a1")
    assert [each.name for each in (tmp_path / "a1").iterdir()] == ["lock"]


def test_restore_is_refused_if_reference_numbers_would_overflow(donor, tmp_path):
    with (
        closing(LedgerImage(shutil.copy(donor[0].path, tmp_path / "image"))) as image,
        pytest.raises(StoreRefused, match="reference numbers"),
    ):
        image.fork(63 * RESTORE_GAP)


def test_a_backup_reads_no_uncommitted_entry(tmp_path):
    """Reading the log for a backup returns committed entries only."""
    store, listener, entries = settled_and_flushed(tmp_path, 3)
    store.write(Write(4, 1, 1, None, tuple(log(1, after=entries[-1]))))
    listener.until(lambda heard: heard.number == 4)
    committed, (base, *rest) = store.read_committed(1, 10**6)
    assert (committed, base.hash, rest) == (3, entries[0].hash, entries[1:])
    assert store.read_committed(4, 10**6) == (3, ())


def test_backup_snapshot_is_unlinked_while_the_snapshot_for_peers_is_kept(tmp_path):
    """A backup's temporary snapshot file is removed without touching the one kept for peers."""
    store, _, _ = settled_and_flushed(tmp_path, 3)
    for_peers = store.make_snapshot().result(WAIT_S)
    made, file = store.open_snapshot().result(WAIT_S)
    with file:
        assert len(file.read()) == made.size
    assert list(made.path.parent.iterdir()) == [for_peers.path]
