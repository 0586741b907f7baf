"""The store on a slow, full or failing disk: it halts with a reason and acknowledges nothing."""

import contextlib
import errno
import os
import re
import resource
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import apsw
import pytest

from node.ledger.apply import apply_payload
from node.ledger.commands import PayloadError, Receipt
from node.ledger.tables import LedgerStorage, Table
from node.replication.interface import HaltCause, Write
from node.replication.log import Entry, chain_hash
from node.storage import SnapshotFailed, Store, StoreFailed, StoreFull, StoreRefused
from node.storage.errors import as_store_refused, is_full
from node.storage.faults import DiskFaults
from node.storage.schema import connect
from tests.node.storage.conftest import ENTRIES
from tests.node.storage.parts import (
    DATABASE,
    RecordingListener,
    break_disk,
    fetched,
    log,
    opened,
    reopened,
    sale,
    settle,
    settled_and_flushed,
)


class FaultyStore:
    """A running store whose disk accepts injected faults."""

    def __init__(self, folder: Path) -> None:
        self.file = folder / "faults.json"
        self.folder = folder / "data"
        self.store, self.listener, _ = opened(self.folder, fault_file=self.file)
        self.entries = log(8)

    def inject(self, **fault: object) -> None:
        break_disk(self.file, **fault)


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    ("fault", "reason"),
    [
        ({"full": True}, "no space left"),
        ({"io_error": True}, "the disk cannot be"),
        ({"slow_sync": 5}, "fault file"),
    ],
)
def test_disk_failure_halts_the_store_without_acknowledging_the_write(
    tmp_path: Path, fault: dict[str, object], reason: str
) -> None:
    faulty = FaultyStore(tmp_path)
    settle(faulty.store, faulty.listener, faulty.entries[:3])
    faulty.inject(**fault)
    faulty.store.write(Write(4, 9, 1, None, (faulty.entries[3],)))
    assert reason in faulty.listener.until_failed()
    assert faulty.store.is_full == ("full" in fault)
    assert (faulty.listener.cause is HaltCause.DISK_FULL) == ("full" in fault)
    assert faulty.listener.cause is not HaltCause.DAMAGED
    faulty.inject()
    faulty.store.write(Write(5, 9, 1, None, tuple(faulty.entries[3:5])))
    for ask in (
        lambda: faulty.store.apply(faulty.entries[3:4]),
        lambda: faulty.store.inquire("k"),
        lambda: faulty.store.read_log(1, 10),
        lambda: faulty.store.bind_cluster("tokyo"),
        lambda: faulty.store.audit(0),
    ):
        with pytest.raises(StoreFailed, match=reason):
            ask()
    faulty.store.close()
    assert faulty.listener.order[-2:] == ["persisted 3", "failed"]
    recovered = reopened(faulty.folder)
    assert recovered.entries == tuple(faulty.entries[:3])
    assert recovered.meta.promised == 1


def test_write_is_not_acknowledged_if_the_high_water_sync_fails(stopped: Path) -> None:
    """A write is acknowledged only once the separate record of acknowledged writes is synced.

    D2, D5: a SQLite commit alone is not enough.
    """

    class NoSync(DiskFaults):
        def before_sync(self) -> None:
            raise OSError(errno.EIO, "no sync")

    store, listener, recovered = opened(stopped)
    store._database.high_water._faults = NoSync(None)
    store.write(Write(1, 1, 1, None, tuple(log(1, after=recovered.entries[-1]))))
    assert "no sync" in listener.until_failed()
    store.close()
    assert listener.order == ["failed"]


def test_slow_disk_delays_writes_without_failing_the_store(tmp_path: Path) -> None:
    faulty = FaultyStore(tmp_path)
    faulty.inject(slow_sync_ms=40)
    settle(faulty.store, faulty.listener, faulty.entries[:2])
    assert faulty.store.fsync_seconds >= 4 * 0.040
    assert faulty.listener.failures == []


def test_a_disk_that_cannot_be_read_is_refused_at_start(tmp_path: Path) -> None:
    faulty = FaultyStore(tmp_path)
    settle(faulty.store, faulty.listener, faulty.entries)
    faulty.store.close()
    faulty.inject(read_error=True)
    with pytest.raises(StoreRefused, match=r"settlement\.db: SQLite cannot"):
        Store.open(faulty.folder, node="a1", fault_file=faulty.file)
    faulty.file.unlink()
    recovered = reopened(faulty.folder, fault_file=faulty.file)
    assert len(recovered.entries) == 8


def test_a_read_error_while_running_stops_the_store(tmp_path: Path) -> None:
    faulty = FaultyStore(tmp_path)
    settle(faulty.store, faulty.listener, faulty.entries)
    faulty.inject(read_error=True)
    with pytest.raises(StoreFailed, match="cannot be read"):
        faulty.store.read_log(1, 10_000)
    assert "cannot be read" in faulty.listener.until_failed()


