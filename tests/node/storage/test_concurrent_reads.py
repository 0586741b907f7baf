"""Reads on other threads, while entries are applied, flushed and replaced by a snapshot."""

import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress

import pytest

from node.ledger.tables import Table
from node.replication.interface import Write
from node.storage import SnapshotFailed
from node.storage.database import READERS
from tests.node.storage.parts import WAIT_S, fetched, log, opened, sale, settle

ENTRIES = log(100, commands=1)


def key_of(index: int) -> str:
    return sale(100_000 + index).key


def check_newest_record(store, applied):
    assert store.inquire(key_of(applied)) is not None


def check_range_of_records(store, applied):
    records = store.read_range(Table.RECORD, "", "~", len(ENTRIES))
    assert {key_of(index) for index in range(1, applied + 1)} <= records.keys()


def check_totals(store, applied):
    interim = store.read_interim_totals("T0000001", 1)
    assert interim.totals[0].count == interim.index >= applied


def check_view(store, applied):
    with suppress(SnapshotFailed):  # a view gives way to a flush and to an installation
        view, _ = store.open_view().result(WAIT_S)
        with closing(view):
            assert view.rows.get(Table.RECORD, [key_of(applied)])


@contextmanager
def reading(store, listener):
    """Check during the block, on more threads than connections, that reads miss nothing applied."""
    checks = [check_newest_record, check_range_of_records, check_totals] * 2 + [check_view]
    assert len(checks) > READERS
    is_done = threading.Event()

    def repeat(check):
        while not is_done.is_set():
            check(store, listener.index)

    interval_s = sys.getswitchinterval()
    sys.setswitchinterval(1e-5)
    with ThreadPoolExecutor(len(checks)) as pool:
        readers = [pool.submit(repeat, check) for check in checks]
        try:
            yield
        finally:
            is_done.set()
            sys.setswitchinterval(interval_s)
    for reader in readers:
        reader.result()


@pytest.mark.soak(ci=True)
def test_R1_reads_see_every_applied_entry_during_flushes_and_an_installation(tmp_path):
    source, source_listener, _ = opened(tmp_path / "source")
    source.bind_cluster("tokyo")
    source.write(Write(1, 1, 1, None, tuple(ENTRIES[:60])))
    source_listener.apply(source, ENTRIES[:60])
    snapshot = source.make_snapshot().result(WAIT_S)
    store, listener, _ = opened(tmp_path / "replica", flush_rows=2)
    store.bind_cluster("tokyo")
    settle(store, listener, ENTRIES[:1])
    install, file = fetched(store, snapshot, number=60)

    with reading(store, listener):
        settle(store, listener, ENTRIES[1:40], first_number=2)
        store.install(install, file)
        listener.until(lambda heard: heard.number == 60)
        settle(store, listener, ENTRIES[60:], first_number=61)

    check_totals(store, len(ENTRIES))
    assert not store.audit(0).result(WAIT_S).problem
