"""The store without faults: write order, group commit and read visibility."""

from contextlib import closing, suppress
from pathlib import Path

import pytest

from node.ledger.admission import Refusal
from node.ledger.apply import Interim
from node.replication.interface import Write
from node.replication.log import GENESIS_HASH, Entry
from node.storage import Store, StoreClosed, StoreFailed, StoreRefused
from node.storage.snapshot import freeze
from tests.node.storage.parts import (
    RecordingListener,
    crash_image,
    held,
    log,
    open_transaction_count,
    opened,
    reopened,
    sale,
    settle,
)


def test_log_and_metadata_survive_a_restart(tmp_path: Path) -> None:
    store, listener, recovered = opened(tmp_path)
    assert (recovered.entries, recovered.base.hash) == ((), GENESIS_HASH)
    entries = log(5)
    settle(store, listener, entries)
    store.write(Write(6, 7, 3))
    listener.until(lambda e: e.number == 6)
    store.close()

    again = reopened(tmp_path)
    assert again.meta.disk_id == recovered.meta.disk_id
    assert again.entries == tuple(entries)
    assert (again.meta.promised, again.meta.configuration_revision, again.meta.applied_index) == (
        7,
        3,
        5,
    )
    assert again.notes == ()


def test_queued_writes_share_one_commit(tmp_path: Path) -> None:
    store, listener, _ = opened(tmp_path)
    entries = log(21)
    with held(store._database, "commit") as commit:
        store.write(Write(1, 1, 1, None, (entries[0],)))
        commit.await_call()
        for number, entry in enumerate(entries[1:], 2):
            store.write(Write(number, 1, 1, None, (entry,)))
    listener.until(lambda e: e.number == 21)
    assert store.fsyncs == 2


def test_applied_rows_are_readable_before_they_are_flushed(tmp_path: Path) -> None:
    store, listener, _ = opened(tmp_path)
    entries = log(2)
    settle(store, listener, entries[:1])
    store.write(Write(2, 1, 1, None, (entries[1],)))
    store.apply(entries[1:])
    with closing(freeze(tmp_path / "disk" / "settlement.db", None)) as committed:
        assert committed.last.index == 0
    assert store.inquire(listener.receipts[-1][1][0].key) is not None
    assert store.inquire(sale(100_004).key) is not None
    repeated, new = store.admit([sale(100_004), sale(999)])
    assert (repeated.replayed, new) == (True, None)
    assert open_transaction_count(store) == 4


def test_log_truncation_and_append_share_one_commit(tmp_path: Path) -> None:
    store, listener, _ = opened(tmp_path)
    entries = log(6)
    settle(store, listener, entries[:3])
    store.write(Write(4, 1, 1, None, tuple(entries[3:])))
    listener.until(lambda e: e.number == 4)
    others = log(2, epoch=9, after=entries[3])
    commits = store.fsyncs
    store.write(Write(5, 9, 1, 4, tuple(others)))
    listener.until(lambda e: e.number == 5)
    assert store.fsyncs == commits + 1
    assert store.read_log(4, 10**6) == (entries[3], *others)
    store.close()
    recovered = reopened(tmp_path)
    assert recovered.entries == (*entries[:4], *others)


def test_queued_truncations_and_appends_merge_into_one_commit(tmp_path: Path) -> None:
    store, _ = Store.open(tmp_path, node="a1")
    listener = RecordingListener()
    entries = log(4)
    newer = log(1, epoch=2, after=entries[1])
    newest = log(3, epoch=3, after=entries[0])
    store.write(Write(1, 1, 1, None, tuple(entries)))
    store.write(Write(2, 2, 1, 2, tuple(newer)))
    store.write(Write(3, 3, 1, 1, tuple(newest)))
    store.write(Write(4, 3, 1, 3))
    store.start(listener)
    listener.until(lambda e: e.number == 4)
    assert store.fsyncs == 1
    store.close()
    recovered = reopened(tmp_path)
    assert recovered.entries == (entries[0], *newest[:2])
    assert recovered.meta.promised == 3


def test_applying_entries_needs_no_fsync(tmp_path: Path) -> None:
    """Applying committed log entries makes their payments readable without any fsync.

    The log is durable, so the ledger's rows can be flushed later.
    """
    store, listener, _ = opened(tmp_path)
    entries = log(4)
    store.write(Write(1, 1, 1, None, tuple(entries)))
    listener.until(lambda e: e.number == 1)
    commits = store.fsyncs
    listener.apply(store, entries)
    assert store.fsyncs == commits
    assert store.inquire(listener.receipts[3][1][0].key) is not None


