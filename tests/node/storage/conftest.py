"""Disks for the store's tests, made once and copied."""

import shutil
from pathlib import Path

import pytest
from msgspec.structs import replace

from node.storage import AuditReport, SnapshotFile
from tests.node.storage.parts import crash_image, flush, log, opened, settle, settled_and_flushed

ENTRIES = 12


@pytest.fixture(scope="session")
def crashed_once(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A disk whose last entries are only in the write-ahead log, left behind by a crash."""
    root = tmp_path_factory.mktemp("crashed")
    store, listener, _ = opened(root / "live")
    entries = log(ENTRIES)
    settle(store, listener, entries[:3])
    flush(store)  # brings ledger rows to the disk
    settle(store, listener, entries[3:], first_number=4)
    image = crash_image(root / "live", root / "image")
    store.close()
    return image


@pytest.fixture(scope="session")
def stopped_once(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A disk left behind by a clean stop: everything is in the database file."""
    folder = tmp_path_factory.mktemp("stopped") / "live"
    store, listener, _ = opened(folder)
    settle(store, listener, log(ENTRIES))
    store.close()
    return folder


@pytest.fixture
def crashed(crashed_once: Path, tmp_path: Path) -> Path:
    """Return a private copy of the crashed data directory, which the test may damage."""
    return Path(shutil.copytree(crashed_once, tmp_path / "crashed"))


@pytest.fixture
def stopped(stopped_once: Path, tmp_path: Path) -> Path:
    """Return a private copy of the cleanly stopped data directory, which the test may damage."""
    return Path(shutil.copytree(stopped_once, tmp_path / "stopped"))


@pytest.fixture(scope="session")
def donor(tmp_path_factory: pytest.TempPathFactory) -> tuple[SnapshotFile, AuditReport]:
    """A snapshot at the last entry, and the audit report of its source replica."""
    store, _, _ = settled_and_flushed(tmp_path_factory.mktemp("donor"), ENTRIES)
    made = store.make_snapshot().result(20)
    report = store.audit(0).result(20)
    kept = tmp_path_factory.mktemp("kept") / "snapshot"
    kept.write_bytes(made.path.read_bytes())
    store.close()
    return replace(made, path=kept), report
