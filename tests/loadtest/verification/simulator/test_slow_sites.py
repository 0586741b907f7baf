"""A site with slow disks in a simulated cluster (H4)."""

import pytest
from msgspec.structs import replace

from coordinator.monitor.settings import Mode
from loadtest.verification.simulator.hosts.context import SimContext
from loadtest.verification.simulator.hosts.node import NodeIncarnation
from node.replication.interface import HaltCause
from tests.loadtest.verification.simulator.slow_cluster import TWO_PER_SITE, TWO_SITES, running

soak = pytest.mark.soak


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    ("topology", "rate", "fsync_ms", "delay_ms"),
    [
        (TWO_PER_SITE, 4, 100, 0),
        pytest.param(TWO_SITES, 10, 400, 0, marks=soak(ci=True)),
        pytest.param(TWO_SITES, 50, 50, 4, marks=soak),
        pytest.param(TWO_SITES, 2, 240, 20, marks=soak),
        pytest.param(TWO_SITES, 10, 700, 4, marks=soak),
        pytest.param(TWO_SITES, 10, 900, 0, marks=soak),
        pytest.param(TWO_PER_SITE, 10, 400, 4, marks=soak),
        pytest.param(TWO_PER_SITE, 10, 900, 4, marks=soak),
    ],
)
def test_H4_slow_site_is_left_within_20_s_and_rejoins_as_the_standby(
    topology, rate, fsync_ms, delay_ms
):
    with running(topology, rate, delay_ms=delay_ms) as run:
        run.slow_down("a", fsync_ms)
        run.assert_masked_within(17)
        assert (run.leader.site, run.leader.mode, run.slow_sites()) == ("b", "degraded", ["a"])
        for terminal in run.world.terminals:  # the repair must show without payments
            terminal.stop()
        run.slow_down("a", 0)
        assert run.cluster.wait(
            lambda: run.leader.mode == "in sync" and not run.slow_sites(), 20, 1
        )
        assert run.leader.site == "b"


@soak
@pytest.mark.parametrize("fsync_ms", [100, 400])
@pytest.mark.parametrize("topology", [TWO_SITES, TWO_PER_SITE])
def test_H4_slow_followers_end_with_a_leader_that_has_a_successor(topology, fsync_ms):
    with running(topology, 5) as run:
        for node in run.followers:
            run.slow_disk(node, fsync_ms)
        run.assert_masked_within(12)
        assert run.leader.site == "b"
        assert set(run.leader.in_sync_nodes) == {run.first, *run.world.setup.sites["b"]}


@soak
@pytest.mark.parametrize(("mode", "fsync_ms"), [(Mode.MANUAL, 400), (Mode.OBSERVE_ONLY, 100)])
def test_H4_operator_can_leave_a_slow_site_if_failover_is_not_automatic(mode, fsync_ms):
    with running(TWO_SITES, 5, mode=mode) as run:
        run.slow_down("a", fsync_ms)
        run.cluster.sleep(13)
        assert run.slow_sites() == ["a"]
        # Such slow followers come and go, and the leader reports no quorum just before an eviction.
        assert run.cluster.wait(lambda: getattr(run.leader, "site", "") == "a", 0.2, 0.05)
        assert run.cluster.switch_site(run.world.leader(), "b").started
        run.assert_masked_within(4)
        assert run.leader.site == "b"


@soak
@pytest.mark.parametrize(
    ("a_ms", "b_ms", "settings", "alarmed"),
    [
        pytest.param(100, 100, {}, [], id="both slow"),
        pytest.param(30, 0, {}, [], id="unequal but adequate"),
        pytest.param(0, 100, {}, ["b"], id="slow standby"),
        pytest.param(100, 0, {"slow_site_ms": 0}, [], id="off"),
        pytest.param(100, 0, {"slow_node_ms": 200}, [], id="declared adequate"),
        pytest.param(100, 0, {"copies_min": 3}, ["a"], id="both sites required"),
    ],
)
def test_H4_nothing_moves_without_a_better_site(a_ms, b_ms, settings, alarmed):
    with running(TWO_SITES, 4, **settings) as run:
        run.slow_down("a", a_ms)
        run.slow_down("b", b_ms)
        run.cluster.sleep(12)
        assert (run.leader_changes, len(run.leader.in_sync_nodes)) == (0, 6)
        assert run.slow_sites() == alarmed


