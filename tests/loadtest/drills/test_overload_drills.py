"""An overload drill passes only if the cluster was overloaded and coped."""

from dataclasses import replace

import msgspec
import pytest

from loadtest.drills.definition.drill import Thresholds, find, from_plain
from loadtest.drills.verdict.checks import Measurements
from loadtest.drills.verdict.result import compute_verdict, summarise_events
from loadtest.evidence.events import AnyEvent, Overloaded
from loadtest.evidence.overload import OverloadResult
from loadtest.evidence.ruling import Ruling
from tests.loadtest.drills.test_verdict import PASSED, figures

COPED = OverloadResult(
    peak=1000,
    target=2000,
    offered=2000,
    calls=2000,
    goodput=700,
    p99_ms=300,
    shed=19_500,
    timed_out=0,
    leader_memory_mib=90,
    leader_changes=0,
    recovery_s=2.0,
)


@pytest.mark.parametrize(
    ("drill", "changes", "ruling"),
    [
        ("overload", {}, Ruling.PASS),
        ("overload", {"goodput": 699}, Ruling.FAIL),
        ("overload", {"goodput": 0, "p99_ms": None, "shed": 0, "timed_out": 30_000}, Ruling.FAIL),
        ("overload", {"leader_changes": 1}, Ruling.FAIL),
        ("overload", {"recovery_s": 2.25}, Ruling.FAIL),
        ("overload", {"recovery_s": None}, Ruling.FAIL),
        ("overload", {"shed": 0}, Ruling.INCONCLUSIVE),
        ("overload", {"offered": 1950}, Ruling.INCONCLUSIVE),
        ("retry-storm-at-failover", {"leader_changes": 1}, Ruling.PASS),
        ("retry-storm-at-failover", {"leader_changes": 2}, Ruling.FAIL),
        ("retry-storm-at-failover", {"leader_changes": 1, "goodput": 100}, Ruling.FAIL),
    ],
)
def test_overload_drill_passes_only_if_the_overload_result_is_within_its_thresholds(
    drill, changes, ruling
):
    """An overload drill needs enough goodput, quick recovery and no extra election to pass."""
    thresholds = msgspec.structs.replace(find(drill).thresholds, new_leader=None, services=None)
    line = msgspec.json.encode(Overloaded(replace(COPED, **changes)))
    course = summarise_events([msgspec.json.decode(line, type=AnyEvent)])
    assert compute_verdict(thresholds, Measurements(figures(), course, PASSED)).ruling is ruling


@pytest.mark.parametrize("name", ["goodput_percent", "recovery_ms", "leader_changes"])
def test_overload_threshold_fails_if_the_drill_ran_no_overload_step(name):
    """A drill that sets an overload limit fails if it never overloaded the cluster."""
    measured = Measurements(figures(), summarise_events([]), PASSED)
    assert compute_verdict(Thresholds(**{name: 0}), measured).ruling is Ruling.FAIL


def test_leader_kill_scheduled_after_the_overload_ends_is_rejected():
    """A drill file is refused if it kills the leader 6 s into an overload that lasts only 5 s."""
    step = {"do": "overload", "for_s": "5s", "kill_leader_after_s": "6s"}
    with pytest.raises(ValueError, match="above kill_leader_after_s"):
        from_plain({"title": "late", "method": [step]})
