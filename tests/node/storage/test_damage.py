"""The store detects damaged files at startup, and refuses them without changes (D5, D6)."""

import os
import random
import shutil
from collections.abc import Callable
from pathlib import Path
from unittest.mock import Mock

import apsw
import pytest

from node.ledger.audit import digest
from node.ledger.tables import Table, account_key
from node.replication.interface import Write
from node.replication.messages import Offer
from node.storage import (
    Recovered,
    SnapshotDamaged,
    Store,
    StoreRefused,
    hard_state,
    schema,
    set_aside,
)
from node.storage.errors import StoreDamaged
from node.storage.faults import DiskFaults
from node.storage.hard_state import SLOT_BYTES, HighWater, Mark, create
from node.storage.ledger_tables import check_rows
from node.storage.schema import TABLE_NUMBER, Meta, pack_meta, read_meta
from node.storage.snapshot import freeze
from tests.node.storage.conftest import ENTRIES
from tests.node.storage.parts import (
    DATABASE,
    flip,
    log,
    opened,
    reopened,
    restore_older_copy,
    sale,
    settle,
    settled_and_flushed,
)

WAL = "disk/settlement.db-wal"
HIGH_WATER = "disk/high-water"


def refused(folder: Path) -> StoreRefused:
    """Opens the folder, expecting a refusal that leaves every file as it was."""
    names = (DATABASE, WAL, HIGH_WATER)
    before = {name: (folder / name).read_bytes() for name in names if (folder / name).exists()}
    with pytest.raises(StoreRefused) as caught:
        Store.open(folder, node="a1")
    after = {name: (folder / name).read_bytes() for name in names if (folder / name).exists()}
    assert {name: after[name] for name in before} == before
    return caught.value


def content_of(folder: Path) -> tuple[Recovered, bytes]:
    """Return the recovered state of a disk and the digest of its ledger."""
    recovered = reopened(folder)
    snapshot = freeze(folder / DATABASE, None)
    try:
        return recovered, digest(snapshot.rows)
    finally:
        snapshot.close()


def change(folder: Path, sql: str, *bindings: apsw.SQLiteValue) -> None:
    """Change one row through SQLite, so that the file stays structurally valid."""
    connection = apsw.Connection(str(folder / DATABASE))
    connection.execute(sql, bindings).fetchall()
    assert connection.changes() == 1
    connection.close()


