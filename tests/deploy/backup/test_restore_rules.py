"""Which restores may reach a real acquirer, and which reference numbers they skip."""

import itertools
from types import SimpleNamespace

import pytest

from deploy.backup import BackupError
from deploy.backup.restore_rules import RestoreRules
from deploy.clusters import ClusterError
from deploy.local.line_record import LineRecord
from tests.deploy.local.test_line_record import CARDS, NONE, REAL, TEST

SNAPSHOT_FILE = None
DISKS = SimpleNamespace(highest_serial=lambda: 70)
OWN = REAL.cluster


def rules(source, read_only, topology=REAL):
    return RestoreRules(topology, source, read_only)


@pytest.mark.parametrize("source", [OWN, "other", SNAPSHOT_FILE])
def test_only_the_original_reaches_a_real_acquirer_without_consent(source):
    for read_only, in_place, was_copy in itertools.product((False, True), repeat=3):
        before, restore = LineRecord(is_copy=was_copy), rules(source, read_only)
        owner = LineRecord(real=CARDS)
        assert restore.lines_after(before, is_in_place=in_place, is_allowed=True) == owner
        if in_place and not read_only and not was_copy:
            assert restore.lines_after(before, is_in_place=True, is_allowed=False) == owner
        else:
            with pytest.raises(BackupError, match=r"cards.*--allow-real-acquirers"):
                restore.lines_after(before, is_in_place=in_place, is_allowed=False)


@pytest.mark.parametrize("spare", [NONE, TEST])
def test_rehearsed_copy_cannot_be_started_with_the_real_acquirer_later(spare):
    # The spare cluster may have had a line of its own, which its new ledger does not inherit.
    before = LineRecord(real=CARDS)
    record = rules(OWN, True, spare).lines_after(before, is_in_place=False, is_allowed=False)
    with pytest.raises(ClusterError, match="restored copy"):
        record.check(REAL, is_allowed=False)


def test_restore_in_place_does_not_give_the_real_queue_to_a_test_acquirer():
    with pytest.raises(ClusterError, match="would consume"):
        rules(OWN, False, TEST).lines_after(
            LineRecord(real=CARDS), is_in_place=True, is_allowed=False
        )


@pytest.mark.parametrize(
    ("source", "read_only", "used_serial"),
    [
        (OWN, False, 70),
        (OWN, True, 70),
        ("other", False, 70),
        ("other", True, 0),
        (SNAPSHOT_FILE, False, 70),
        (SNAPSHOT_FILE, True, 70),
    ],
)
def test_only_a_rehearsal_reuses_reference_numbers(source, read_only, used_serial):
    assert rules(source, read_only).used_serial(DISKS, None) == used_serial


@pytest.mark.parametrize(
    ("replaced", "after_reference", "expected"),
    [(None, None, 0), (None, 5, 5), (DISKS, 5, 70), (DISKS, 90, 90)],
)
def test_used_serial_is_the_higher_of_the_disks_and_the_option(replaced, after_reference, expected):
    assert rules(OWN, False).used_serial(replaced, after_reference) == expected
