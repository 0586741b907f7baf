"""M4: installing a snapshot replaces the ledger and the log in one durable step."""

import json
import threading
import time
from concurrent.futures import Future
from pathlib import Path
from queue import SimpleQueue

import pytest

from node.replication.interface import Install, Write
from node.replication.messages import Offer
from node.storage import AuditReport, IndexPassed, SnapshotFile, Store, snapshot
from node.storage.errors import SnapshotDamaged
from tests.node.storage.conftest import ENTRIES
from tests.node.storage.parts import (
    RecordingListener,
    crash_image,
    fetched,
    log,
    reopened,
    settled_and_flushed,
)


def assert_same_ledger(store: Store, expected: AuditReport) -> None:
    found = store.audit(0).result(20)
    assert (found.index, found.chain_hash) == (expected.index, expected.chain_hash)
    assert found.ledger_digest == expected.ledger_digest
    assert (found.records, found.problem) == (expected.records, "")


@pytest.mark.parametrize("own", [0, 1, 5])
def test_snapshot_install_replaces_ledger_and_log_but_keeps_the_disk_identity(
    tmp_path: Path, donor: tuple[SnapshotFile, AuditReport], own: int
) -> None:
    made, expected = donor
    store, listener, _ = settled_and_flushed(tmp_path, own)
    disk_id = json.loads(next(iter(store.export(0).result(20))))["disk_id"]
    install, part = fetched(store, made, number=own + 1, promised=8, revision=5)
    store.install(install, part)
    listener.until(lambda e: e.number == own + 1)
    assert listener.order[-1] == f"persisted {own + 1}"
    assert listener.index == own
    assert store.prune_index == ENTRIES
    assert store.read_log(1, 10**6) == ()
    assert_same_ledger(store, expected)
    assert not part.exists()
    image = crash_image(tmp_path, tmp_path.parent / (tmp_path.name + "-image"))
    store.close()
    for folder in (image, tmp_path):
        store, found = Store.open(folder, node="a1")
        store.start(RecordingListener())
        assert_same_ledger(store, expected)
        store.close()
        assert (found.meta.disk_id, found.meta.cluster_id) == (disk_id, "tokyo")
        assert (found.meta.promised, found.meta.configuration_revision) == (8, 5)
        assert (found.meta.applied_index, found.meta.prune_index, found.base.index) == (12, 12, 12)
        assert (found.base.epoch, found.base.hash, found.entries) == (1, made.hash, ())


def test_writes_queued_around_a_snapshot_install_are_applied_in_order(
    tmp_path: Path, donor: tuple[SnapshotFile, AuditReport]
) -> None:
    made, _ = donor
    store, listener, entries = settled_and_flushed(tmp_path / "live", 3)
    install, part = fetched(store, made, number=5, promised=2)
    last = log(ENTRIES)[-1]
    after = log(3, after=last)
    fourth = log(1, after=entries[-1])
    store.write(Write(4, 2, 1, None, tuple(fourth)))
    store.apply(fourth)
    store.install(install, part)
    store.write(Write(6, 3, 1, None, tuple(after)))
    listener.until(lambda e: e.number == 6)
    store.apply(after[:2])
    assert "persisted 4" in listener.order
    assert store.read_log(13, 10**6) == tuple(after)
    twin, _, _ = settled_and_flushed(tmp_path / "twin", 14)
    assert_same_ledger(store, twin.audit(0).result(20))
    twin.close()
    store.close()
    assert reopened(tmp_path / "live").entries == tuple(after)


def test_snapshot_install_waits_for_an_active_reader(
    tmp_path: Path, donor: tuple[SnapshotFile, AuditReport]
) -> None:
    """A snapshot is not installed until a ledger read in progress has finished.

    A reader may hold unflushed rows of the old ledger, which must not overlay the new one.
    """
    made, _ = donor
    store, listener, _ = settled_and_flushed(tmp_path, 3)
    install, part = fetched(store, made, number=4)
    with store._open_rows() as rows:
        store.install(install, part)
        store.write(Write(5, 1, 1))
        time.sleep(0.05)
        assert listener.number == 3
        assert rows.changes is store._ledger.changes
    listener.until(lambda e: e.number == 5)


