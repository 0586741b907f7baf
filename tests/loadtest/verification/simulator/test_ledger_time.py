"""A corrected time outlives its leader, however the next one learns of the correction."""

import pytest
from msgspec.structs import replace

from deploy import topology
from deploy.clusters.node_client import leader_of
from deploy.operations.alarms import alarms
from loadtest.verification.simulator.checks import ledger_time
from loadtest.verification.simulator.invariants import Violation
from node.replication.messages import Append
from node.timestamps import TimestampSource
from tests.loadtest.verification.simulator.cluster import SimulatedCluster
from tests.node.driver.test_in_flight import make_command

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


def stop_payments(cluster):
    for each in cluster.world.terminals:
        each.stop()
    for each in cluster.world.probes:
        each.is_stopped = True


def hand_over(cluster, leader, successor):
    def has_taken_over():
        if cluster.world.leader() == leader.name:
            loop = leader.loop
            loop.enter(lambda: loop.create_task(leader.running.engine.handover(successor.name)))
        return successor.running and successor.running.engine.is_serving()

    assert cluster.wait(has_taken_over, 60, 0.5)


@pytest.mark.parametrize("jump_s", [0, 3600])
def test_C3_old_entry_does_not_set_the_next_leaders_time(cluster, jump_s):
    """A member restarts, and applies a payment's entry 9 s late. Then all clocks may jump."""
    cluster.start()
    cluster.sleep(1)
    leader = cluster.world.nodes[cluster.world.leader()]
    successor, third = (each for each in cluster.world.nodes.values() if each is not leader)
    cluster.kill([successor.name, third.name])  # without a quorum, neither is evicted
    stop_payments(cluster)
    leader.loop.enter(lambda: leader.running.engine.batcher.submit(make_command(1)))
    cluster.sleep(9)
    cluster.start([successor.name, third.name])
    cluster.sleep(2)
    set_clocks(cluster, jump_s)
    hand_over(cluster, leader, successor)
    assert leader_of(cluster.statuses()).ledger_skew_ms == pytest.approx(-1000 * jump_s, abs=1000)


def test_C3_clock_that_jumps_while_a_correction_commits_is_not_adopted():
    clocks = {"wall": 1_000_000, "steady": 0}
    stamps = TimestampSource(lambda: clocks["wall"], lambda: clocks["steady"], print)
    stamps.propose_correction(1_000_000)
    clocks.update(wall=10**10, steady=9000)
    stamps.reset()
    stamps.adopt_correction(1_000_000)
    assert stamps.next() == 1_009_000


def test_C3_time_from_before_a_correction_is_ignored(cluster):
    start_with_wrong_time(cluster, 3600)
    leader = cluster.world.nodes[cluster.world.leader()]
    follower = next(each for each in cluster.world.nodes.values() if each is not leader)
    heartbeat = Append(leader_of(cluster.statuses()).epoch, 0, 0, 0, b"", (), 0)
    delayed = leader.running.engine.add_ledger_time(heartbeat)
    assert delayed.ledger_ms
    correct(cluster)
    cluster.sleep(1)
    follower.running.engine.on_ledger_time(delayed)
    cluster.set_clock(follower.name, 1800)  # a reference an hour ahead would let this through
    hand_over(cluster, leader, follower)
    assert leader_of(cluster.statuses()).ledger_skew_ms == pytest.approx(-1_800_000, abs=1000)


@pytest.mark.soak(ci=True)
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
    stop_payments(cluster)
    cluster.world.heal()
    hand_over(cluster, leader, successor)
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