@pytest.mark.parametrize("on_disk", [0, 5, 9])
def test_reapplying_the_log_after_a_crash_gives_the_same_receipts_and_rows(
    tmp_path: Path, on_disk: int
) -> None:
    store, listener, _ = opened(tmp_path / "live")
    entries = log(9)
    settle(store, listener, entries[:on_disk])
    store.audit(0).result(20)  # brings the ledger's rows to the disk
    settle(store, listener, entries[on_disk:], first_number=on_disk + 1)
    image = crash_image(tmp_path / "live", tmp_path / "image")
    whole = store.audit(0).result(20)
    store.close()

    store, again, recovered = opened(image)
    assert recovered.entries == tuple(entries)
    assert recovered.meta.applied_index == on_disk
    again.apply(store, entries[on_disk:])
    assert store.audit(9).result(20) == whole
    assert again.receipts == listener.receipts[on_disk:]


def test_recovered_log_tail_includes_every_unapplied_entry(tmp_path: Path) -> None:
    store, listener, _ = opened(tmp_path)
    entries = log(10)
    settle(store, listener, entries[:4])
    store.write(Write(5, 1, 1, None, tuple(entries[4:])))
    listener.until(lambda e: e.number == 5)
    store.close()
    for in_memory, base in ((2, 4), (8, 2), (100, 0)):
        recovered = reopened(tmp_path, entries_in_memory=in_memory)
        assert recovered.entries == tuple(entries[base:])
        assert recovered.base.index == base
        assert recovered.base.hash == (entries[base - 1].hash if base else GENESIS_HASH)
        assert recovered.base.epoch == (1 if base else 0)


def test_read_log_respects_its_byte_limit_but_returns_at_least_one_entry(tmp_path: Path) -> None:
    store, listener, _ = opened(tmp_path)
    entries = log(6)
    settle(store, listener, entries)
    size = len(entries[0].payload)
    assert store.read_log(2, 2 * size) == tuple(entries[1:3])
    assert store.read_log(2, 1) == (entries[1],)
    assert store.read_log(7, size) == ()


@pytest.mark.parametrize("started", [False, True])
def test_disk_cannot_be_bound_to_a_second_cluster(tmp_path: Path, started: bool) -> None:
    store, _ = Store.open(tmp_path, node="a1")
    if started:
        store.start(RecordingListener())
    store.bind_cluster("tokyo")
    store.bind_cluster("tokyo")
    with pytest.raises(StoreRefused, match="belongs to cluster tokyo, not to osaka"):
        store.bind_cluster("osaka")
    store.close()
    store, recovered = Store.open(tmp_path, node="a1")
    assert recovered.meta.cluster_id == "tokyo"
    with pytest.raises(StoreRefused, match="belongs to cluster tokyo"):
        store.bind_cluster("osaka")
    store.close()


@pytest.mark.parametrize(
    ("asked", "reason"),
    [
        (Write(9, 0, 1), "promise 0 is below 1"),
        (Write(9, 1, 1, 2), "dropping what follows 2, but 3 is applied"),
        (Write(9, 1, 1, None, (log(9)[8],)), "entry 9 does not follow 3"),
        (log(4)[3:], "entry 4 is beyond 3, the end of the log"),
    ],
)
def test_write_that_violates_a_protocol_invariant_halts_the_store(
    tmp_path: Path, asked: Write | list[Entry], reason: str
) -> None:
    """An illegal write or apply request stops the store and leaves the saved log entries in place.

    M2: an applied entry is never truncated.
    """
    store, listener, _ = opened(tmp_path)
    settle(store, listener, log(3))
    if isinstance(asked, Write):
        store.write(asked)
    else:
        with suppress(StoreFailed):
            store.apply(asked)
    assert reason in listener.until_failed()
    assert listener.number == 3
    store.close()
    recovered = reopened(tmp_path)
    assert len(recovered.entries) == 3


def test_close_finishes_queued_writes_and_rejects_later_reads(tmp_path: Path) -> None:
    store, listener, _ = opened(tmp_path)
    entries = log(50)
    for number, entry in enumerate(entries, 1):
        store.write(Write(number, 1, 1, None, (entry,)))
    store.close()
    store.close()
    assert listener.number == 50
    with pytest.raises(StoreClosed):
        store.read_log(1, 100)


def test_interim_totals_match_their_reported_index_and_time_during_apply(tmp_path: Path) -> None:
    """Running totals read while payments are applied match the log index and time they report."""
    store, _, _ = opened(tmp_path)
    entries = log(400, commands=3)
    store.write(Write(1, 1, 1, None, tuple(entries)))
    seen: list[Interim | Refusal] = []
    for entry in entries:
        store.apply([entry])
        seen.append(store.read_interim_totals("T0000001", 1))
    seen.append(store.read_interim_totals("T0000001", 1))
    store.close()
    for read in seen:
        assert isinstance(read, Interim)
        assert read.totals[0].count == 3 * read.index
        assert read.as_of_ms == (1_700_000_000_000 + read.index if read.index else 0)
    store, _ = Store.open(tmp_path, node="a1")
    assert store.read_interim_totals("T0000001", 1) == seen[-1]
    store.close()
