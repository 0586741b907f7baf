"""Failover times of the default topology, in virtual time."""

from itertools import pairwise

import pytest

from deploy.topology import find
from loadtest.drills.definition.drill import from_plain
from tests.loadtest.verification.simulator.cluster import SimulatedCluster
from tests.loadtest.verification.simulator.drill import play_drill

SITE_A = ("a1", "a2", "a3", "ca")  # without its etcd member, whose election would hide the waits


@pytest.fixture
def cluster():
    """Yield a simulated cluster that has run under load for 2.5 seconds."""
    with SimulatedCluster(find("renewed-3node"), 1, terminals=4, rate=20) as made:
        made.start()
        made.sleep(2.5)
        yield made


def longest_gap_ms(cluster, for_s):
    """Run the cluster for `for_s`, and return the longest time without a response."""
    began_ms = cluster.now_ms()
    cluster.sleep(for_s)
    responses = sorted(each.heard_ms for each in cluster.world.history.heard)
    times = [began_ms, *(each for each in responses if each > began_ms), cluster.now_ms()]
    return max(after - before for before, after in pairwise(times))


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(("fault", "within_ms"), [("kill", 700), ("pause", 1_100)])
def test_S5_payments_resume_on_the_standby_site_within_the_time_limit(cluster, fault, within_ms):
    """The standby site serves within 0.7 s of the active site's crash, or 1.1 s of its hang."""
    getattr(cluster, fault)(SITE_A)
    assert 400 < longest_gap_ms(cluster, 1.5) < within_ms
    assert cluster.world.etcd.configuration.active_site == "b"


@pytest.mark.soak(ci=True)
def test_payments_resume_within_1050_ms_of_losing_the_active_site_and_an_etcd_member(cluster):
    cluster.kill((*SITE_A, "e1"))
    assert 700 < longest_gap_ms(cluster, 1.5) < 1_050


@pytest.mark.soak(ci=True)
def test_site_that_hangs_briefly_stays_active(cluster):
    """A 0.7 s pause of the active site does not trigger a failover to the standby site."""
    cluster.pause(SITE_A)
    cluster.sleep(0.7)
    cluster.resume(SITE_A)
    cluster.sleep(1.5)
    assert cluster.world.etcd.configuration.active_site == "a"


@pytest.mark.soak(ci=True)
def test_hung_leader_delays_payments_for_less_than_the_attempt_timeout(cluster):
    cluster.pause([cluster.world.etcd.leader.node])
    assert 150 < longest_gap_ms(cluster, 1.0) < 400


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(("load", "hedged"), [({}, True), ({"hedge": False}, False)])
def test_terminals_hedge_requests_unless_the_drill_file_disables_hedging(tmp_path, load, hedged):
    steps = [{"do": "steady", "for_s": 1}, {"do": "pause", "target": "leader"}]
    steps += [{"do": "hold", "for_s": 1}, "heal"]
    drill = from_plain(
        {"name": "hang", "title": "Hang", "about": "The leader hangs.", "steps": steps}
        | {"topology": "one-site-3node", "load": load}
    )
    verdict, _ = play_drill(drill, 1, tmp_path)
    assert (verdict.figures.longest_wait_ms < 600) == hedged
