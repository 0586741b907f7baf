"""The step `carries` saturates a leader that has a share of a core, and then holds the peak."""

from contextlib import contextmanager
from dataclasses import replace
from types import SimpleNamespace

import pytest
from msgspec.structs import replace as changed

from loadtest.drills.control import capacity
from loadtest.drills.control.load_control import LoadControl
from loadtest.drills.definition.thresholds import Thresholds
from loadtest.drills.steps.load import MeasureCapacity
from loadtest.evidence.events import CapacityMeasured, EventLog
from loadtest.evidence.ruling import Ruling
from loadtest.evidence.saturation import Bottleneck, Saturation
from loadtest.load.plan import Progress
from loadtest.runs import machine_load
from loadtest.runs.cpu_quota import Quota
from loadtest.runs.watch import ClusterObserver, DrillFailed
from loadtest.verdicts.metrics import Metric
from loadtest.verdicts.server_size import estimate_size
from tests.loadtest.fake_cluster import HEALTHY, FakeCluster

RATE_PER_CORE = 4000


class ModelCluster(FakeCluster):
    """A leader that serves `RATE_PER_CORE`, after `latency_s` at the least, and its generator."""

    def __init__(self, monkeypatch, peak, *, terminals=2000, latency_s=0.005, is_local=True):
        super().__init__()
        self.log = EventLog()
        self.load = LoadControl(self, peak, terminals, 20261123, self.log, base_rate=20.0)
        self.load.generator = self
        self.load.hold = self.run_second
        self.offered, self.busy, self.cores, self.cpu_s = 20.0, 0, 1.0, 0.0
        self.latency_s, self.is_local = latency_s, is_local
        self.backlog = self.pause_ms = 0.0
        self.max_decided = float("inf")
        self.peak_seconds = []
        """The nodes' cores in each second in which the peak was offered."""
        monkeypatch.setattr("loadtest.drills.steps.load.cpu_limit", self.limit_cpu)
        monkeypatch.setattr("loadtest.drills.steps.load.choose_node_cpu", lambda: 0.25)
        monkeypatch.setattr(capacity, "read_cpu_s", lambda pid: self.cpu_s)
        monkeypatch.setattr(capacity, "peak_memory_mib", lambda pids: 120.0 if pids else None)

    def pid(self, name):
        return 4242 if self.is_local else None

    def change_rate(self, times):
        self.offered = self.load.requested_rate * times

    def keep_busy(self, terminals):
        self.busy = terminals

    @contextmanager
    def limit_cpu(self, pids, cores):
        self.cores = min(1.0, cores or 1.0)
        yield
        self.cores = 1.0

    def run_second(self, for_s):
        self.sleep(1.0)
        if self.offered == pytest.approx(self.load.requested_rate):
            self.peak_seconds.append(self.cores)
        due = self.backlog + self.offered
        rate = min(RATE_PER_CORE * self.cores, due + self.busy / self.latency_s)
        overdue = int(rate) if self.backlog > rate else 0
        self.backlog = max(0.0, due - rate)
        self.cpu_s += rate / RATE_PER_CORE
        latency_ms = 1000 * max(self.latency_s, self.busy / rate)
        latency_ms += self.pause_ms * (1 - self.cores)
        undecided = int(max(0, rate - self.max_decided))
        served = rate - undecided
        self.load.record_progress(
            Progress(
                0, served, latency_ms, latency_ms, 0, 0, 3, undecided=undecided, overdue=overdue
            )
        )

    def measure(self, node_cpu=None, limits_ms=None):
        observer = ClusterObserver(self, self.log)
        context = SimpleNamespace(
            cluster=self,
            load=self.load,
            observer=observer,
            log=self.log,
            peak_latency_limits_ms=limits_ms,
        )
        MeasureCapacity("healthy", node_cpu=node_cpu)(context)
        (measured,) = (event for event in self.log.events if isinstance(event, CapacityMeasured))
        return measured


@pytest.mark.parametrize(("node_cpu", "rate"), [(None, 1000), (0.1, 400), (0.5, 2000)])
def test_capacity_is_what_the_leader_serves_with_its_share(monkeypatch, node_cpu, rate):
    measured = ModelCluster(monkeypatch, 300).measure(node_cpu)
    assert (measured.rate, measured.lower_bound) == (rate, False)
    assert measured.saturation.node_cpu == (node_cpu or 0.25)
    assert measured.saturation.in_flight == 200


@pytest.mark.parametrize(("node_cpu", "cores"), [(None, 1.0), (0.1, 0.1)])
def test_peak_is_held_with_a_limit_only_if_the_user_gave_the_size(monkeypatch, node_cpu, cores):
    cluster = ModelCluster(monkeypatch, 300)
    held = cluster.measure(node_cpu).held
    assert set(cluster.peak_seconds) == {cores}
    assert held.to_ms - held.from_ms == 6000
    assert (cluster.offered, cluster.busy, cluster.cores) == (pytest.approx(20), 0, 1.0)


