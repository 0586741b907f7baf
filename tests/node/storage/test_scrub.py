"""A large, cleanly stopped disk is used at once and verified in the background."""

import shutil
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import apsw
import pytest

from node.replication.interface import Write
from node.storage import Store, StoreRefused, recovery, scrub
from node.storage.schema import check_pages, connect
from tests.node.storage.parts import (
    DATABASE,
    await_pass,
    log,
    opened,
    pruned_to,
    reopened,
    sale,
    settle,
    settled_and_flushed,
)


@pytest.fixture(autouse=True)
def large(monkeypatch: pytest.MonkeyPatch) -> None:
    """Treat every disk as too large to verify at startup."""
    monkeypatch.setattr(recovery, "READ_AT_ONCE_BYTES", 0)


KILLED = """
import os, sys
from pathlib import Path
from tests.node.storage.parts import log, opened, settle
store, listener, _ = opened(Path(sys.argv[1]))
settle(store, listener, log(5))
os.kill(os.getpid(), 9)
"""


@pytest.fixture
def killed(tmp_path: Path) -> Path:
    """The data directory of a process that was killed while running."""
    folder = tmp_path / "killed"
    subprocess.run([sys.executable, "-c", KILLED, str(folder)], check=False)
    return folder


def opens_with_full_scan(folder: Path) -> bool:
    """Open and close the store, and return whether it ran a full scan."""
    read: list[apsw.Connection] = []
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr("node.storage.store.verify_database", read.append)
        reopened(folder)
    return bool(read)


@pytest.mark.parametrize(
    ("damage", "what"),
    [
        ("DELETE FROM ledger WHERE rowid = 7", "ledger record: 23 rows"),
        ("UPDATE log SET epoch = 0 WHERE idx = 2", "entry 2 has a chain hash"),
    ],
)
def test_background_scrub_halts_the_store_on_damage(stopped: Path, damage: str, what: str) -> None:
    """The background check of stored data stops the store when it finds corruption.

    The next start then refuses the disk.
    """
    connection = apsw.Connection(str(stopped / DATABASE))
    connection.execute(damage).fetchall()
    connection.close()
    store, listener, recovered = opened(stopped, entries_in_memory=3)
    assert len(recovered.entries) == 3
    assert what in listener.until_failed()
    store.close()
    with pytest.raises(StoreRefused, match=what):
        Store.open(stopped, node="a1")


def test_scrub_detects_a_row_missing_from_the_index(stopped: Path) -> None:
    connection = connect(stopped / DATABASE, None, 1024)
    connection.execute("DROP INDEX ledger_key").fetchall()
    connection.execute("CREATE INDEX ledger_key ON ledger (tab, key) WHERE rowid != 7").fetchall()
    connection.execute("PRAGMA writable_schema = ON").fetchall()
    connection.execute(
        "UPDATE sqlite_schema SET sql = replace(sql, ' WHERE rowid != 7', '') "
        "WHERE name = 'ledger_key'"
    ).fetchall()
    connection.close()
    _, listener, _ = opened(stopped)
    assert "1 rows are missing from the index" in listener.until_failed()


def test_scrub_reports_no_damage_during_concurrent_writes_and_pruning(tmp_path: Path) -> None:
    store, listener, _ = opened(tmp_path)
    entries = log(40)
    settle(store, listener, entries[:20])
    store.close()
    store, listener, _ = opened(tmp_path, entries_in_memory=2, flush_rows=4)
    store.prune(10)
    pruned_to(store, 10)
    settle(store, listener, entries[20:])
    await_pass(store._scanners[0])
    assert store.inquire(sale(100_010).key) is not None
    store.close()
    assert listener.failures == []


