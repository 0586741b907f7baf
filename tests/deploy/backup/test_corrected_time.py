"""Backups of a ledger whose time was a year ahead, and has been corrected."""

import pytest

from coordinator.runtime.clocks import wall_ms
from deploy.backup.layout import Head, decode_record, encode_record
from deploy.backup.listing import summarise
from deploy.backup.restore import format_time
from node.ledger.clock import correction_command
from node.ledger.commands import encode_batch


@pytest.fixture
def service(harness):
    """A service with one snapshot from before the wrong time, and one from within it."""
    made = harness.service()
    harness.pay()
    made.run_once()
    harness.pay(at_ms=wall_ms() + 365 * 86_400_000)
    made.run_once()
    return made


def correct(harness, to_ms):
    for replica in harness.replicas.values():
        replica.commit(encode_batch(to_ms, (correction_command(to_ms),)))


@pytest.mark.soak(ci=True)
def test_restore_to_a_time_after_a_correction_has_every_earlier_payment(harness, service):
    at_ms = wall_ms() + 1000
    correct(harness, at_ms)
    harness.pay(at_ms=at_ms + 1)
    harness.ship()
    expected = harness.a1.digest()
    harness.pay(at_ms=at_ms + 2)
    harness.ship()
    assert harness.restored_digest("--until", format_time(at_ms + 1)) == expected
    earlier = harness.command("restore", "--until", format_time(at_ms - 1), "--dry-run")[1]
    assert earlier["records"] == 1


def test_backups_time_and_snapshots_return_to_the_present(harness, service):
    assert harness.command("verify", "--max-age", "1h")[0] == 1
    assert not service._is_snapshot_due(*harness.ship())
    correct(harness, wall_ms())
    timeline, head = harness.ship()
    assert harness.command("verify", "--max-age", "1h")[0] == 0
    assert summarise(harness.repository, timeline).until_ms <= wall_ms()
    harness.repository.delete_snapshot(harness.repository.snapshots(timeline)[0])
    assert service._is_snapshot_due(timeline, head)


def test_head_with_a_correction_keeps_its_stored_form():
    stored = (
        b'{"crc32":2087230338,"record":'
        b'{"index":7,"hash":"","at_ms":9,"recipients":[],"revocations":"r","corrections":{"5":8}}}'
    )
    head = Head(7, b"", 9, (), "r", {5: 8})
    assert (encode_record(head), decode_record(stored, Head)) == (stored, head)