@pytest.mark.parametrize(
    ("limits_ms", "cores"),
    [
        ({}, 0.11),
        ({Metric.P99: 200}, 0.11),
        ({Metric.P99: 70}, 0.44),
        ({Metric.P50: 70, Metric.MAX_LATENCY: 200}, 0.44),
        ({Metric.P99: 6}, 1.0),
    ],
)
def test_advised_size_is_one_at_which_the_limit_on_latency_was_checked(
    monkeypatch, limits_ms, cores
):
    cluster = ModelCluster(monkeypatch, 300)
    cluster.pause_ms = 100
    measured = changed(cluster.measure(limits_ms=limits_ms), ruling=Ruling.PASS)
    assert estimate_size([measured]).cores == cores
    assert cluster.peak_seconds[-1] == (cores if limits_ms else 1.0)


def test_given_size_is_the_least_that_is_advised_with_a_limit_on_latency(monkeypatch):
    measured = ModelCluster(monkeypatch, 300).measure(0.5, {Metric.P99: 200})
    assert estimate_size([changed(measured, ruling=Ruling.PASS)]).cores == 0.5
    assert estimate_size([changed(measured, ruling=Ruling.FAIL)]) is None


def test_limits_on_latency_at_the_peak_include_those_on_a_type():
    limits = Thresholds(p99_ms=500, max_refused=1, by_type={"refund": {"max_p99_ms": 300}})
    assert not limits.peak_latency_limits_ms
    assert changed(limits, at_peak=True).peak_latency_limits_ms == {Metric.P99: 300}


def test_tiny_leader_gets_few_enough_requests_that_none_times_out(monkeypatch):
    saturation = ModelCluster(monkeypatch, 50).measure(0.025).saturation
    assert saturation.is_conclusive
    assert saturation.in_flight / saturation.rate <= 0.6


@pytest.mark.parametrize(("terminals", "is_conclusive"), [(2000, True), (200, False)])
def test_long_round_trip_gets_more_terminals_until_the_leader_is_busy(
    monkeypatch, terminals, is_conclusive
):
    measured = ModelCluster(monkeypatch, 300, terminals=terminals, latency_s=0.35).measure()
    assert measured.lower_bound is not is_conclusive
    assert measured.rate == pytest.approx(min(1000, terminals / 0.35), abs=1)


def test_capacity_is_the_acquirers_if_it_decides_only_some_of_the_requests(monkeypatch):
    cluster = ModelCluster(monkeypatch, 100)
    cluster.max_decided = 200
    measured = cluster.measure()
    assert (measured.rate, measured.lower_bound) == (200, True)
    assert measured.saturation.bottleneck is Bottleneck.ACQUIRER


def test_peak_that_builds_a_backlog_ends_early_and_the_backlog_is_waited_out(monkeypatch):
    cluster = ModelCluster(monkeypatch, 7500)
    assert cluster.measure().held.elapsed_percent < 100
    assert len(cluster.peak_seconds) < 6
    assert cluster.backlog == 0


@pytest.mark.parametrize(("peak", "node_cpu"), [(9000, None), (20_000, 16), (401, 0.1)])
def test_peak_far_beyond_the_servers_is_not_offered(monkeypatch, peak, node_cpu):
    cluster = ModelCluster(monkeypatch, peak)
    assert cluster.measure(node_cpu).held is None
    assert not cluster.peak_seconds


def test_nodes_on_other_hosts_give_a_lower_bound_and_take_no_size(monkeypatch):
    measured = ModelCluster(monkeypatch, 300, is_local=False).measure()
    assert (measured.rate, measured.lower_bound) == (RATE_PER_CORE, True)
    assert measured.held
    assert measured.saturation.node_cpu is None
    with pytest.raises(DrillFailed, match="on this machine"):
        ModelCluster(monkeypatch, 300, is_local=False).measure(0.3)


@pytest.mark.parametrize(
    ("cores", "quota", "share"), [(1, None, 0.15), (2, None, 0.3), (64, None, 0.5), (64, 2, 0.3)]
)
def test_default_share_fits_the_machine_and_its_quota(monkeypatch, tmp_path, cores, quota, share):
    monkeypatch.setattr(machine_load, "count_cores", lambda: cores)
    quotas = {Quota(tmp_path, quota)} if quota else set()
    monkeypatch.setattr(machine_load, "find_quotas", lambda pid: quotas)
    assert capacity.choose_node_cpu() == share


def test_size_is_not_taken_from_a_node_that_lost_the_leadership(monkeypatch):
    cluster = ModelCluster(monkeypatch, 600)
    keep_busy = cluster.keep_busy

    def hand_over(terminals):
        cluster.leader_statuses = [replace(HEALTHY, node="a2", epoch=8)]
        keep_busy(terminals)

    cluster.keep_busy = hand_over
    assert estimate_size([cluster.measure()]) is None


def test_peak_is_offered_far_above_a_leader_that_a_busy_machine_left_unsaturated():
    times = {"began_ms": 0, "from_ms": 0, "to_ms": 6000, "in_flight": 200}
    starved = Saturation(**times, rates=(400,), node_cpu=0.5, leader_cores=0.4)
    assert capacity.is_within_reach(1100, starved, 0.5)


def test_tiny_peak_is_raised_so_that_some_requests_are_due(monkeypatch):
    cluster = ModelCluster(monkeypatch, 0.3)
    offered = []
    cluster.change_rate = lambda times: offered.append(0.3 * times)
    cluster.measure()
    assert pytest.approx(5) in offered
