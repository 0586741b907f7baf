"""Status and `up` name a full disk first, and never suggest a restore or a new disk for it."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from deploy.clusters import ClusterError
from deploy.clusters.node_client import AcquirerStatus
from deploy.operations import new_disk
from deploy.operations.alarms import alarms, faults
from deploy.operations.damage import (
    DiskFull,
    full_disks_first,
    require_disk_space,
    require_possible_quorum,
)
from node.storage.free_pages import KEPT_SHARE
from tests.deploy.operations.test_deployment_alarms import cluster, codes, with_node

FULL = {
    "role": "halted",
    "serving": False,
    "disk_full": True,
    "reason": "the disk is full: waiting for disk space",
    "disk_size_bytes": 10**12,
    "ballast_bytes": 1 << 30,
}


def running(status):
    return SimpleNamespace(topology=status.topology, statuses=lambda: status.statuses)


def test_one_full_disk_is_a_warning_in_place_of_a_halt():
    status = with_node(cluster(), "b3", **FULL)
    assert codes(status) == [("disk-full", "b3"), ("no-redundancy", "")]
    assert "1024 MiB on b3" in faults(status)[0].sentence


def test_full_disks_that_stop_payments_are_the_first_alarm_and_critical():
    first, *others = alarms(cluster(**FULL))
    assert (first.kind, first.type.severity) == ("disk-full-outage", "critical")
    assert first.about == "a1, a2, a3, b1, b2, b3"
    assert [each.kind for each in others] == ["unavailable"]


def test_restarting_nodes_are_no_reason_to_suggest_a_restore():
    status = cluster()
    status = replace(status, statuses=dict.fromkeys(status.statuses))
    assert "restore" not in "".join(each.sentence for each in alarms(status))


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({}, [("rebuild-space-low", "a2")]),
        ({"disk_free_bytes": 400 * 10**9}, []),
        ({"disk_free_bytes": 310 * 10**9, "snapshot_bytes": 90 * 10**9}, []),
        ({"snapshot_bytes": 10**8}, [("rebuild-space-low", "a2")]),
        ({"ledger_bytes": 0}, []),
        ({"disk_size_bytes": 0, "disk_free_bytes": 0}, []),
        ({"snapshot": "index 7: installing"}, []),
    ],
)
def test_node_needs_four_times_its_ledger_free_to_be_rebuilt(fields, expected):
    sizes = {"ledger_bytes": 10**11, "disk_free_bytes": 399 * 10**9, "disk_size_bytes": 10**12}
    status = with_node(cluster(), "a2", **sizes | fields)
    assert (codes(status), faults(status)) == (expected, [])


def test_recommended_volume_has_no_alarm_on_ext4_during_a_backup():
    ledger = 290 * 10**9
    volume = 6 * ledger + 5 * 10**9
    free = int(0.93 * volume - (1 + KEPT_SHARE) * ledger) - ledger - 5 * 10**9
    sizes = {"ledger_bytes": ledger, "snapshot_bytes": ledger, "disk_size_bytes": volume}
    assert codes(with_node(cluster(), "a2", disk_free_bytes=free, **sizes)) == []


def test_missing_ballast_is_an_advisory_warning():
    status = with_node(cluster(), "a2", ballast_missing=True)
    assert (codes(status), faults(status)) == ([("ballast-missing", "a2")], [])


def test_full_node_is_not_taken_for_one_without_acquirers():
    status = cluster(acquirers=(AcquirerStatus("cards", routes=("CREDIT",)),))
    status = with_node(status, "b3", acquirers=(), **FULL)
    assert "acquirer-mismatch" not in dict(codes(status))


def test_new_disk_refuses_a_full_node_during_an_outage(monkeypatch):
    status = cluster(disk_id="", **FULL)  # it may have had no space to save its id
    monkeypatch.setattr(new_disk, "fetch_status", lambda _: status)
    with pytest.raises(DiskFull, match="a1 may have the only copy"):
        new_disk.check_discardable(running(status), "a1", force=False, election_wait_s=0)


def test_start_waits_for_a_leader_only_while_enough_nodes_have_space():
    one = running(with_node(cluster(), "b3", **FULL))
    require_possible_quorum(one)
    require_disk_space(one, ["a1"])
    with pytest.raises(DiskFull, match=r"^the disk of b3 is full"):
        require_disk_space(one, ["b3"])
    with pytest.raises(DiskFull, match=r"disk-full\.md"):
        require_possible_quorum(running(cluster(**FULL)))


@pytest.mark.parametrize(("changed", "first"), [(FULL, "the disks of a1"), ({}, "timed out")])
def test_failed_start_names_a_full_disk_before_its_own_error(changed, first):
    starting = running(cluster(**changed))
    with pytest.raises(ClusterError, match=f"^{first}") as raised, full_disks_first(starting):
        raise ClusterError("timed out")
    assert "timed out" in str(raised.value)
