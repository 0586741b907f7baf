"""A corrected time outlives its leader, however the next one learns of the correction."""

import pytest
from msgspec.structs import replace

from deploy import topology
from deploy.clusters.node_client import leader_of
from deploy.operations.alarms import alarms
from loadtest.simulator import ledger_time
from loadtest.simulator.cluster import SimulatedCluster
from loadtest.simulator.invariants import Violation

NODES = ["a1", "a2", "a3"]


@pytest.fixture
def cluster():
    shape = topology.find("one-site-3node")
    limits = replace(shape.limits, log_keep_entries=4, entries_in_memory=4, log_keep_absent_s=1)
    with SimulatedCluster(replace(shape, limits=limits), 1, terminals=2, rate=10) as made:
        yield made


def set_clocks(cluster, offset_s):
    for each in NODES:
        cluster.set_clock(each, offset_s)


def has_alarm(cluster):
    assert cluster.wait(lambda: leader_of(cluster.statuses()), 20, 0.1)
    return "ledger-time-wrong" in {each.kind for each in alarms(cluster.view())}


def start_with_wrong_time(cluster, error_s):
    set_clocks(cluster, error_s)
    cluster.start()
    cluster.sleep(1)
    set_clocks(cluster, 0)
    assert has_alarm(cluster)


def correct(cluster):
    assert cluster.wait(lambda: not ledger_time.correct_if_wrong(cluster.world), 20, 0.1)


@pytest.mark.parametrize("error_s", [3600, -3600])
@pytest.mark.parametrize("source", ["log", "restart", "snapshot"])
def test_C3_next_leader_keeps_a_corrected_time(cluster, source, error_s):
    start_with_wrong_time(cluster, error_s)
    leader = cluster.world.nodes[cluster.world.leader()]
    successor = next(each for each in cluster.world.nodes.values() if each is not leader)
    if source == "snapshot":
        cluster.pause([successor.name])
        cluster.sleep(2)
    elif source == "restart":
        cluster.kill([successor.name])
    correct(cluster)
    if source == "snapshot":
        index = leader.running.engine.status().commit_index
        assert cluster.wait(lambda: leader.running.store.prune_index > index, 60, 0.1)
    for each in cluster.world.terminals:
        each.stop()
    for each in cluster.world.probes:
        each.is_stopped = True
    cluster.world.heal()

    def has_taken_over():
        if cluster.world.leader() == leader.name:
            loop = leader.loop
            loop.enter(lambda: loop.create_task(leader.running.engine.handover(successor.name)))
        return successor.running and successor.running.engine.is_serving()

    assert cluster.wait(has_taken_over, 60, 0.5)
    assert any(event.kind == "snapshot" for _, event in successor.log) == (source == "snapshot")
    assert not has_alarm(cluster)
    ledger_time.check_order(cluster.world)


def test_cluster_that_was_off_for_weeks_needs_no_correction(cluster):
    start_with_wrong_time(cluster, -30 * 86_400)
    cluster.kill(NODES)
    cluster.start(NODES)
    assert not has_alarm(cluster)


def test_timestamp_that_goes_back_without_a_correction_is_a_violation(cluster, monkeypatch):
    start_with_wrong_time(cluster, 3600)
    correct(cluster)
    monkeypatch.setattr(ledger_time, "corrected_time", lambda batch: None)
    with pytest.raises(Violation, match="goes back"):
        ledger_time.check_order(cluster.world)
