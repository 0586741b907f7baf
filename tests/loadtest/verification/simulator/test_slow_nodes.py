"""Slow nodes in a simulated cluster: masking (H3, S7, S8), alarms, and no flapping."""

import pytest

from coordinator.monitor.settings import Mode
from deploy.operations.alarms import alarms
from loadtest.verification.simulator.hosts.node import NodeIncarnation
from loadtest.verification.simulator.plan import FaultKind
from node.replication.interface import HaltCause
from node.replication.membership import Change
from tests.loadtest.verification.simulator.slow_cluster import (
    ONE_SITE,
    TWO_PER_SITE,
    TWO_SITES,
    running,
)

soak = pytest.mark.soak


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    ("topology", "rate", "fsync_ms", "delay_ms"),
    [
        (ONE_SITE, 4, 30, 0),
        (TWO_SITES, 20, 300, 10),
        pytest.param(TWO_PER_SITE, 20, 100, 0, marks=soak),
        pytest.param(ONE_SITE, 20, 700, 0, marks=soak),
        pytest.param(ONE_SITE, 4, 2000, 0, marks=soak),
        pytest.param(TWO_SITES, 300, 30, 0, marks=soak),
        pytest.param(TWO_PER_SITE, 4, 30, 4, marks=soak),
        pytest.param(TWO_PER_SITE, 50, 300, 0, marks=soak),
        pytest.param(TWO_PER_SITE, 20, 2000, 0, marks=soak),
    ],
)
def test_H3_leader_with_slow_disk_is_replaced_within_3_s(topology, rate, fsync_ms, delay_ms):
    with running(topology, rate, delay_ms=delay_ms) as run:
        run.slow_disk(run.first, fsync_ms)
        run.assert_serving_within(3, is_masked=topology != TWO_PER_SITE)
        assert run.leader_changes == 1
        assert run.slow_causes() == {run.first: "disk"}
        assert ("slow-node", run.first) in [(a.kind, a.about) for a in alarms(run.cluster.view())]


@pytest.mark.soak(ci=True)
def test_H3_slow_leader_hands_over_while_etcd_leaves_its_change_open(monkeypatch):
    with running(TWO_SITES, 4) as run:
        monkeypatch.setattr(Change, "_send", lambda change, now: setattr(change, "sent_at", now))
        run.cluster.kill(["b3"])
        run.cluster.sleep(2)
        assert run.events("set-change")[-1].startswith("started: evict b3")
        run.slow_disk(run.first, 100)
        run.assert_serving_within(4, is_masked=False)


def test_H3_nodes_are_not_compared_with_a_halted_peer(monkeypatch):
    monkeypatch.setattr(NodeIncarnation, "_on_halt", lambda *_: None)  # nobody restarts it
    with running(rate=4) as run:
        halted, other = run.followers
        host = run.world.nodes[halted]
        host.loop.enter(lambda: host.running.driver.failed("injected", HaltCause.IO_ERROR))
        for node in (run.first, other):
            run.slow_disk(node, 50)
        run.cluster.sleep(3)
        assert run.cluster.statuses()[halted].role == "halted"
        assert not run.slow_causes()


@soak
def test_H3_cpu_starved_leader_is_replaced_and_latency_recovers():
    with running() as run:
        run.inject(FaultKind.BUSY, [run.first], 150)
        run.assert_masked_within(6)
        assert run.leader_changes == 1
        assert any("waits for a CPU" in each for each in run.events("handover"))


@soak
@pytest.mark.parametrize("topology", [ONE_SITE, TWO_PER_SITE])
@pytest.mark.parametrize(("kind", "magnitude"), [(FaultKind.LOSSY, 0.15), (FaultKind.LAGGING, 40)])
def test_H3_leader_with_bad_link_is_replaced_and_latency_recovers(topology, kind, magnitude):
    with running(topology) as run:
        run.inject(kind, [run.first], magnitude)
        run.assert_serving_within(8, is_masked=topology != TWO_PER_SITE)
        assert run.leader_changes == 1
        assert any("its links delay" in each for each in run.events("handover"))


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    ("kind", "magnitude"),
    [
        (FaultKind.DISK_SLOW, 100),
        pytest.param(FaultKind.BUSY, 300, marks=soak),
        pytest.param(FaultKind.LAGGING, 30, marks=soak),
        pytest.param(FaultKind.LOSSY, 0.05, marks=soak),
    ],
)
def test_H3_equally_slow_nodes_keep_their_leader(kind, magnitude):
    """If all nodes are equally slow, the leader does not step down and no alarm is raised."""
    with running(rate=10) as run:
        heal = run.inject(kind, run.world.nodes, magnitude)
        run.cluster.sleep(12)
        heal()
        run.cluster.sleep(4)
        assert run.events("handover") == run.events("alarm") == []


