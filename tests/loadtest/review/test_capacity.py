"""A review's capacity drill can find a cluster's limit, and its result is stored."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from deploy.topology import find
from loadtest.drills.control.load_control import LoadControl
from loadtest.evidence.events import EventLog
from loadtest.evidence.usage import Limit
from loadtest.load.plan import Progress
from loadtest.review.plan import DEFAULT_RATE
from loadtest.review.scenarios import CAPACITY, drill_of
from loadtest.review.store import ReviewStore
from loadtest.review.summary import summarise
from tests.loadtest.fake_cluster import FakeCluster

LATENCY_S = 0.05


class QueueingCluster(FakeCluster):
    """Serves up to `capacity` requests/s, and queues the others."""

    def __init__(self, capacity, terminals):
        super().__init__()
        self.control = LoadControl(self, DEFAULT_RATE, terminals, 20261123, EventLog(), fitted=True)
        self.control.generator = Mock(change_rate=lambda times: setattr(self, "times", times))
        self.capacity, self.terminals, self.backlog = capacity, terminals, 0.0

    def sleep(self, seconds):
        super().sleep(seconds)
        due = self.backlog + DEFAULT_RATE * self.times
        served = min(due, self.capacity)
        self.backlog = due - served
        p99_ms = 1000 * (LATENCY_S + self.backlog / self.capacity)
        waiting = min(self.terminals, round(self.backlog + served * LATENCY_S))
        self.control.record_progress(Progress(0.0, served, 5.0, p99_ms, 0, 0, waiting, 0))


def find_limits(terminals):
    for capacity in range(200, 3001, 100):
        control = QueueingCluster(capacity, terminals).control
        assert control.measure_capacity() == pytest.approx(capacity, rel=0.1)
        yield control.limited_by


def test_capacity_drill_has_enough_terminals_to_saturate_a_cluster():
    drill = drill_of([CAPACITY], "renewed-3node", find("renewed-3node"), DEFAULT_RATE)
    assert set(find_limits(drill.load.terminals)) == {None}
    assert Limit.TERMINALS in find_limits(1000)


def test_review_results_in_file_format_4_keep_what_limited_the_capacity():
    store = ReviewStore(Path(__file__).with_name("format4"))
    system = summarise(store.plan, store.runs).systems["renewed-3node"]
    assert (round(system.capacity.median), system.capacity_limits) == (152, (Limit.MACHINE,))
