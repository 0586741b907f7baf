"""N4: a restored cluster starts above every reference number that its predecessors issued."""

import shutil
from contextlib import closing

import pytest

from coordinator.runtime.clocks import wall_ms
from deploy.backup.restore import format_time
from node.ledger.commands import encode_batch
from node.ledger.references import FAILOVER_GAP, RESTORE_GAP
from node.storage.restore import highest_serial
from tests.deploy.backup.replicas import Replica
from tests.node.storage.parts import WAIT_S, sale

HOUR_MS = 3_600_000


@pytest.fixture(autouse=True)
def first_backup(harness, monkeypatch):
    monkeypatch.setattr("deploy.backup.source._STATUS_TIMEOUT_S", 120)
    harness.pay()
    harness.service().run_once()


def restored_serial(harness, *options):
    status, result = harness.command("restore", *options)
    assert status == 0, result
    return highest_serial(harness.out / "a1")


def use_snapshot_file(harness):
    _, content = harness.a1.store.open_snapshot().result(WAIT_S)
    with content, (harness.root / "ledger.dump").open("wb") as file:
        shutil.copyfileobj(content, file)
    harness.url = file.name


def set_clock(monkeypatch, now_ms):
    monkeypatch.setattr("deploy.backup.restore.wall_ms", lambda: now_ms)


def test_N4_recorded_restores_get_separate_reference_number_ranges_when_the_clock_goes_back(
    harness, monkeypatch
):
    """Restores noted in the backup never reuse payment reference numbers, whatever the clock."""
    first = restored_serial(harness)
    set_clock(monkeypatch, 1)
    assert restored_serial(harness) == first + RESTORE_GAP
    assert restored_serial(harness, "--until", format_time(wall_ms())) == first + 2 * RESTORE_GAP


@pytest.mark.parametrize("source", ["read-only target", "snapshot file"])
def test_N4_unrecorded_restores_get_reference_number_ranges_separated_by_elapsed_time(
    harness, monkeypatch, source
):
    """Two restores from a read-only backup get different payment reference numbers by time."""
    if source == "snapshot file":
        use_snapshot_file(harness)
    now_ms = wall_ms()
    set_clock(monkeypatch, now_ms)
    first = restored_serial(harness, "--read-only")
    set_clock(monkeypatch, now_ms + HOUR_MS)
    assert restored_serial(harness, "--read-only") == first + HOUR_MS


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("choice", ["newest", "--timeline", "--until"])
def test_N4_restore_of_any_timeline_starts_above_the_reference_numbers_of_forced_failovers(
    harness, choice
):
    """A restore reuses no payment reference number that was issued after a forced failover."""
    before = format_time(wall_ms())
    discarded = [f"b1/{disk}" for disk in range(20)]
    for replica in (harness.a1, harness.a2):
        replica.facts["given_up"] = discarded
    harness.pay(at_ms=wall_ms() + 1)
    harness.service().run_once()
    options = {"newest": [], "--timeline": [choice, "1"], "--until": [choice, before]}[choice]
    assert restored_serial(harness, *options) >= 2 + len(discarded) * FAILOVER_GAP + RESTORE_GAP


def test_N4_restore_starts_above_the_given_reference_number(harness):
    """`--after-reference` makes a restored cluster issue only higher payment reference numbers."""
    assert restored_serial(harness, "--after-reference", "500000001a00") > 0x500000001 + RESTORE_GAP
    status, result = harness.command("restore", "--after-reference", "FFFFFFFFF000")
    assert status == 1
    assert "reference numbers" in str(result)


def test_highest_reference_serial_includes_the_offset_and_ignores_unreadable_disks(tmp_path):
    """The highest payment reference number on a disk includes the gap that a failover added."""
    replica = Replica("a1", tmp_path / "old")
    with closing(replica.store):
        replica.commit(encode_batch(1, (sale(1),), reference_offset=FAILOVER_GAP))
        replica.commit(b"")
    assert highest_serial(tmp_path / "old") == 2 + FAILOVER_GAP
    for file in (tmp_path / "old/disk").glob("settlement.db*"):
        file.write_bytes(b"damaged")
    assert highest_serial(tmp_path / "old") == highest_serial(tmp_path / "missing") == 0
