"""Which restores may reach a real acquirer, and which reference numbers they skip."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from deploy.backup import BackupError
from deploy.backup.restore_rules import RestoreRules

SNAPSHOT_FILE = None
DISKS = SimpleNamespace(highest_serial=lambda: 70)


def rules(source, read_only, simulated=False):
    acquirer = SimpleNamespace(name="cards", simulated=simulated)
    return RestoreRules(SimpleNamespace(cluster="own", acquirers=[acquirer]), source, read_only)


@pytest.mark.parametrize(
    ("source", "read_only", "allows_real_acquirer", "used_serial"),
    [
        ("own", False, True, 70),
        ("own", True, True, 70),
        ("other", False, True, 70),
        ("other", True, False, 0),
        (SNAPSHOT_FILE, False, True, 70),
        (SNAPSHOT_FILE, True, False, 70),
    ],
)
def test_only_a_rehearsal_refuses_real_acquirers_or_reuses_reference_numbers(
    source, read_only, allows_real_acquirer, used_serial
):
    with nullcontext() if allows_real_acquirer else pytest.raises(BackupError, match="cards"):
        rules(source, read_only).check_acquirers()
    rules(source, read_only, simulated=True).check_acquirers()
    assert rules(source, read_only).used_serial(DISKS, None) == used_serial


@pytest.mark.parametrize(
    ("replaced", "after_reference", "expected"),
    [(None, None, 0), (None, 5, 5), (DISKS, 5, 70), (DISKS, 90, 90)],
)
def test_used_serial_is_the_higher_of_the_disks_and_the_option(replaced, after_reference, expected):
    assert rules("own", False).used_serial(replaced, after_reference) == expected
