"""The diagnosis of a slow node, from samples and reports that the tests supply."""

import asyncio

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from node.health.detector import Sample, SlowNodeDetector
from node.health.links import Link
from node.health.processor import HostProcessor
from node.replication.messages import HealthReport

HEALTHY = Sample(lag_ms=1, cpu_share=0.1, disk_ms=2)
SLOW_DISK = Sample(lag_ms=1, cpu_share=0.1, disk_ms=60)
THROTTLED = Sample(lag_ms=40, cpu_share=0.15, disk_ms=120)


class Pair:
    """The detectors of a1 and a2, which exchange reports without delay."""

    def __init__(self, peer_site: str = "a") -> None:
        self.a1 = SlowNodeDetector("a1", "a", {"a2": peer_site}, 20)
        self.a2 = SlowNodeDetector("a2", peer_site, {"a1": "a"}, 20)
        self.now = 1_000.0
        self.probes = 0
        self.causes: set[str] = set()

    def run(self, seconds: float, own: Sample, peer: Sample = HEALTHY, spare_cpu: float = 1.0):
        """Feed both detectors their samples for `seconds`, exchanging reports every 100 ms."""
        for _ in range(round(10 * seconds)):
            self.now += 100
            self.a1.observe(own, self.now)
            self.a2.observe(peer, self.now)
            [(_, report)] = self.a1.reports_for(["a2"], 0.0, self.now)
            self.probes += report.wants_probe
            self.a2.links["a1"].receive(report, self.now)
            [(_, reply)] = self.a2.reports_for(["a1"], spare_cpu if self.probes else 0.0, self.now)
            self.a1.links["a2"].receive(reply, self.now)
            if self.a1.evidence is not None:
                self.causes.add(self.a1.evidence.cause)
        return self


def test_H3_node_with_a_slow_disk_nominates_the_faster_peer_as_next_leader():
    pair = Pair().run(3, HEALTHY).run(2, SLOW_DISK)
    assessed = pair.a1.assess(pair.now)
    assert (assessed.slow, assessed.successors, pair.causes) == ({"a1"}, {"a2"}, {"disk"})
    assert pair.a2.assess(pair.now).slow == {"a1"}


def test_H3_slow_node_detection_ignores_peers_in_another_site():
    assert not Pair("b").run(10, SLOW_DISK).causes


def test_H3_slow_node_detection_ignores_peers_without_disk_samples():
    assert not Pair().run(10, SLOW_DISK, Sample(1, 0.1, None)).causes


def test_H3_slow_node_detection_ignores_stale_reports():
    pair = Pair().run(3, SLOW_DISK)
    pair.a1.observe(SLOW_DISK, pair.now + 1_100)
    assert pair.a1.evidence is None


def test_H3_throttled_node_is_diagnosed_as_cpu_starved_if_its_peer_has_spare_cpu():
    pair = Pair().run(3, HEALTHY).run(30, THROTTLED)
    assert (pair.causes, pair.probes) == ({"cpu"}, 1)


def test_H3_throttled_node_is_not_diagnosed_as_slow_if_its_peer_has_the_same_cpu_quota():
    """A CPU-limited leader is not replaced as slow if its peer has the same limit."""
    pair = Pair().run(3, HEALTHY).run(120, THROTTLED, spare_cpu=0.2)
    assert not pair.causes
    assert 1 <= pair.probes <= 7


@pytest.mark.parametrize("lag_ms", [3, 50])
def test_H3_node_that_uses_a_full_cpu_core_is_not_diagnosed_as_slow(lag_ms):
    """A node that is busy on a full core is overloaded, not faulty, and is not replaced."""
    pair = Pair().run(30, Sample(lag_ms, cpu_share=1.0, disk_ms=60))
    assert (pair.causes, pair.probes) == (set(), 0)


def test_H3_node_is_not_diagnosed_as_slow_during_maintenance():
    """High latency during a node's own housekeeping does not mark it as slow."""
    during = Sample(lag_ms=40, cpu_share=0.1, disk_ms=900, in_maintenance=True)
    assert not Pair().run(3, HEALTHY).run(20, during).run(3, SLOW_DISK).run(5, HEALTHY).causes


def test_H3_slow_node_recovery_period_doubles_if_the_node_is_soon_slow_again():
    """A node that keeps turning slow stays on probation for 10, then 20, then 40 seconds."""
    pair = Pair()
    for probation_s in (10, 20, 40):
        pair.run(3, SLOW_DISK).run(probation_s - 1, HEALTHY)
        assert pair.a2.assess(pair.now).on_probation == {"a1"}
        assert not pair.a2.assess(pair.now).slow
        assert pair.run(2, HEALTHY).a1.diagnosis is None


@given(st.lists(st.tuples(st.floats(0, 500), st.floats(0, 2), st.floats(0, 3000)), max_size=8))
@settings(max_examples=30, derandomize=True, deadline=None)
def test_H3_nodes_with_equal_samples_are_never_slow(phases):
    """Neither of two nodes is diagnosed as slow if both have the same performance measurements."""
    pair = Pair()
    for phase in phases:
        pair.run(2.5, Sample(*phase), Sample(*phase))
    assert not pair.causes


def test_health_link_accepts_a_restarted_peer_but_drops_out_of_order_reports():
    """Health reports are ordered by sequence number, which may start again after a restart."""
    link = Link(same_site=True)
    link.receive(HealthReport(50, 1, 0, 0), 0)
    link.receive(HealthReport(1, 1, 0, 0), 10)
    assert link.report.sequence == 50
    link.receive(HealthReport(2, 1, 0, 0), 1_100)
    assert link.report.sequence == 2


@pytest.mark.parametrize(("same_site", "delay_ms"), [(True, 40), (False, 0)])
def test_slow_node_detection_ignores_network_delay_to_another_site(same_site, delay_ms):
    link = Link(same_site=same_site)
    for number in range(1, 50):
        link.receive(HealthReport(number, 1, 100 * number, 10), 100 * number + 50)
    assert link.delay.sustained == delay_ms


def test_cpu_probe_uses_and_reports_a_share_of_one_core():
    """The probe for spare CPU really consumes CPU, and reports the fraction of a core it got."""
    processor = HostProcessor()
    before_s = processor.used_s()
    assert 0 < asyncio.run(processor.probe()) <= 1
    assert processor.used_s() > before_s
