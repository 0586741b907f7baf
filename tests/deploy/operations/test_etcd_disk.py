"""The alarm for an etcd member with a slow disk, and the leader's move away from it."""

import pytest
from msgspec.structs import replace

from coordinator.etcd.disk_watch import DiskWatch
from coordinator.keyvalue import Put
from coordinator.records import Keys
from deploy.clusters.cluster_status import ClusterStatus, EtcdRecords, with_etcd
from deploy.clusters.etcd_health import Health
from deploy.local.processes import ProcessCluster
from deploy.operations import etcd_auth
from deploy.operations.alarms.etcd_disk import etcd_disk_alarms
from deploy.operations.etcd_leader import place_etcd_leader
from deploy.tls import certificates
from deploy.topology import find
from tests.deploy import small
from tests.deploy.operations.test_status import report
from tests.waiting import until


@pytest.mark.parametrize(
    ("sync_ms", "responds", "named"), [(300, True, ["e3"]), (0, True, []), (300, False, [])]
)
def test_alarm_names_a_running_member_with_a_slow_disk(sync_ms, responds, named):
    reports = (report("a"), report("witness", etcd_slow_sync_ms=sync_ms))
    status = ClusterStatus(find("renewed-3node"), {}, EtcdRecords(None, 0, None, (), reports))
    status = status.with_etcd_health({"e1": Health(responds=True), "e3": Health("", responds)})
    assert [alarm.about for alarm in etcd_disk_alarms(status)] == named


def write_report(topology, place, **facts):
    """Write the report of a coordinator that is not running."""
    nearest = next(member.client for member in topology.etcd if member.place == place)
    value = report(place, nearest_etcd=nearest, **facts).to_json()
    put = Put(Keys(topology.cluster).report(place), value)
    with_etcd(topology, lambda etcd: etcd.transact((), (put,)))


@pytest.mark.soak
def test_coordinator_moves_the_leader_off_a_slow_disk_and_back(tmp_path):
    with ProcessCluster(small.two_sites(), tmp_path, owned=True) as cluster:
        cluster.start()
        topology = cluster.topology
        until(lambda: cluster.etcd_leader() == "e3")
        cluster.stop(["cw"])
        write_report(topology, "witness", etcd_slow_sync_ms=300)
        until(lambda: cluster.etcd_leader() == "e2")
        assert [alarm.about for alarm in etcd_disk_alarms(cluster.view())] == ["e3"]
        cluster.start(["cw"])
        until(lambda: cluster.etcd_leader() == "e3")


@pytest.mark.soak
def test_operators_command_follows_the_reports_when_etcd_checks_permissions(tmp_path):
    topology = replace(small.two_sites(), tls=str(tmp_path / "tls"), coordinators=())
    certificates.create(tmp_path / "tls", topology)
    with ProcessCluster(topology, tmp_path / "cluster", owned=True) as cluster:
        cluster.start()
        topology = cluster.topology
        etcd_auth.enable(topology)
        assert DiskWatch(topology.etcd[2].client, topology.credentials()).fetch_totals().syncs

        def place():
            place_etcd_leader(topology, lambda line: None)
            return cluster.etcd_leader()

        until(lambda: place() == "e3")
        write_report(topology, "witness", etcd_slow_sync_ms=300)
        until(lambda: place() == "e2")
        write_report(topology, "witness")
        until(lambda: place() == "e3")
