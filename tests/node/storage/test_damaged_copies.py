"""A store halts for damage to its own ledger, and for nothing that happens to a copy."""

import errno
import os
from contextlib import closing

import apsw
import pytest

from node.storage import (
    DAMAGED,
    AuditFailed,
    AuditJob,
    SnapshotFailed,
    audit_job,
    scrub,
    snapshot_check,
)
from node.storage.errors import SnapshotUnreadable, StoreDamaged
from node.storage.pages import PAGE_BYTES, ZERO_PAGE, PageReader
from node.storage.schema import connect
from node.transport.snapshot_transfer import SnapshotSender
from tests.node.storage.parts import (
    DATABASE,
    WAIT_S,
    fetched,
    flip,
    opened,
    reopened,
    settled_and_flushed,
)


def flip_a_row(file):
    flip(file, file.read_bytes().rindex(b"tok_0001"))


@pytest.mark.soak(ci=True)
def test_output_of_a_worker_process_is_ignored(tmp_path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text("print('profiler attached', end='', flush=True)")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setattr(snapshot_check, "INLINE_BYTES", 0)
    monkeypatch.setattr(audit_job, "INLINE_ROWS", -1)
    store, _, _ = settled_and_flushed(tmp_path / "a1", 3)
    store.on_snapshot_damaged = (reports := []).append
    assert (store.make_snapshot().result(WAIT_S).index, reports) == (3, [])


@pytest.mark.parametrize("times", [1, 2])
@pytest.mark.parametrize("damage", [flip_a_row, lambda file: flip(file, 3)], ids=["row", "header"])
def test_damaged_new_snapshot_is_reported_and_made_again(tmp_path, monkeypatch, damage, times):
    store, listener, _ = settled_and_flushed(tmp_path, 3)
    store.on_snapshot_damaged = (reports := []).append
    verify = snapshot_check.verify

    def damage_and_verify(file, check_open):
        if len(reports) < times:
            damage(file)
        verify(file, check_open)

    monkeypatch.setattr(snapshot_check, "verify", damage_and_verify)
    if times == 2:
        with pytest.raises(SnapshotFailed, match="not the ledger"):
            store.make_snapshot().result(WAIT_S)
    made = store.make_snapshot().result(WAIT_S)
    assert (len(reports), listener.failures) == (times, [])
    assert list(made.path.parent.iterdir()) == [made.path]


@pytest.mark.parametrize("damage", [flip_a_row, os.unlink, lambda file: os.truncate(file, 100)])
def test_snapshot_that_cannot_be_sent_is_reported_and_made_again(tmp_path, damage):
    store, listener, _ = settled_and_flushed(tmp_path, 3)
    store.on_snapshot_damaged = (reports := []).append
    guard = store.discard_unreadable_snapshot
    sender = SnapshotSender(str, [], store.snapshot_file, 1e9, print, guard=guard)
    made = store.make_snapshot().result(WAIT_S)
    damage(made.path)
    with pytest.raises(SnapshotUnreadable), sender._open(made) as file:
        sender._read_chunk(made, file, 0)
    assert (store.snapshot_file(made.index, made.hash), made.path.exists()) == (None, False)
    made = store.make_snapshot().result(WAIT_S)
    with sender._open(made) as file:
        assert len(sender._read_chunk(made, file, 0)) == made.size
    assert (len(reports), listener.failures) == (1, [])


@pytest.mark.parametrize("damage", [flip_a_row, os.unlink, lambda file: flip(file, 3)])
def test_download_that_changes_before_its_installation_leaves_the_ledger_intact(
    tmp_path, donor, damage
):
    store, listener, _ = settled_and_flushed(tmp_path, 3)
    install, part = fetched(store, donor[0], number=4)
    damage(part)
    store.install(install, part)
    assert DAMAGED not in listener.until_failed()
    assert (store.is_download_damaged, part.exists()) == (True, False)
    store.close()
    assert reopened(tmp_path).meta.applied_index == 3


@pytest.mark.parametrize(
    "problem", [apsw.FullError(), apsw.NoMemError(), MemoryError(), OSError(errno.EACCES, "denied")]
)
def test_audit_that_lacks_a_resource_does_not_halt_the_store(stopped, monkeypatch, problem):
    def fail(view, progress):
        raise problem

    monkeypatch.setitem(audit_job.AUDITS, "routine", fail)
    store, _, _ = opened(stopped)
    with pytest.raises((AuditFailed, SnapshotFailed)):
        store.audit(0, AuditJob(incremental=True)).result(WAIT_S)
    assert store.audit(0).result(WAIT_S).problem == ""


def zero_and_scan(file, number):
    with file.open("r+b") as stream:
        os.pwrite(stream.fileno(), ZERO_PAGE, (number - 1) * PAGE_BYTES)
    with closing(PageReader(file)) as reader, closing(connect(file, None, 64)) as connection:
        scrub.scan_pages(connection, reader)


@pytest.mark.parametrize("table", ["log", "ledger", "ledger_key", "meta"])
def test_page_scan_finds_a_zeroed_page_that_is_in_use(stopped, table):
    with closing(connect(stopped / DATABASE, None, 64)) as connection:
        ((number,),) = connection.execute("SELECT max(pageno) FROM dbstat WHERE name = ?", [table])
    with pytest.raises(StoreDamaged, match=f"page {number} contains only zeros"):
        zero_and_scan(stopped / DATABASE, number)


def test_page_scan_accepts_a_zeroed_free_page_without_reading_the_rows(stopped, monkeypatch):
    with closing(apsw.Connection(str(stopped / DATABASE))) as connection:
        connection.execute("CREATE TABLE t AS SELECT randomblob(50000); DROP TABLE t").fetchall()
        last = connection.pragma("page_count")
    checks = []
    monkeypatch.setattr(scrub, "verify_database", lambda *arguments: checks.append(arguments))
    zero_and_scan(stopped / DATABASE, last)
    assert checks == []