@soak
@pytest.mark.parametrize("loss", [0.03, 0.08])
def test_H3_equal_packet_loss_on_all_nodes_causes_no_handover(loss):
    """The leader does not step down as slow if every node has the same packet loss."""
    with running(rate=1) as run:
        run.inject(FaultKind.LOSSY, run.world.nodes, loss)
        run.cluster.sleep(200)
        assert run.events("handover") == []


@soak
def test_H3_single_disk_stall_causes_no_handover():
    """Occasional 1.2 s disk stalls neither mark the leader as slow nor cause a leader change."""
    with running() as run:
        for _ in range(3):
            run.world.nodes[run.first].disk.hang(True)
            run.cluster.sleep(1.2)
            run.world.nodes[run.first].disk.hang(False)
            run.cluster.sleep(2)
        assert (run.leader_changes, run.slow_causes()) == (0, {})


@soak
def test_H3_handover_waits_for_the_end_of_a_backup():
    """A backup's disk load does not make the leader step down as slow until the backup ends."""
    with running() as run:
        with run.world.nodes[run.first].running.store.bulk_read():
            run.slow_disk(run.first, 60)
            run.cluster.sleep(5)
        assert (run.leader_changes, run.slow_causes()) == (0, {})
        run.assert_masked_within(5)


@soak
def test_H3_slow_node_detection_is_off_when_slow_node_ms_is_0():
    with running(slow_node_ms=0) as run:
        run.slow_disk(run.first, 100)
        run.cluster.sleep(5)
        assert (run.leader_changes, run.slow_causes()) == (0, {})


@soak
@pytest.mark.parametrize("how", ["handover", "crash"])
def test_H3_leadership_does_not_return_to_a_slow_node(how):
    with running(TWO_SITES, 10) as run:
        run.slow_disk(run.first, 40)
        run.cluster.sleep(3)
        second = run.leader.node
        run.cluster.handover(second) if how == "handover" else run.cluster.kill([second])
        run.assert_serving_within(3, is_masked=how == "handover")
        assert run.leader.node not in (run.first, second)
        assert run.leader_changes == 2


@soak
def test_H3_handovers_back_off_when_every_new_leader_becomes_slow():
    """If leading makes every node slow, leadership changes become rarer instead of looping."""
    with running(rate=5) as run:
        for _ in range(120):
            if leader := run.leader:
                for name in run.world.nodes:
                    run.slow_disk(name, 50 if name == leader.node else 0)
            run.cluster.sleep(0.5)
        # Three nodes, on probation for 10, 20 and then 40 s. Without that there would be 25.
        assert 3 <= run.leader_changes <= 9


@soak
def test_H3_failed_leadership_handovers_are_retried_with_backoff():
    with running(rate=5) as run:
        run.world.etcd.begin_outage()
        run.slow_disk(run.first, 50)
        run.cluster.sleep(20)
        assert 3 <= sum("transferring" in each for each in run.events("handover")) <= 5
        assert run.leader.node == run.first


@pytest.mark.soak(ci=True)
def test_S7_slow_follower_stays_in_sync_if_needed_for_the_minimum_copies():
    with running(rate=10) as run:
        slow, dead = run.followers
        run.cluster.kill([dead])
        run.slow_disk(slow, 50)
        run.cluster.sleep(5)
        assert run.slow_causes() == {slow: "disk"}
        assert run.leader.in_sync_nodes == {run.first, slow}


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    ("topology", "mode", "fault"),
    [
        (TWO_SITES, Mode.MANUAL, "kill"),
        pytest.param(TWO_SITES, Mode.AUTOMATIC, "pause", marks=soak),
        pytest.param(TWO_PER_SITE, Mode.MANUAL, "kill", marks=soak),
    ],
)
def test_S7_slow_followers_stay_members_and_replace_a_failed_leader(topology, mode, fault):
    with running(topology, 5, mode=mode) as run:
        for node in run.followers:
            run.slow_disk(node, 30)
        run.cluster.sleep(4)
        assert set(run.slow_causes()) == set(run.followers)
        getattr(run.cluster, fault)([run.first])
        run.cluster.sleep(2)
        assert run.leader.node in run.followers


