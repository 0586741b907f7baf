"""Catching up under load (M4, M6), on a simulated cluster whose log is normally very short."""

from contextlib import contextmanager

import pytest
from msgspec.structs import replace

from deploy.clusters.cluster_status import ClusterStatus
from deploy.clusters.node_client import is_in_sync, leader_of
from deploy.operations.alarms.catch_up import catch_up_alarms
from deploy.topology import find
from loadtest.verification.simulator.hosts import node as sim_node
from node.settings import Limits
from tests.loadtest.verification.simulator.cluster import SimulatedCluster


@contextmanager
def running(**limits):
    """Yield three nodes under load, with the leader's name and a follower's."""
    short = Limits(**{"log_keep_entries": 2, "entries_in_memory": 8} | limits)
    topology = replace(find("one-site-3node"), limits=short)
    with SimulatedCluster(topology, 1, terminals=5, rate=40) as cluster:
        cluster.start()
        cluster.sleep(1)
        leader = leader_of(cluster.statuses()).node
        yield cluster, leader, next(name for name in cluster.world.nodes if name != leader)


def events(cluster, name, text):
    return [event.detail for _, event in cluster.world.nodes[name].log if text in event.detail]


def alarm_codes(cluster):
    status = ClusterStatus(cluster.topology, cluster.statuses())
    return [alarm.kind for alarm in catch_up_alarms(status)]


def start_snapshot(cluster, name):
    """Give a node an empty disk, and wait until it downloads a snapshot."""
    before = len(events(cluster, name, "fetching"))
    cluster.kill([name])
    cluster.replace_disk(name)
    cluster.start([name])
    assert cluster.wait(lambda: len(events(cluster, name, "fetching")) > before, 20, 0.002)


def snapshots_until_in_sync(cluster, name):
    assert cluster.wait(lambda: is_in_sync(cluster.statuses(), name), 20, 0.02)
    return len(events(cluster, name, "installing"))


@pytest.mark.soak
def test_M6_slow_download_under_load_needs_one_snapshot(monkeypatch):
    monkeypatch.setattr(sim_node, "_TRANSFER_S", (6, 6))
    monkeypatch.setattr(sim_node, "_FETCH_S", 60)
    with running() as (cluster, leader, follower):
        start_snapshot(cluster, follower)
        began_at = cluster.statuses()[leader].commit_index
        assert snapshots_until_in_sync(cluster, follower) == 1
        assert cluster.statuses()[leader].commit_index - began_at > 150
        cluster.sleep(1)
        assert all(each.last_index - each.prune_index < 100 for each in cluster.statuses().values())


@pytest.mark.soak(ci=True)
def test_M6_leader_change_during_an_installation_needs_no_second_snapshot():
    with running() as (cluster, leader, follower):
        start_snapshot(cluster, follower)
        assert cluster.wait(lambda: events(cluster, follower, "installing"), 5, 0.0002)
        assert cluster.statuses()[follower].snapshot.endswith("installing")
        cluster.pause([follower])
        cluster.sleep(2)
        assert cluster.handover(leader).started
        cluster.sleep(2)
        assert leader_of(cluster.statuses()).node != leader
        cluster.resume([follower])
        assert snapshots_until_in_sync(cluster, follower) == 1


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    ("is_leader", "absent_s", "snapshots"), [(False, 5, 0), (True, 5, 0), (False, None, 1)]
)
def test_M6_absent_replica_catches_up_from_the_log_if_the_setting_covers_it(
    is_leader, absent_s, snapshots
):
    with running(log_keep_absent_s=absent_s) as (cluster, leader, follower):
        absent = leader if is_leader else follower
        cluster.kill([absent])
        cluster.sleep(3)
        cluster.start([absent])
        assert snapshots_until_in_sync(cluster, absent) == snapshots


@pytest.mark.soak(ci=True)
def test_M6_dead_receiver_takes_at_most_half_of_a_nearly_full_disk():
    capacity = 20_000
    with running(log_keep_absent_s=60) as (cluster, leader, follower):
        start_snapshot(cluster, follower)
        cluster.kill([follower])
        nodes = [node for name, node in cluster.world.nodes.items() if name != follower]
        for node in nodes:
            node.disk.log_capacity_bytes = capacity
        sizes = []
        for _ in range(50):
            cluster.sleep(0.1)
            sizes += [node.running.store.space.log_bytes for node in nodes]
        assert 0.4 * capacity < max(sizes) < 0.6 * capacity
        assert sum(len(entry.payload) for entry in nodes[0].disk.entries) > capacity
        assert len(events(cluster, leader, f"no longer retained for {follower}")) == 1
        cluster.start([follower])
        assert cluster.wait(lambda: "snapshot-repeated" in alarm_codes(cluster), 5, 0.002)
        assert snapshots_until_in_sync(cluster, follower) == 1
        assert not alarm_codes(cluster)


@pytest.mark.soak
def test_M6_prunes_that_were_queued_before_a_snapshot_was_reused_respect_its_hold():
    with running(log_keep_entries=100, log_keep_absent_s=0) as (cluster, leader, follower):
        store = cluster.world.nodes[leader].running.store
        assert cluster.wait(lambda: store.prune_index, 20, 0.02)
        start_snapshot(cluster, follower)
        assert snapshots_until_in_sync(cluster, follower) == 1
        state = cluster.world.nodes[leader].running.replica.state
        assert cluster.wait(lambda: state.pruned > store.make_snapshot().result().index, 20, 0.02)
        start_snapshot(cluster, follower)
        cluster.pause([follower])
        cluster.sleep(2)
        cluster.resume([follower])
        assert snapshots_until_in_sync(cluster, follower) == 2
        assert len(set(events(cluster, follower, "installing"))) == 1  # it was reused
