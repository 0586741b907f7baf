"""The alarms of a replica that may never catch up."""

import pytest

from deploy.clusters.node_client import PeerStatus
from deploy.operations.alarms.catch_up import catch_up_alarms
from tests.deploy.operations.test_deployment_alarms import cluster, with_node


def raised(disk_id, **fields):
    peer = PeerStatus("a2", disk_id, connected=True, lag=50, silent_ms=0, **fields)
    status = cluster()
    return list(catch_up_alarms(with_node(status, status.leader.node, peers=(peer,))))


@pytest.mark.parametrize(
    ("fields", "kind", "setting"),
    [
        ({"snapshots": 2}, "snapshot-repeated", "limits.snapshot_bytes_s"),
        ({"falling_behind": True}, "falling-behind", "limits.append_bytes"),
    ],
)
def test_alarm_names_the_replica_and_the_setting_that_would_help(fields, kind, setting):
    (alarm,) = raised("new", **fields)
    assert (alarm.kind, alarm.about, alarm.type.runbook) == (kind, "a2", "long-absence")
    assert setting in alarm.sentence


def test_first_snapshot_and_the_steady_lag_of_a_member_raise_no_alarm():
    assert not raised("new", snapshots=1)
    assert not raised(cluster().statuses["a2"].disk_id, falling_behind=True)