@pytest.mark.parametrize("how", ["inquire", "audit", "export", "apply"])
def test_row_corrupted_at_runtime_halts_the_store_on_any_read_path(stopped: Path, how: str) -> None:
    store, listener, recovered = opened(stopped)
    other = connect(stopped / "disk" / "settlement.db", None, 1024)
    other.execute("UPDATE ledger SET crc = crc + 1 WHERE tab = 1").fetchall()
    other.close()
    after = recovered.entries[-1]
    sales = recovered.entries[0].payload
    again = Entry(13, 1, sales, chain_hash(after.hash, 13, 1, sales))
    reads: dict[str, Callable[[], object]] = {
        "inquire": lambda: store.inquire(sale(100_002).key),
        "audit": lambda: store.audit(0).result(20),
        "export": lambda: list(store.export(0).result(20)),
        "apply": lambda: store.apply([again]),
    }
    named = r"ledger record: the checksum of row 'T0000001.20261123.100002.0200' does not match"
    if how == "apply":
        store.write(Write(1, 1, 1, None, (again,)))
    with pytest.raises(StoreFailed, match=named):
        reads[how]()
    assert re.search(named, listener.until_failed())


def test_an_entry_that_cannot_be_applied_stops_the_store(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def poisoned(storage: LedgerStorage, index: int, payload: bytes) -> tuple[Receipt, ...]:
        """Apply a payload, and then raise `PayloadError` if it is that of entry 3."""
        receipts = apply_payload(storage, index, payload)
        if index == 3:
            raise PayloadError("unreadable")
        return receipts

    monkeypatch.setattr("node.storage.live_ledger.apply_payload", poisoned)
    store, listener, _ = opened(tmp_path)
    entries = log(3)
    settle(store, listener, entries[:2])
    store.write(Write(3, 1, 1, None, (entries[2],)))
    with pytest.raises(StoreFailed, match="PayloadError: unreadable"):
        store.apply(entries[2:])
    assert "PayloadError: unreadable" in listener.until_failed()
    store.close()
    recovered = reopened(tmp_path)
    assert recovered.meta.applied_index < 3


def test_exception_in_the_listener_halts_the_store(tmp_path: Path) -> None:
    class Broken(RecordingListener):
        def persisted(self, number: int) -> None:
            """Raise an error, as a listener does after its event loop has closed."""
            raise RuntimeError("the loop is closed")

        def failed(self, reason: str, cause: HaltCause) -> None:
            """Record the store's failure, and then raise another error."""
            super().failed(reason, cause)
            raise RuntimeError("still closed")

    store, _ = Store.open(tmp_path, node="a1")
    listener = Broken()
    store.start(listener)
    entry: Entry = log(1)[0]
    store.write(Write(1, 1, 1, None, (entry,)))
    assert "the loop is closed" in listener.until_failed()
    store.close()
    assert len(listener.failures) == 1


def test_closing_a_failing_store_does_not_hang(tmp_path: Path) -> None:
    store, _ = Store.open(tmp_path, node="a1")
    listener = RecordingListener()
    store.write(Write(1, 1, 1, None, tuple(log(2)[1:])))
    waiting = store.audit(7)
    closing = threading.Thread(target=store.close)
    listener.on_failed = closing.start
    store.start(listener)
    listener.until_failed()
    closing.join(20)
    assert not closing.is_alive()
    with pytest.raises(StoreFailed, match="entry 2 does not follow 0"):
        waiting.result(20)
    after, _ = Store.open(tmp_path, node="a1")
    after.close()


@contextlib.contextmanager
def exhausted_descriptors() -> Iterator[None]:
    """Exhaust the process's file descriptors, as a burst of connections after a failover can."""
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    taken: list[int] = []
    resource.setrlimit(resource.RLIMIT_NOFILE, (256, limits[1]))
    try:
        with contextlib.suppress(OSError):
            while True:
                taken.append(os.open(os.devnull, os.O_RDONLY))
        yield
    finally:
        for descriptor in taken:
            os.close(descriptor)
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)


def test_file_descriptor_exhaustion_does_not_halt_the_store(tmp_path: Path) -> None:
    store, listener, _ = opened(tmp_path)
    entries = log(3)
    settle(store, listener, entries[:2])
    with exhausted_descriptors():
        assert store.inquire(sale(100_002).key) is not None
        assert store.read_log(1, 1_000_000) == tuple(entries[:2])
        for ask in (store.audit(0), store.export(0), store.make_snapshot()):
            with pytest.raises(SnapshotFailed, match="cannot be opened"):
                ask.result(20)
    settle(store, listener, entries[2:], first_number=3)
    assert store.audit(0).result(20).problem == ""