def test_pending_audit_fails_if_a_snapshot_install_skips_its_index(
    tmp_path: Path, donor: tuple[SnapshotFile, AuditReport]
) -> None:
    made, expected = donor
    store, listener, _ = settled_and_flushed(tmp_path, 3)
    between: Future[AuditReport] = store.audit(7)
    exactly, later = store.audit(ENTRIES), store.audit(13)
    install, part = fetched(store, made, number=4)
    store.install(install, part)
    with pytest.raises(IndexPassed, match="index 7 has passed: the ledger is at 12"):
        between.result(20)
    assert exactly.result(20).ledger_digest == expected.ledger_digest
    listener.until(lambda e: e.number == 4)
    after = log(1, after=log(ENTRIES)[-1])
    store.write(Write(5, 1, 1, None, tuple(after)))
    store.apply(after)
    assert later.result(20).index == 13
    assert listener.failures == []


@pytest.mark.parametrize(
    ("changed", "reason"),
    [
        (Install(9, 0, 1, Offer(9, 12, 1, b"")), "promise 0 is below 1"),
        (Install(9, 1, 1, Offer(9, 3, 1, b"")), "a snapshot at 3, but 3 is applied"),
        (Install(9, 1, 1, Offer(9, 11, 1, b"")), "fetched for index 11 does not match"),
        (Install(9, 1, 1, Offer(9, 12, 1, bytes(32))), "fetched for index 12 does not match"),
    ],
)
def test_invalid_snapshot_install_halts_the_store_and_changes_nothing(
    tmp_path: Path, donor: tuple[SnapshotFile, AuditReport], changed: Install, reason: str
) -> None:
    made, _ = donor
    store, listener, entries = settled_and_flushed(tmp_path, 3)
    _, part = fetched(store, made, number=4)
    store.install(changed, part)
    assert reason in listener.until_failed()
    assert listener.number == 3
    store.close()
    recovered = reopened(tmp_path)
    assert recovered.entries == tuple(entries)
    assert (recovered.meta.promised, recovered.meta.prune_index) == (1, 0)


def test_store_restored_from_a_snapshot_can_serve_one_to_another_store(
    tmp_path: Path, donor: tuple[SnapshotFile, AuditReport]
) -> None:
    made, expected = donor
    store, listener, _ = settled_and_flushed(tmp_path / "first", 0)
    store.install(*fetched(store, made, number=1))
    listener.until(lambda e: e.number == 1)
    handed_on = store.make_snapshot().result(20)
    assert (handed_on.index, handed_on.epoch, handed_on.hash) == (12, 1, made.hash)
    other, listener, _ = settled_and_flushed(tmp_path / "second", 5)
    other.install(*fetched(other, handed_on, number=6))
    listener.until(lambda e: e.number == 6)
    assert_same_ledger(other, expected)


@pytest.mark.parametrize("fate", ["installed", "superseded", "damaged"])
def test_download_is_freed_in_steps_on_a_thread_of_its_own(tmp_path, donor, monkeypatch, fate):
    store, _, _ = settled_and_flushed(tmp_path, 1)
    install, part = fetched(store, donor[0], number=2, promised=8)
    released = SimpleQueue()
    monkeypatch.setattr(snapshot, "release", lambda f: released.put((f, threading.get_ident())))
    if fate == "installed":
        store.install(install, part)
    elif fate == "superseded":
        store.snapshot_part(ENTRIES + 1, bytes(32))
    else:
        part.write_bytes(b"rotten")
        with pytest.raises(SnapshotDamaged):
            store.check_snapshot(part, install.offer)
    file, thread = released.get(timeout=20)
    with file:
        assert (file.name, part.exists()) == (str(part), False)
        assert thread not in (threading.get_ident(), store._thread.ident)
        store.measure_space()
        assert store.space.snapshot_bytes
