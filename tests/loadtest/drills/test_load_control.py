"""A drill's load is fitted to the capacity of the machine."""

from __future__ import annotations

from typing import Any
from unittest.mock import Mock

import pytest

from deploy.topology import find
from loadtest.drills.control.load_control import (
    DEFAULT_MIN_RATE,
    LoadControl,
)
from loadtest.drills.control.survey import has_limited_site
from loadtest.drills.definition import drill
from loadtest.evidence.events import EventLog, LoadFitted, sentence
from loadtest.load.plan import Progress
from loadtest.runs.watch import DrillFailed
from tests.loadtest.fake_cluster import FakeCluster
from tests.loadtest.timed_history import BUSY, QUIET

TERMINALS = 100


class LimitedCluster(FakeCluster):
    """A fake cluster that serves up to `capacity` payments per second with normal latency."""

    def __init__(self, capacity: float, rate=300.0, refusing=0.0, **given: Any) -> None:
        super().__init__()
        self.log = EventLog()
        given["counts_refusals"] = lambda: has_limited_site(self.topology)
        self.control = LoadControl(self, rate, TERMINALS, 20261123, self.log, **given)
        self.due = [self.control.first]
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


@pytest.mark.parametrize(
    ("capacity", "greatest", "fitted_rate", "message"),
    [
        (2000, 1.0, 300, "300 requests/s"),
        (200, 1.0, 45, "45 requests/s, reduced from 300 (this machine reached 134)"),
        # A drill with a burst needs more headroom.
        (1000, 4.0, 152, "152 requests/s, reduced from 300 (this machine reached 606)"),
    ],
)
def test_drill_rate_is_set_below_the_machines_capacity_to_leave_headroom(
    capacity: float, greatest: float, fitted_rate: float, message: str
) -> None:
    cluster = LimitedCluster(capacity, greatest=greatest)
    cluster.control.fit()
    assert cluster.due[-1] == pytest.approx(fitted_rate, abs=1)
    assert [sentence(event) for event in cluster.log.events] == [f"load: {message}"]
    assert cluster.due[0] == cluster.control.first == 20
    assert max(cluster.due) <= max(3.0, greatest) * 300


def test_load_control_skips_calibration_if_the_rate_was_already_chosen_for_the_machine() -> None:
    """A drill skips measuring capacity if its request rate was already chosen for the machine."""
    cluster = LimitedCluster(310, fitted=True)
    cluster.control.fit()
    assert set(cluster.due) == {300}


def test_drill_fails_to_start_if_capacity_is_below_the_minimum_rate() -> None:
    with pytest.raises(DrillFailed, match=f"a drill needs {DEFAULT_MIN_RATE:.0f}"):
        LimitedCluster(15).control.fit()


def test_the_load_is_never_reduced_below_the_minimum_rate():
    """On a slow machine, a drill lowers its rate to 20 requests/s at the lowest, or else fails."""
    with pytest.raises(DrillFailed, match="a drill needs 20 requests/s"):
        LimitedCluster(40).control.fit()
    cluster = LimitedCluster(80, greatest=10)
    cluster.control.fit()
    assert cluster.due[-1] == pytest.approx(20)


def test_demo_drill_lowers_its_rate_to_fit_a_very_slow_machine():
    cluster = LimitedCluster(25, min_rate=drill.find("demo").load.min_rate)
    cluster.control.fit()
    assert cluster.due[-1] == pytest.approx(20 / 3)


@pytest.mark.parametrize("rate", [1, 9, 10, 20])
def test_drill_rate_is_not_lowered_if_it_is_already_low(rate):
    cluster = LimitedCluster(24, rate)
    cluster.control.fit()
    assert set(cluster.due) == {rate}


@pytest.mark.parametrize("fitted", [False, True])
def test_drill_fails_unless_an_explicitly_requested_rate_is_reached(fitted):
    cluster = LimitedCluster(310, exact=True, fitted=fitted)
    cluster.control.fit()
    assert cluster.due[-1] == 300
    with pytest.raises(DrillFailed, match=r"300 requests/s were not reached \(250 served"):
        LimitedCluster(250, exact=True, fitted=fitted).control.fit()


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


@pytest.mark.parametrize(("machine", "is_advised"), [(QUIET, False), (BUSY, True)])
def test_slow_machine_is_told_to_stop_other_programs_only_if_some_work(machine, is_advised):
    cluster = LimitedCluster(15)
    cluster.control.record_machine(machine)
    with pytest.raises(DrillFailed) as problem:
        cluster.control.fit()
    assert ("other programs" in str(problem.value)) is is_advised


@pytest.mark.parametrize(
    ("played", "added", "is_printed"), [(300, "", False), (150, "", True), (300, "a replay", True)]
)
def test_fitted_load_is_printed_only_if_it_differs_from_the_plan(played, added, is_printed):
    printed = []
    EventLog(say=printed.append, say_detail=lambda _: None).add(LoadFitted(300, played, 600, added))
    assert bool(printed) == is_printed