@pytest.mark.parametrize(
    "spoil",
    [
        Path.unlink,
        lambda wal: flip(wal, 17),
        lambda wal: flip(wal, wal.stat().st_size // 2),
        lambda wal: os.truncate(wal, wal.stat().st_size // 2),
    ],
    ids=["gone", "header", "a bit", "cut short"],
)
def test_store_refuses_to_open_with_a_damaged_write_ahead_log(
    crashed: Path, spoil: Callable[[Path], None]
) -> None:
    """The store refuses to open if a corrupt SQLite write-ahead log has lost acknowledged entries.

    SQLite alone would open it without an error and drop some commits.
    """
    spoil(crashed / WAL)
    problem = refused(crashed)
    assert problem.file == crashed / DATABASE
    assert f"was confirmed up to {ENTRIES}" in problem.problem


def test_bit_flip_in_the_write_ahead_log_never_silently_loses_an_entry(
    crashed_once: Path, tmp_path: Path
) -> None:
    """After a bit flip in SQLite's write-ahead log, the store has every entry or refuses to open.

    Frames after the last log write hold only ledger rows, which can be reapplied.
    """
    whole = reopened(Path(shutil.copytree(crashed_once, tmp_path / "whole"))).entries
    draw = random.Random(5)
    size = (crashed_once / WAL).stat().st_size
    for number in range(25):
        folder = Path(shutil.copytree(crashed_once, tmp_path / str(number)))
        flip(folder / WAL, draw.randrange(size), 1 << draw.randrange(8))
        try:
            recovered = reopened(folder)
        except StoreRefused:
            continue
        assert recovered.entries == whole
        assert recovered.meta.promised == 1


def test_store_refuses_a_database_replaced_by_an_older_copy(tmp_path: Path) -> None:
    restore_older_copy(tmp_path / "live", log(9), 6)
    problem = refused(tmp_path / "live")
    assert problem.problem.startswith("the log ends at 6, but was confirmed up to 9")


def test_crash_during_log_truncation_keeps_the_original_log(tmp_path: Path) -> None:
    """If the store crashes before a log truncation commits, it reopens with the log unchanged.

    D5: the high-water mark is lowered before the truncation commits.
    """
    store, listener, _ = opened(tmp_path / "live")
    entries = log(6)
    settle(store, listener, entries[:3])
    store.write(Write(4, 1, 1, None, tuple(entries[3:])))
    listener.until(lambda e: e.number == 4)
    before = shutil.copytree(tmp_path / "live", tmp_path / "before")
    store.write(Write(5, 2, 1, 3, tuple(log(1, epoch=2, after=entries[2]))))
    listener.until(lambda e: e.number == 5)
    # Of the two slots, one holds the record lowered before the commit, the other the one after.
    slots = (tmp_path / "live" / HIGH_WATER).read_bytes()
    store.close()
    older_slots = (before / HIGH_WATER).read_bytes()
    lowered = next(
        slots[at : at + 4096]
        for at in (0, 4096)
        if int.from_bytes(slots[at + 12 : at + 20], "big")
        == 1 + max(int.from_bytes(older_slots[a + 12 : a + 20], "big") for a in (0, 4096))
    )
    (before / HIGH_WATER).write_bytes(lowered + lowered)
    assert reopened(Path(before)).entries == tuple(entries)


def test_restart_raises_the_high_water_mark_to_the_end_of_the_log(stopped: Path) -> None:
    """At startup, the record that guards against lost writes is extended to the whole log.

    After a restart, the replica may acknowledge these entries without another write.
    """
    entries = log(ENTRIES)
    record = HighWater(stopped / HIGH_WATER, DiskFaults(None))
    record.record_mark(1, 3, entries[2].hash)
    record.close()
    assert len(reopened(stopped).entries) == ENTRIES
    record = HighWater(stopped / HIGH_WATER, DiskFaults(None))
    record.close()
    assert (record.mark.index, record.mark.hash) == (ENTRIES, entries[-1].hash)


@pytest.mark.parametrize(
    ("offset", "what"),
    [
        (0, "page 1: this is not the header of a SQLite database"),
        (17, "SQLite cannot"),
        (71, "application id"),
        (63, "format version"),
        (4096, "SQLite"),
        (4096 + 4, "the checksum of a page"),
    ],
    ids=["magic", "page size", "application", "version", "page type", "cell count"],
)
def test_store_refuses_a_bit_flip_in_a_database_or_page_header(
    stopped: Path, offset: int, what: str
) -> None:
    flip(stopped / DATABASE, offset)
    assert what in refused(stopped).problem


def test_bit_flip_in_the_database_is_refused_or_changes_no_content(
    stopped_once: Path, tmp_path: Path
) -> None:
    whole = content_of(Path(shutil.copytree(stopped_once, tmp_path / "whole")))
    draw = random.Random(3)
    size = (stopped_once / DATABASE).stat().st_size
    found = 0
    for number in range(60):
        folder = Path(shutil.copytree(stopped_once, tmp_path / str(number)))
        flip(folder / DATABASE, draw.randrange(size), 1 << draw.randrange(8))
        try:
            assert content_of(folder) == whole
        except StoreRefused:
            found += 1
    assert found > 5


def lose_a_row(folder: Path) -> None:
    change(folder, "DELETE FROM ledger WHERE key = ?", sale(100_011).key)


def restore_older_row(folder: Path) -> None:
    """Simulate a lost write: replace a row with an older version that has a valid checksum."""
    store, listener, _ = opened(folder.parent / "other")
    settle(store, listener, log(3))
    store.close()
    other = apsw.Connection(str(folder.parent / "other" / DATABASE))
    select = "SELECT value, crc FROM ledger WHERE tab = 3"
    (row,) = other.execute(select).fetchall()
    other.close()
    change(folder, "UPDATE ledger SET value = ?, crc = ? WHERE tab = 3", *row)


def lower_promised_epoch(folder: Path) -> None:
    connection = apsw.Connection(str(folder / DATABASE))
    meta = read_meta(connection)
    connection.close()
    state, crc = pack_meta(Meta(meta.disk_id, tallies=meta.tallies, applied_index=ENTRIES))
    change(folder, "UPDATE meta SET state = ?, crc = ?", state, crc)


@pytest.mark.parametrize(
    ("damage", "what"),
    [
        (lose_a_row, "ledger record: 23 rows"),
        (restore_older_row, "a row is missing or stale"),
        (lower_promised_epoch, "promises epoch 0, but 1 was promised"),
        (lambda f: change(f, "UPDATE ledger SET tab = 0 WHERE rowid = 3"), "unknown table number"),
        (lambda f: change(f, "DELETE FROM meta"), "table meta has no row"),
        (lambda f: change(f, "UPDATE meta SET crc = crc + 1"), "meta: the checksum"),
        (lambda f: change(f, "DELETE FROM log WHERE idx = 5"), "entry 5 is missing"),
        (lambda f: change(f, "DELETE FROM log WHERE idx = 12"), "log: ends at 11"),
        (lambda f: change(f, "UPDATE log SET epoch = 0 WHERE idx = 7"), "entry 7 has a chain hash"),
    ],
)
def test_store_refuses_a_valid_sqlite_file_with_inconsistent_content(
    stopped: Path, damage: Callable[[Path], None], what: str
) -> None:
    damage(stopped)
    assert what in refused(stopped).problem


@pytest.mark.parametrize(
    ("name", "what"),
    [(HIGH_WATER, "the high-water record is missing"), (DATABASE, "the database is missing")],
)
def test_store_refuses_to_open_without_its_database_or_high_water_file(
    stopped: Path, name: str, what: str
) -> None:
    (stopped / name).unlink()
    problem = refused(stopped)
    assert problem.file == stopped / name
    assert what in problem.problem
    assert not (stopped / name).exists()


@pytest.mark.parametrize("content", [b"", b"\0" * 8192, bytes(range(256)) * 32])
def test_store_refuses_a_high_water_file_with_no_valid_slot(stopped: Path, content: bytes) -> None:
    """The store does not open if both copies of its record of acknowledged writes are corrupt."""
    (stopped / HIGH_WATER).write_bytes(content)
    problem = refused(stopped)
    assert problem.file == stopped / HIGH_WATER
    assert "neither slot" in problem.problem


@pytest.mark.parametrize("slot", [0, 1])
def test_store_opens_with_one_torn_high_water_slot(stopped: Path, slot: int) -> None:
    """The store opens if one of the two copies of its record of acknowledged writes is intact."""
    flip(stopped / HIGH_WATER, slot * 4096 + 30)
    recovered = reopened(stopped)
    assert len(recovered.entries) == ENTRIES
    assert f"slot {slot} of the high-water record is unreadable" in recovered.notes[0]


def test_store_refuses_the_high_water_file_of_another_disk(stopped: Path, tmp_path: Path) -> None:
    """The store does not open with another disk's record of acknowledged writes."""
    store, _, _ = opened(tmp_path / "other")
    store.close()
    shutil.copy(tmp_path / "other" / HIGH_WATER, stopped / HIGH_WATER)
    assert "but its high-water record has" in refused(stopped).problem


def test_store_refuses_a_different_log_of_the_same_length(stopped: Path, tmp_path: Path) -> None:
    """The store refuses to open if its log was swapped for other entries of the same count.

    Only the hash in the high-water mark reveals the difference.
    """
    other = Path(shutil.copytree(stopped, tmp_path / "other"))
    connection = apsw.Connection(str(other / DATABASE))
    meta = read_meta(connection)
    connection.execute("DELETE FROM log").fetchall()
    for entry in log(ENTRIES, epoch=1, commands=3):
        connection.execute(
            "INSERT INTO log VALUES (?, ?, ?, ?)",
            (entry.index, entry.epoch, entry.payload, entry.hash),
        ).fetchall()
    connection.close()
    assert meta.disk_id
    assert f"entry {ENTRIES} is not the one that was confirmed" in refused(other).problem


DISK = "0123456789abcdef0123456789abcdef"


@pytest.fixture
def file(tmp_path: Path) -> Path:
    """Create a new high-water file, and return its path."""
    create(tmp_path / "high-water", Mark(DISK, 0, 0, bytes(32)))
    return tmp_path / "high-water"


def test_high_water_write_preserves_the_previous_slot(file: Path) -> None:
    """Updating the record of acknowledged writes leaves the older copy as a fallback.

    This also holds when the mark is lowered. An unchanged mark is not rewritten.
    """
    record = HighWater(file, DiskFaults(None))
    before = 0
    for index in (1, 2, 3, 9, 4):
        record.record_mark(index * 2, index, bytes([index]) * 32)
        content = file.read_bytes()
        record.record_mark(index * 2, index, bytes([index]) * 32)
        assert file.read_bytes() == content
        again = HighWater(file, DiskFaults(None))
        assert (again.mark, again.note) == (Mark(DISK, index * 2, index, bytes([index]) * 32), "")
        again.close()
        newest = max((0, 1), key=lambda n: content[n * SLOT_BYTES + 12 : n * SLOT_BYTES + 20])
        flip(file, newest * SLOT_BYTES + 20)
        torn = HighWater(file, DiskFaults(None))
        assert torn.mark.index == before
        torn.close()
        file.write_bytes(content)
        before = index
    record.close()


def mark(file: Path, version: int) -> None:
    """Set the format version of a database or a high-water file."""
    if file.name == "high-water":
        content = bytearray(file.read_bytes())
        for slot in (0, hard_state.SLOT_BYTES):
            content[slot + 8 : slot + 12] = version.to_bytes(4, "big")
        file.write_bytes(content)
    else:
        connection = apsw.Connection(str(file))
        connection.execute(f"PRAGMA user_version = {version}").fetchall()
        connection.close()


def refusal(file: Path, found: int, known: int) -> str:
    """Return the expected error message for a file in an unsupported format."""
    return (
        f"{file}: is in format {found}, and this node reads format {known}: run the version of "
        "Kessai that wrote it, or start over with `kessai new-disk NODE` or with a fresh cluster"
    )


@pytest.mark.parametrize("found", [0, 99])
@pytest.mark.parametrize(
    ("file", "known"), [(DATABASE, schema.FORMAT_VERSION), (HIGH_WATER, hard_state.FORMAT_VERSION)]
)
def test_disk_in_an_unsupported_format_is_refused_and_left_unchanged(
    stopped: Path, file: str, known: int, found: int
) -> None:
    mark(stopped / file, found)
    before = {each: each.read_bytes() for each in (stopped / "disk").iterdir() if each.is_file()}
    with pytest.raises(StoreRefused) as refused:
        Store.open(stopped, node="a1")
    assert str(refused.value) == refusal(stopped / file, found, known)
    assert before == {each: each.read_bytes() for each in (stopped / "disk").iterdir()}
    set_aside(stopped)  # as `kessai new-disk` does
    assert reopened(stopped).entries == ()


def test_a_snapshot_in_another_format_is_refused(tmp_path: Path) -> None:
    store, _, _ = settled_and_flushed(tmp_path, 3)
    made = store.make_snapshot().result(20)
    mark(made.path, schema.FORMAT_VERSION + 1)
    with pytest.raises(SnapshotDamaged) as refused:
        store.check_snapshot(made.path, Offer(9, made.index, made.epoch, made.hash))
    store.close()
    known = schema.FORMAT_VERSION
    assert str(refused.value) == refusal(made.path, known + 1, known)


@pytest.mark.parametrize("table", [TABLE_NUMBER[Table.BALANCE], 0])
def test_damaged_account_row_is_reported_without_its_card_token(table):
    """The message reaches the node's log, its status and the alarms."""
    connection = Mock(execute=lambda *_: [(table, account_key(4, "s3cr3t-1234"), b"", 0)])
    with pytest.raises(StoreDamaged, match="1234") as raised:
        check_rows(connection)
    assert "s3cr3t" not in str(raised.value)
