"""A drill's load must reach its rate, and is never lowered."""

from typing import Any
from unittest.mock import Mock

import pytest

from deploy.topology import find
from loadtest.drills.control.load_control import LoadControl
from loadtest.drills.control.survey import has_limited_site
from loadtest.evidence.events import EventLog, LoadFitted
from loadtest.load.plan import Progress
from loadtest.runs.watch import DrillFailed
from tests.loadtest.fake_cluster import FakeCluster

TERMINALS = 100


class LimitedCluster(FakeCluster):
    """A fake cluster that serves up to `capacity` payments per second with normal latency."""

    def __init__(self, capacity: float, rate=300.0, refusing=0.0, **given: Any) -> None:
        super().__init__()
        self.log = EventLog()
        given["counts_refusals"] = lambda: has_limited_site(self.topology)
        self.control = LoadControl(self, rate, TERMINALS, 20261123, self.log, **given)
        self.due = [self.control.base_rate]
        self.control.generator = Mock()
        self.control.generator.change_rate = lambda times: self.due.append(rate * times)
        self._most = capacity
        self.refusing = refusing
        self.overdue_share = 0.0

    def sleep(self, seconds: float) -> None:
        """Advance the clock, and report one second of load."""
        super().sleep(seconds)
        served, late = min(self.due[-1], self._most), self.due[-1] > self._most
        waiting = TERMINALS if late else 3
        refused = int(served * self.refusing)
        p99_ms = 2000.0 if late else 40.0
        overdue = int(served * self.overdue_share)
        self.control.record_progress(
            Progress(0.0, served - refused, 5.0, p99_ms, 0, 0, waiting, refused, overdue=overdue)
        )


@pytest.mark.parametrize(("capacity", "rate"), [(310, 300), (24, 20), (24, 1)])
def test_drill_runs_at_its_rate_if_that_is_reached(capacity, rate):
    cluster = LimitedCluster(capacity, rate)
    cluster.control.reach_rate()
    assert set(cluster.due) == {rate}
    assert [(event.asked, event.played) for event in cluster.log.events] == [(rate, rate)]


def test_drill_stops_instead_of_lowering_a_rate_that_is_not_reached():
    cluster = LimitedCluster(250)
    with pytest.raises(DrillFailed, match=r"300 requests/s were not reached \(250 served"):
        cluster.control.reach_rate()
    assert set(cluster.due) == {300}


@pytest.mark.parametrize("rate", [1, 300])
def test_refused_requests_do_not_count_towards_a_steady_state(rate):
    """Refused payments do not count as throughput when a drill awaits its load."""
    with pytest.raises(DrillFailed):
        LimitedCluster(2000, rate, refusing=1.0).control.await_steady(5)


def test_load_on_a_site_with_limited_services_is_steady_unless_every_request_is_refused():
    """If a site offers only some services, refusals of the others do not fail a drill's wait."""
    cluster = LimitedCluster(2000, refusing=0.55)
    cluster.control.change_rate(1.0)
    with pytest.raises(DrillFailed):
        cluster.control.await_steady(5)
    cluster.topology = find("legacy-2node")
    cluster.control.await_steady(5)
    cluster.refusing = 1.0
    with pytest.raises(DrillFailed):
        cluster.control.await_steady(5)


def test_load_is_not_steady_while_its_requests_are_overdue_although_few_are_in_flight():
    cluster = LimitedCluster(2000)
    cluster.control.change_rate(1.0)
    cluster.overdue_share = 1.0
    with pytest.raises(DrillFailed):
        cluster.control.await_steady(5)
    cluster.overdue_share = 0.2  # as behind a slow acquirer, which holds up some terminals
    cluster.control.await_steady(5)


@pytest.mark.parametrize(("added", "is_printed"), [("", False), ("a replay", True)])
def test_reached_load_is_printed_only_if_a_file_adds_to_it(added, is_printed):
    printed = []
    EventLog(say=printed.append, say_detail=lambda _: None).add(LoadFitted(300, 300, 300, added))
    assert bool(printed) == is_printed