def test_start_after_sigkill_skips_the_full_scan_unless_the_disk_was_copied(
    killed: Path, tmp_path: Path
) -> None:
    """After SIGKILL, startup checks the whole database only if the data directory was copied.

    A copy of a disk that was in use may be inconsistent.
    """
    copy = Path(shutil.copytree(killed, tmp_path / "copy"))
    assert not opens_with_full_scan(killed)
    assert opens_with_full_scan(copy)
    assert not opens_with_full_scan(copy)


@pytest.fixture
def powered_off(tmp_path, monkeypatch):
    """A disk with 12 entries that was in use when the machine lost power."""
    store, _, _ = settled_and_flushed(tmp_path / "a1", 12)
    with monkeypatch.context() as patched:
        patched.setattr("node.storage.hard_state.HighWater.record_state", lambda self, state: None)
        store.close()
    (tmp_path / "boot_id").write_text("another")
    monkeypatch.setattr("node.storage.hard_state._BOOT_ID", tmp_path / "boot_id")
    monkeypatch.setattr(recovery, "RECENT_ROWS", 10)
    return tmp_path / "a1"


def test_start_after_a_power_loss_skips_the_full_scan(powered_off, tmp_path):
    assert opens_with_full_scan(Path(shutil.copytree(powered_off, tmp_path / "copy")))
    assert not opens_with_full_scan(powered_off)


@pytest.mark.parametrize(
    ("damage", "what"),
    [
        ("DELETE FROM log WHERE idx = 12", "ends at 11"),
        ("DELETE FROM ledger WHERE rowid > 23", "found 23 rows"),
        ("DELETE FROM ledger WHERE rowid = 20", "rows, but"),
        ("UPDATE ledger SET value = x'00' WHERE rowid = 20", "checksum of row"),
    ],
)
def test_store_refuses_to_open_if_a_power_loss_damaged_recent_writes(powered_off, damage, what):
    with closing(apsw.Connection(str(powered_off / DATABASE))) as connection:
        connection.execute(damage).fetchall()
    for _ in range(2):
        with pytest.raises(StoreRefused, match=what):
            Store.open(powered_off, node="a1")


def test_background_scan_finds_damage_in_old_rows_after_a_power_loss(powered_off):
    with closing(apsw.Connection(str(powered_off / DATABASE))) as connection:
        connection.execute("UPDATE ledger SET value = x'00' WHERE rowid = 2").fetchall()
    _, listener, _ = opened(powered_off)
    assert "checksum of row" in listener.until_failed()


def test_storage_error_forces_full_scan_at_next_start(stopped: Path) -> None:
    store, listener, _ = opened(stopped)
    store.write(Write(1, 0, 0))
    assert "promise 0 is below 1" in listener.until_failed()
    store.close()
    assert opens_with_full_scan(stopped)
    assert not opens_with_full_scan(stopped)


@pytest.mark.soak(ci=True)
def test_scrub_is_postponed_while_the_write_ahead_log_is_large(
    stopped: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The background data check pauses so that a large write-ahead log can be checkpointed."""
    monkeypatch.setattr(scrub, "_POLL_STEPS", 1)
    monkeypatch.setattr(scrub, "_PUT_OFF_S", 0.0)
    monkeypatch.setattr(scrub, "WAL_BYTES_KEPT", -1)
    looks = 0

    def look(connection: apsw.Connection) -> None:
        """Count the page check and run it, lifting the write-ahead log limit on the third try."""
        nonlocal looks
        looks += 1
        if looks == 3:
            monkeypatch.setattr(scrub, "WAL_BYTES_KEPT", 10**9)
        check_pages(connection)

    monkeypatch.setattr(scrub, "check_pages", look)
    store, listener, _ = opened(stopped)
    await_pass(store._scanners[0])
    assert looks == 3
    assert listener.failures == []


def test_closing_the_store_interrupts_a_running_scrub(
    stopped: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scrub, "_POLL_STEPS", 1)
    monkeypatch.setattr(scrub, "SHARE", 1e-9)  # it would rest for hours
    store, listener, _ = opened(stopped)
    store.close()
    assert listener.failures == []
