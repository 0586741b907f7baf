"""Switchovers and failovers to a standby site with slow disks, in a simulated cluster (H4)."""

import pytest

from tests.loadtest.verification.simulator.slow_cluster import TWO_SITES, running

soak = pytest.mark.soak


@soak(ci=True)
def test_H4_switchover_to_a_slow_standby_stands_until_it_gets_worse():
    with running(TWO_SITES, 3) as run:
        run.slow_down("b", 50)
        assert run.cluster.wait(lambda: run.slow_sites() == ["b"], 15, 1)
        assert run.cluster.switch_site(run.leader.node, "b").started
        run.cluster.sleep(15)
        assert (run.leader.site, run.leader.mode, run.slow_sites()) == ("b", "in sync", ["b"])
        run.cluster.stop(["site:a"])
        run.cluster.sleep(6)
        assert run.p50_ms(3) < 1_000
        run.cluster.start(["site:a"])
        run.cluster.sleep(15)
        assert (run.leader_changes, run.leader.mode) == (1, "in sync")
        run.slow_down("b", 150)
        run.assert_masked_within(17)
        assert (run.leader.site, run.leader.mode) == ("a", "degraded")
        run.slow_down("b", 50)
        assert run.cluster.wait(lambda: run.leader.mode == "in sync", 15, 1)


@soak
@pytest.mark.parametrize("is_idle", [False, True])
@pytest.mark.parametrize("fsync_ms", [1, 50, 200])
def test_H4_standby_of_any_steady_speed_stays_in_sync_through_every_move(fsync_ms, is_idle):
    # An Ack can wait for four fsyncs. The next test keeps the default timeouts, which are shorter.
    timings = {"eviction_ms": 1000, "handover_ms": 1000} if fsync_ms == 200 else {}
    with running(TWO_SITES, 3, **timings) as run:
        cluster = run.cluster

        def is_in_sync_under(site):
            leader = run.leader
            return leader and (leader.site, len(leader.in_sync_nodes)) == (site, 6)

        def assert_settles_in(site, seconds):
            assert cluster.wait(lambda: is_in_sync_under(site), 20, 0.5)
            assert not cluster.wait(lambda: not is_in_sync_under(site), seconds, 0.5)

        if is_idle:
            for terminal in run.world.terminals:
                terminal.stop()
            cluster.sleep(1)
        run.slow_down("b", fsync_ms)
        assert_settles_in("a", 10)
        cluster.kill(cluster.topology.at("a"))
        assert cluster.wait(lambda: run.leader, 20, 0.5)
        cluster.start(cluster.topology.at("a"))
        # An unwanted failover could come only after the coordinators' cooldown.
        assert_settles_in("b", 45)
        for site, seconds in (("a", 10), ("b", 45)):
            assert cluster.switch_site(run.leader.node, site).started
            assert_settles_in(site, seconds)


@soak
@pytest.mark.parametrize("is_idle", [False, True])
def test_standby_that_sometimes_misses_the_eviction_timeout_always_returns(is_idle):
    with running(TWO_SITES, 3) as run:
        cluster = run.cluster
        if is_idle:
            for terminal in run.world.terminals:
                terminal.stop()
        run.slow_down("b", 200)
        cluster.kill(cluster.topology.at("a"))
        assert cluster.wait(lambda: run.leader, 20, 0.5)
        cluster.start(cluster.topology.at("a"))
        cluster.sleep(45)
        assert (run.leader.site, run.leader.mode) == ("b", "in sync")
        for site, seconds in (("a", 10), ("b", 45)):
            before = run.leader
            cluster.switch_site(before.node, site)
            cluster.sleep(seconds)
            # It stands, or was refused: at once, or after `handover_ms` without a change of leader.
            assert run.leader.site == site or run.leader.epoch == before.epoch
            assert not run.leader.slow_site_failed
            assert cluster.wait(lambda: len(run.leader.standby_in_sync) >= 2, 40, 0.5)
        for terminal in run.world.terminals:
            terminal.stop()
        assert cluster.wait(lambda: len(run.leader.in_sync_nodes) == 6, 40, 1)


@soak(ci=True)
def test_H4_switchover_at_night_stands_through_the_next_ordinary_peak():
    peak_ms, night_ms = 50, 18
    with running(TWO_SITES, 3) as run:
        for fsync_ms in (peak_ms, night_ms):
            run.slow_down("b", fsync_ms)
            run.cluster.sleep(10)
        assert run.cluster.switch_site(run.leader.node, "b").started
        run.cluster.sleep(6)
        run.slow_down("b", peak_ms)
        run.cluster.sleep(20)
        assert (run.leader.site, run.leader.mode) == ("b", "in sync")