def test_large_flush_needs_no_new_file_descriptor(tmp_path: Path) -> None:
    """The store can write many ledger rows while the process is out of file descriptors.

    By default, SQLite spills a large statement journal to a temporary file.
    """
    store, _ = Store.open(tmp_path, node="a1")
    rows = {f"{number * 7919 % 100_003:06d}": bytes(200) for number in range(5000)}
    store._database.flush(0, {Table.RECORD: rows})
    with exhausted_descriptors():
        store._database.flush(0, {Table.RECORD: dict.fromkeys(list(rows)[::40], bytes(201))})
    store.close()


# -- a full disk is told from a bad one ----------------------------------------------------------


def test_full_disk_halts_the_store_without_losing_data(tmp_path: Path) -> None:
    faulty = FaultyStore(tmp_path)
    settle(faulty.store, faulty.listener, faulty.entries[:3])
    part = faulty.store.snapshot_part(9, b"\1" * 32)
    part.write_bytes(b"half")
    faulty.inject(full=True)
    faulty.store.write(Write(4, 9, 1, None, (faulty.entries[3],)))
    assert faulty.listener.until_failed().startswith(
        f"the disk is full: {faulty.folder / 'disk'} has no space"
    )
    faulty.store.close()
    before = (faulty.folder / DATABASE).read_bytes()
    for _ in range(3):
        with pytest.raises(
            StoreFull, match="the disk is full: free disk space; the data is intact"
        ):
            Store.open(faulty.folder, node="a1", fault_file=faulty.file)
    assert (faulty.folder / DATABASE).read_bytes() == before
    assert not part.exists()  # it can be fetched again
    faulty.inject()
    store, listener, recovered = opened(faulty.folder, fault_file=faulty.file)
    assert recovered.entries == tuple(faulty.entries[:3])
    assert recovered.meta.promised == 1
    store.apply(faulty.entries[recovered.meta.applied_index : 3])
    store.write(Write(1, 1, 1, None, (faulty.entries[3],)))
    store.apply(faulty.entries[3:4])
    listener.until(lambda e: e.number == 1)


def test_cleanly_stopped_store_refuses_to_open_on_a_full_disk(
    stopped: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Opening a store on a full disk raises `StoreFull`, and its log stays intact.

    The data is readable, but one of the first writes would fail.
    """
    faults = tmp_path / "faults.json"
    break_disk(faults, full=True)
    with pytest.raises(StoreFull):
        Store.open(stopped, node="a1", fault_file=faults)
    with monkeypatch.context() as patched:
        patched.setattr("node.storage.errors.free_bytes", lambda folder: 3 << 20)
        with pytest.raises(StoreFull, match="has 3 MiB left, the log needs 4 MiB: free disk space"):
            Store.open(stopped, node="a1")
    assert reopened(stopped).entries == tuple(log(ENTRIES))


def test_snapshot_is_rejected_until_there_is_disk_space_to_install_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A downloaded snapshot is refused while the disk is too full to install it.

    The store keeps running, and accepts the same file later.
    """
    donor, _, _ = settled_and_flushed(tmp_path / "donor", 9)
    made = donor.make_snapshot().result(20)
    store, listener, _ = settled_and_flushed(tmp_path / "here", 2)
    install, part = fetched(store, made, number=3)
    with monkeypatch.context() as patched:
        patched.setattr("node.storage.errors.free_bytes", lambda folder: 1)
        with pytest.raises(OSError, match=r"the disk is full: .* installing a snapshot needs"):
            store.check_snapshot(part, install.offer)
    store.check_snapshot(part, install.offer)
    store.install(install, part)
    listener.until(lambda e: e.number == 3)


def test_only_out_of_space_errors_raise_store_full(tmp_path: Path) -> None:
    full = (apsw.FullError("no"), OSError(errno.ENOSPC, "no"), OSError(errno.EDQUOT, "no"))
    others = (OSError(errno.EIO, "no"), apsw.CorruptError("no"), apsw.IOError("no"))
    for problem in (*full, *others):
        with pytest.raises(StoreRefused) as refused, as_store_refused(tmp_path, "cannot be used"):
            raise problem
        assert isinstance(refused.value, StoreFull) == (problem in full), problem


def test_sqlite_io_or_open_error_counts_as_disk_full_if_no_space_is_free(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    really = os.statvfs(tmp_path)
    monkeypatch.setattr(
        "os.statvfs", lambda folder: os.statvfs_result((*really[:4], 0, *really[5:]))
    )
    assert is_full(apsw.IOError("no"), tmp_path)
    assert is_full(apsw.CantOpenError("no"), tmp_path)
    assert not is_full(apsw.CorruptError("no"), tmp_path)