@soak
def test_H4_slow_site_is_not_left_for_a_standby_that_lacks_a_service(monkeypatch):
    full_settings = SimContext.settings

    def settings(world, node):
        services = ("CREDIT",) if node in world.setup.sites["b"] else ()
        return replace(full_settings(world, node), services=services)

    monkeypatch.setattr(SimContext, "settings", settings)
    with running(TWO_SITES, 4) as run:
        run.slow_down("a", 100)
        run.cluster.sleep(12)
        assert (run.leader_changes, run.slow_sites()) == (0, ["a"])


@soak
def test_H4_failover_waits_until_the_standby_is_in_sync():
    with running(TWO_SITES, 4) as run:
        run.cluster.kill(["b1", "b2"])
        run.slow_down("a", 100)
        run.cluster.sleep(15)
        assert (run.leader_changes, run.slow_sites()) == (0, ["a"])
        run.cluster.start(["b1", "b2"])
        run.assert_masked_within(6)


@soak
def test_H4_failed_site_is_readmitted_if_commits_need_it():
    with running(TWO_PER_SITE, 4) as run:
        run.slow_down("a", 100)
        run.assert_masked_within(11)
        run.cluster.kill([run.leader.node])
        run.cluster.sleep(6)
        assert run.p50_ms(3) < 1_000
        assert run.leader.standby_in_sync


@soak
@pytest.mark.parametrize("fsync_ms", [60, 400])
def test_H4_six_slow_spells_cause_one_failover_and_leave_a_standby(fsync_ms):
    with running(TWO_SITES, 3) as run:
        leader_changes = set()
        for _ in range(6):
            run.slow_down("a", fsync_ms)
            run.cluster.sleep(9)
            run.slow_down("a", 0)
            in_sync_s = 0
            for _ in range(51):
                run.cluster.sleep(1)
                leader = run.leader
                in_sync_s += leader is not None and leader.mode == "in sync"
            assert in_sync_s >= 0.8 * 51
            assert run.leader.site == "b"
            leader_changes.add(run.leader_changes)
        assert len(leader_changes) == 1  # none after the first spell
        run.cluster.kill(["site:b"])
        assert run.cluster.wait(lambda: run.leader, 20, 0.5)
        run.assert_masked_within(3)


@soak
@pytest.mark.parametrize(("halted_ms", "working_ms", "site"), [(100, 0, "a"), (0, 100, "b")])
def test_H4_halted_node_has_no_say_about_its_site(monkeypatch, halted_ms, working_ms, site):
    monkeypatch.setattr(NodeIncarnation, "_on_halt", lambda *_: None)  # it is not restarted
    with running(TWO_SITES, 3) as run:
        halted, working = run.followers
        run.slow_disk(halted, halted_ms)
        run.cluster.sleep(8)
        host = run.world.nodes[halted]
        host.loop.enter(lambda: host.running.driver.failed("injected", HaltCause.IO_ERROR))
        run.slow_disk(working, working_ms)
        run.cluster.sleep(17)
        if not working_ms:  # the halted node would now be half of its site
            run.cluster.stop([working])
            run.cluster.sleep(15)
        assert run.leader.site == site


@soak
@pytest.mark.parametrize(("fsync_ms", "is_masked"), [(100, False), (300, True)])
def test_pair_without_failover_masks_only_a_disk_that_misses_the_eviction_timeout(
    fsync_ms, is_masked
):
    with running(TWO_PER_SITE, 20, mode=Mode.MANUAL) as run:
        run.slow_disk(run.first, fsync_ms)
        run.cluster.sleep(8)
        assert (run.p50_ms(3) <= 2 * run.steady_ms) == is_masked
