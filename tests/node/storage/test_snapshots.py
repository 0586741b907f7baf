"""Snapshot files: creation during writes, reuse, clean-up and verification."""

import os
import threading
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import apsw
import pytest
from msgspec.structs import replace as with_fields

from node.replication.interface import Write
from node.replication.messages import Offer
from node.storage import (
    AuditReport,
    SnapshotDamaged,
    SnapshotFailed,
    SnapshotFile,
    StoreClosed,
    snapshot,
)
from node.storage.schema import pack_meta, read_meta
from tests.node.storage.parts import (
    DATABASE,
    fetched,
    log,
    opened,
    pruned_to,
    settle,
    settled_and_flushed,
)
from tests.waiting import until


def offer_of(made: SnapshotFile) -> Offer:
    """Build the offer with which a leader would announce a snapshot file."""
    return Offer(9, made.index, made.epoch, made.hash)


def test_snapshot_contains_only_the_ledger_at_its_index(tmp_path: Path) -> None:
    store, _, entries = settled_and_flushed(tmp_path, 4)
    store.write(Write(5, 7, 3, None, tuple(log(2, after=entries[-1]))))
    store.apply(log(1, after=entries[-1]))
    made = store.make_snapshot().result(20)
    assert (made.index, made.epoch) == (5, 1)
    assert made.hash == log(1, after=entries[-1])[0].hash
    assert made.path.parent == tmp_path / "disk" / "snapshots"
    assert made.size == made.path.stat().st_size
    assert store.snapshot_file(5, made.hash) == made
    assert store.snapshot_file(5, bytes(32)) is None
    assert store.snapshot_file(4, made.hash) is None
    store.check_snapshot(made.path, offer_of(made))
    connection = apsw.Connection(str(made.path))
    tables = [name for (name,) in connection.execute("SELECT name FROM sqlite_schema")]
    meta = read_meta(connection)
    connection.close()
    assert tables == ["ledger", "meta"]
    assert (meta.disk_id, meta.promised, meta.configuration_revision) == ("", 0, 0)
    assert meta.cluster_id == "tokyo"


def test_snapshot_is_consistent_despite_concurrent_writes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "node.storage.snapshot_copy.CHUNK_ROWS", 70
    )  # piece by piece, the last one not full
    store, listener, _ = opened(tmp_path, flush_rows=20)
    store.bind_cluster("tokyo")
    entries = log(60, commands=20)
    settle(store, listener, entries[:30])
    making = store.make_snapshot()
    settle(store, listener, entries[30:], first_number=31)
    made = making.result(20)
    store.check_snapshot(made.path, offer_of(made))
    connection = apsw.Connection(str(made.path))
    ((records,),) = connection.execute("SELECT count(*) FROM ledger WHERE tab = 1").fetchall()
    connection.close()
    assert made.index >= 30
    assert records == 20 * made.index


def test_snapshot_is_reused_until_its_last_entry_is_pruned(tmp_path: Path) -> None:
    store, listener, entries = settled_and_flushed(tmp_path, 6)
    first = store.make_snapshot().result(20)
    settle(store, listener, log(4, after=entries[-1]), first_number=7)
    store.audit(0).result(20)
    store.prune(5)
    pruned_to(store, 5)
    assert store.make_snapshot().result(20) == first
    store.prune(6)  # also if it is still there: nobody will be fed from it
    second = store.make_snapshot().result(20)
    assert second.index == 10
    until(lambda: not first.path.exists())
    assert store.snapshot_file(first.index, first.hash) is None
    assert [file.name for file in first.path.parent.iterdir()] == [second.path.name]


