"""The thresholds for median latency: before a fault, and while it lasts."""

import pytest
from msgspec.structs import replace

from loadtest.drills.definition.drill import Overrides, Thresholds, find
from loadtest.drills.verdict.checks import Measurements
from loadtest.drills.verdict.result import Ruling, RunSummary, compute_verdict
from tests.loadtest.drills.test_verdict import PASSED, figures
from tests.loadtest.verification.simulator.drill import play_drill


@pytest.mark.parametrize(
    ("steady_ms", "fault_ms", "ruling"),
    [
        (10, 20, Ruling.PASS),
        (10, 20.1, Ruling.FAIL),
        (10, None, Ruling.FAIL),
        (None, 10, Ruling.FAIL),
        (None, None, Ruling.FAIL),
    ],
)
def test_p50_ratio_threshold_fails_if_a_median_is_missing_or_the_ratio_is_too_high(
    steady_ms, fault_ms, ruling
):
    """A drill fails if median latency during the fault is too far above normal, or unknown."""
    course = RunSummary(steady_p50_ms=steady_ms, fault_p50_ms=fault_ms)
    measured = Measurements(figures(), course, PASSED)
    assert compute_verdict(Thresholds(p50_ratio=2), measured).ruling is ruling


@pytest.mark.parametrize(
    ("steady_ms", "ruling"), [(75, Ruling.PASS), (75.1, Ruling.FAIL), (None, Ruling.FAIL)]
)
def test_steady_p50_threshold_fails_if_the_median_is_missing_or_too_high(steady_ms, ruling):
    course = RunSummary(steady_p50_ms=steady_ms)
    measured = Measurements(figures(), course, PASSED)
    assert compute_verdict(Thresholds(steady_p50_ms=75), measured).ruling is ruling


def play_without_detection(name, keep):
    drill = replace(find(name), overrides=Overrides(timings={"slow_node_ms": 0}))
    verdict, _ = play_drill(drill, seed=1, keep=keep)
    return verdict, [row.what for row in verdict.rows if row.good is False]


@pytest.mark.soak
def test_slow_disk_drill_fails_its_p50_threshold_if_the_slow_site_is_not_replaced(tmp_path):
    verdict, failed = play_without_detection("site-slow-disks", tmp_path)
    assert verdict.course.fault_p50_ms > 10 * verdict.course.steady_p50_ms
    assert "p50 during the fault" in failed


@pytest.mark.soak
def test_slow_disk_drill_keeps_its_p50_but_fails_if_the_slow_leader_is_not_replaced(tmp_path):
    """The two followers are a majority, so a payment does not wait for the leader's disk."""
    verdict, failed = play_without_detection("leader-slow-disk", tmp_path)
    assert verdict.course.leader_after == verdict.course.leader_before
    assert verdict.ruling is Ruling.FAIL
    assert "p50 during the fault" not in failed
