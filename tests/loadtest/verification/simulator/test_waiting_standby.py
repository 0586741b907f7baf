"""A standby restarts while the active site has no majority (X8)."""

from contextlib import closing, contextmanager

import pytest

from deploy.topology import find
from tests.loadtest.verification.simulator.cluster import SimulatedCluster
from tests.loadtest.verification.simulator.last_site import SITES, LastSiteSimulation, Past

pytestmark = pytest.mark.soak(ci=True)


@contextmanager
def restarted_standby(down_s, seed=1):
    topology = find("renewed-2node")
    with SimulatedCluster(topology, seed, terminals=2, rate=2) as cluster:
        cluster.start()
        cluster.sleep(4)
        cluster.kill({"a1", "a2"} - {cluster.leader_status().node})
        cluster.sleep(5)
        cluster.kill(topology.at("b"))
        cluster.sleep(down_s)
        cluster.start(topology.at("b"), wait_s=0)
        cluster.sleep(12)
        yield cluster


def serving_site(cluster):
    leader = cluster.leader_status()
    return leader and leader.site


@pytest.mark.parametrize("is_planned", [False, True])
def test_X8_standby_that_has_heard_from_the_leader_takes_over(is_planned):
    with restarted_standby(down_s=1) as cluster:
        leader = cluster.leader_status()
        assert (leader.site, leader.mode) == ("a", "in sync")
        if is_planned:
            assert cluster.switch_site(leader.node, "b").started
        else:
            cluster.kill([leader.node, "ca"])
        assert cluster.wait(lambda: serving_site(cluster) == "b", 15, 0.5)


@pytest.mark.parametrize("seed", range(1, 9))
def test_X8_standby_that_returns_to_a_stalled_leader_restores_payments(seed):
    """The coordinators may fail over to it as soon as it answers."""
    with restarted_standby(down_s=6, seed=seed) as cluster:
        assert serving_site(cluster)


def test_X8_candidate_that_only_holds_the_leader_key_ends_no_wait():
    """To site b, a lone node of a looks the same if the others have taken over without it."""
    with closing(LastSiteSimulation(1, Past.ACTIVE)) as simulation:
        nodes = simulation.nodes
        candidate = min(set(SITES["a"]) - {simulation.leader()})
        for host in simulation.processes:
            if host.name != candidate:
                host.crash()
        simulation.wait_until(lambda: "" if simulation.leader() == candidate else "no campaign")
        for name in SITES["b"]:
            nodes[name].start()
        simulation.advance(6_000)
        records = nodes[candidate].running.driver.session.nodes
        assert all(records[name].is_waiting for name in SITES["b"])