def test_concurrent_snapshot_requests_share_one_future_even_if_it_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Simultaneous snapshot requests share one attempt and its error; a later request succeeds."""
    store, _, _ = settled_and_flushed(tmp_path, 3)
    all_asked = threading.Event()

    def fail(*_: object) -> None:
        """Wait until all snapshot requests are made, and then raise a disk space error."""
        all_asked.wait(20)
        raise OSError("no room")

    with monkeypatch.context() as patched:
        patched.setattr("node.storage.errors.check_room", fail)
        asking = [store.make_snapshot() for _ in range(3)]
        all_asked.set()
        for each in asking:
            with pytest.raises(SnapshotFailed, match="no room"):
                each.result(20)
    assert asking[0] is asking[1] is asking[2]
    assert store.make_snapshot().result(20).index == 3  # what failed is not given again


def test_stale_snapshot_files_are_removed_at_start(tmp_path: Path) -> None:
    store, _, _ = settled_and_flushed(tmp_path, 3)
    made = store.make_snapshot().result(20)
    useful = store.snapshot_part(9, b"\2" * 32)
    useful.write_bytes(b"half")
    (made.path.parent / "making").write_bytes(b"half")
    passed = made.path.parent / f"3-{'0' * 64}.part"
    passed.write_bytes(b"half")
    store.close()
    store, _, _ = opened(tmp_path)
    assert list(made.path.parent.iterdir()) == [useful]
    assert store.snapshot_file(made.index, made.hash) is None


def test_partial_download_is_kept_only_for_the_same_snapshot_hash(tmp_path: Path) -> None:
    store, _, _ = settled_and_flushed(tmp_path, 1)
    first = store.snapshot_part(9, b"\1" * 32)
    first.write_bytes(b"half")
    assert store.snapshot_part(9, b"\1" * 32) == first
    assert first.read_bytes() == b"half"
    second = store.snapshot_part(9, b"\2" * 32)
    assert second != first
    assert not first.exists()


def test_closing_the_store_aborts_snapshot_creation(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store, listener, _ = opened(tmp_path)
    settle(store, listener, log(10))
    copying, go_on = threading.Event(), threading.Event()

    def hold(*_: object) -> None:
        """Signal that the snapshot copy has started, and block it until the test continues."""
        copying.set()
        go_on.wait(20)

    monkeypatch.setattr("node.storage.errors.check_room", hold)
    asked = store.make_snapshot()
    assert copying.wait(20)
    closing = threading.Thread(target=store.close)
    closing.start()
    until(lambda: store._closed)
    go_on.set()
    closing.join(20)
    assert not closing.is_alive()
    with pytest.raises(StoreClosed):
        asked.result(20)
    assert not (tmp_path / "disk" / "settlement.db-wal").exists()
    assert list((tmp_path / "disk" / "snapshots").iterdir()) == []


def _change(file: Path, sql: str, *bindings: apsw.SQLiteValue) -> None:
    """Run an SQL statement directly on a snapshot file."""
    connection = apsw.Connection(str(file))
    connection.execute(sql, bindings).fetchall()
    connection.close()


def _other_cluster(file: Path) -> None:
    """Rewrite a snapshot's meta row so that it belongs to another cluster."""
    connection = apsw.Connection(str(file))
    meta = read_meta(connection)
    other = type(meta)("", "osaka", tallies=meta.tallies, applied_index=12, prune_index=12)
    connection.execute("UPDATE meta SET state = ?, crc = ?", pack_meta(other)).fetchall()
    connection.close()


# The pages, rows and sums are looked at as at a start: tests/node/storage/test_damage.py.
DAMAGES = {
    "truncated": (lambda f: f.write_bytes(f.read_bytes()[:-4096]), r"bytes, but \d+ pages of 4096"),
    "missing": (lambda f: f.unlink(), "cannot be read: No such file"),
    "row gone": (lambda f: _change(f, "DELETE FROM ledger WHERE rowid = 3"), "ledger record: 23"),
    "kind": (lambda f: _change(f, "PRAGMA application_id = 7"), "application id 7, not"),
    "cluster": (_other_cluster, "belongs to cluster 'osaka', not 'tokyo'"),
}