@soak
def test_S7_slow_follower_outside_the_quorum_stays_a_member():
    """A slow follower stays in sync if faster replicas can commit without waiting for it."""
    with running() as run:
        run.slow_disk(run.followers[0], 100)
        run.assert_masked_within(0)
        assert run.slow_causes() == {run.followers[0]: "disk"}
        assert (run.leader_changes, len(run.leader.in_sync)) == (0, 3)


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    ("topology", "slow"),
    [(TWO_PER_SITE, ["b1"]), pytest.param(TWO_SITES, ["b1", "b2"], marks=soak)],
    ids=["1/2", "2/3"],
)
def test_S7_site_failover_succeeds_with_slow_standby_disks(topology, slow):
    with running(topology, 5) as run:
        for node in slow:
            run.slow_disk(node, 30)
        run.cluster.sleep(3)
        assert set(run.slow_causes()) == set(slow)
        run.cluster.kill([run.first, *run.followers])
        run.cluster.sleep(2)
        assert run.world.etcd.configuration.active_site == "b"


@soak
def test_S7_slow_standby_node_is_readmitted_at_once_for_site_failover():
    """A slow standby rejoins the in-sync set at once if site failover depends on it."""
    with running(TWO_PER_SITE, 5) as run:
        run.slow_disk("b1", 30)
        run.cluster.sleep(3)
        run.cluster.pause(["b1"])
        run.cluster.sleep(0.8)
        assert "b1" not in run.leader.in_sync_nodes
        run.cluster.resume(["b1"])
        run.cluster.sleep(2)
        assert "b1" in run.leader.in_sync_nodes


@soak
def test_S7_slow_follower_in_every_quorum_is_evicted_until_it_recovers():
    """With `copies_min = 1`, the standby site can take over with one member."""
    with running(TWO_PER_SITE, 10, copies_min=1) as run:
        run.slow_disk("b1", 50)
        run.assert_masked_within(3)
        run.slow_disk("b1", 0)
        run.cluster.sleep(5)
        assert "b1" not in run.leader.in_sync_nodes
        run.cluster.sleep(8)
        assert "b1" in run.leader.in_sync_nodes
        assert (run.leader_changes, run.slow_causes()) == (0, {})
        assert sum("completed: evict" in each for each in run.events("set-change")) == 1


@soak
def test_S7_probation_does_not_pass_during_a_backup():
    with running(TWO_PER_SITE, 5, copies_min=1) as run:
        run.slow_disk("b1", 100)
        run.cluster.sleep(3)
        with run.world.nodes["b1"].running.store.bulk_read():
            run.cluster.sleep(12)
            assert "b1" not in run.leader.in_sync_nodes
            assert run.slow_causes() == {"b1": "disk"}


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("topology", [TWO_PER_SITE, pytest.param(TWO_SITES, marks=soak)])
def test_S6_active_site_resumes_without_the_standby_once_a_follower_returns(topology):
    with running(topology, 5) as run:
        run.cluster.kill(run.followers)
        run.cluster.sleep(1.5)
        run.cluster.kill(list(run.world.setup.sites["b"]))
        run.cluster.sleep(1)
        run.cluster.start(run.followers)
        run.cluster.sleep(2)
        assert run.leader.in_sync_nodes == {run.first, *run.followers}
        run.assert_masked_within(2)


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("topology", [TWO_PER_SITE, pytest.param(TWO_SITES, marks=soak)])
def test_S8_standby_behind_a_congested_link_is_evicted_until_the_link_recovers(topology):
    with running(topology, 5) as run:
        for delay_ms in (200, 400, 600, 800, 1000, 1100):
            run.delay_link(delay_ms)
            run.cluster.sleep(1.5)
        run.assert_masked_within(0)
        assert (run.leader.node, run.leader.mode) == (run.first, "degraded")
        assert {(p.late, p.held_out, p.evictions) for p in run.standby_peers()} == {(True, True, 1)}
        run.delay_link(0)
        run.cluster.sleep(2)
        assert len(run.leader.in_sync_nodes) == len(run.world.nodes)
        assert not any(peer.late or peer.held_out for peer in run.standby_peers())


@soak
def test_S8_standby_with_slow_disks_is_not_readmitted_in_a_loop():
    with running(TWO_PER_SITE, 1) as run:
        for node in ("b1", "b2"):
            run.slow_disk(node, 300)
        run.cluster.sleep(20)
        assert all(2 <= peer.evictions <= 4 and peer.held_out for peer in run.standby_peers())


@soak
def test_S8_held_out_replica_is_admitted_at_once_if_commits_need_it():
    with running(TWO_PER_SITE, 5) as run:
        for _ in range(4):
            assert run.cluster.wait(lambda: len(run.leader.in_sync_nodes) == 4, 6, 0.1)
            run.cluster.pause(["b1", "b2"])
            run.cluster.sleep(1)
            run.cluster.resume(["b1", "b2"])
            run.cluster.sleep(0.5)
        assert all(peer.held_out for peer in run.standby_peers())
        run.cluster.kill(run.followers)
        run.cluster.sleep(1.5)
        assert run.leader.in_sync_nodes > {run.first}
        assert run.followers[0] not in run.leader.in_sync_nodes