@pytest.mark.parametrize("damage", DAMAGES)
def test_damaged_snapshot_is_rejected_with_its_path_and_deleted(
    tmp_path: Path, donor: tuple[SnapshotFile, AuditReport], damage: str
) -> None:
    content, offer = donor[0].path.read_bytes(), offer_of(donor[0])
    store, listener, entries = settled_and_flushed(tmp_path, 2)
    before = (tmp_path / DATABASE).read_bytes()
    part = store.snapshot_part(offer.index, offer.hash)
    part.write_bytes(content)
    store.check_snapshot(part, offer)
    spoil, what = DAMAGES[damage]
    spoil(part)  # type: ignore[no-untyped-call]
    with pytest.raises(SnapshotDamaged, match=what) as caught:
        store.check_snapshot(part, offer)
    assert str(part) in str(caught.value)
    assert not part.exists()
    assert (tmp_path / DATABASE).read_bytes() == before
    settle(store, listener, log(1, after=entries[-1]), first_number=3)


def test_closing_the_store_aborts_snapshot_verification(
    tmp_path: Path, donor: tuple[SnapshotFile, AuditReport], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Verifying a downloaded snapshot raises `StoreClosed` once the store is closed.

    Verification can take minutes, and would delay the process's exit.
    """
    monkeypatch.setattr(snapshot, "_LOOK_STEPS", 1)
    store, _, _ = opened(tmp_path)
    store.bind_cluster("tokyo")
    _, part = fetched(store, donor[0], number=1)
    store.close()
    with pytest.raises(StoreClosed):
        store.check_snapshot(part, offer_of(donor[0]))
    assert part.exists()


@pytest.mark.parametrize(
    ("cluster", "fields", "what"),
    [
        ("tokyo", {"index": 11}, "is at index 12, but 11 was offered"),
        ("tokyo", {"entry_epoch": 2}, "entry 12 is of epoch 1, not 2"),
        ("tokyo", {"hash": bytes(32)}, "logs have diverged"),
        ("", {}, "has joined a cluster"),
    ],
)
def test_downloaded_snapshot_is_rejected_if_it_differs_from_the_announced_metadata(
    tmp_path: Path,
    donor: tuple[SnapshotFile, AuditReport],
    cluster: str,
    fields: dict[str, Any],
    what: str,
) -> None:
    """A downloaded snapshot is rejected if it does not match the leader's offer or the cluster.

    A disk that has joined no cluster accepts no snapshot.
    """
    content, offer = donor[0].path.read_bytes(), offer_of(donor[0])
    store, _, _ = opened(tmp_path)
    if cluster:
        store.bind_cluster(cluster)
    part = store.snapshot_part(offer.index, offer.hash)
    part.write_bytes(content)
    with pytest.raises(SnapshotDamaged, match=what):
        store.check_snapshot(part, with_fields(offer, **fields))


def test_snapshot_file_is_synced_and_truncated_in_small_chunks(tmp_path, monkeypatch):
    """A snapshot file is fsynced in small steps when written, and shrunk in steps when deleted.

    A single large operation on the file system would stall the log's syncs.
    """
    store, _, _ = settled_and_flushed(tmp_path, 4)
    syncs, sizes = [], []
    recorder = SimpleNamespace(
        SEEK_END=os.SEEK_END,
        fdatasync=syncs.append,
        fsync=lambda file: sizes.append(os.fstat(file.fileno()).st_size),
    )
    monkeypatch.setattr(snapshot, "os", recorder)
    monkeypatch.setattr("node.storage.snapshot_copy.os", recorder)
    monkeypatch.setattr("node.storage.snapshot_copy.CHUNK_ROWS", 1)
    monkeypatch.setattr(snapshot, "_FREE_BYTES", 4096)
    made, file = store.open_snapshot().result(20)
    assert len(syncs) >= 4
    snapshot.release(file)
    assert sizes == list(range(made.size - 4096, -1, -4096))
    assert file.closed
