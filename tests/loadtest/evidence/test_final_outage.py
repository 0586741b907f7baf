"""Downtime that is still open when the load's arrivals stop."""

import pytest

from loadtest.client.history import Mark, Result, gathered
from loadtest.drills.definition.thresholds import Thresholds
from loadtest.drills.verdict.checks import Measurements
from loadtest.drills.verdict.result import RunSummary, compute_verdict
from loadtest.evidence.events import Healed, Injected
from loadtest.evidence.metrics import measure
from loadtest.reports.build import gap_ended
from loadtest.reports.model import DowntimeEnd
from loadtest.verdicts.checks import Status, check_downtime
from tests.loadtest.evidence.test_metrics import request


def run(from_ms, until_ms, result=Result.OK, to_ms=10_000):
    """Ten seconds of payments. Those due from `from_ms` to `to_ms` end at `until_ms`."""
    lines = [Mark("load began", 0), Mark("arrivals stopped", 10_000)]
    for due_ms in range(0, 10_000, 50):
        hit = from_ms <= due_ms < min(to_ms, until_ms)
        lines += request(due_ms, until_ms, result) if hit else request(due_ms, due_ms + 10)
    return lines


@pytest.mark.parametrize("from_ms", [1_000, 9_000, 9_950])
def test_measured_outage_length_is_independent_of_its_start_time(from_ms):
    figures = measure(gathered(run(from_ms, from_ms + 8_000)))
    assert (figures.longest_gap_ms, figures.longest_gap_at_ms) == (8_000, from_ms)
    assert not figures.downtime_ongoing


def test_request_stalled_at_the_end_of_the_load_counts_as_downtime():
    lines = [*run(9_950, 18_000), *request(9_990, 10_005)]
    assert measure(gathered(lines)).longest_gap_ms == 7_995


@pytest.mark.parametrize("result", [Result.UNKNOWN, Result.REVERSED, Result.REFUSED])
def test_outage_without_recovery_fails_any_downtime_threshold(result):
    figures = measure(gathered(run(9_800, 10_100, result)))
    assert (figures.downtime_ongoing, figures.longest_gap_ms) == (True, 300)
    assert check_downtime(figures, 1e9).status is Status.MISSED
    measured = Measurements(figures, RunSummary(), ())
    assert compute_verdict(Thresholds(longest_gap_ms=1e9), measured).rows[0].good is False
    assert gap_ended(figures, [Injected(0, "kill", ("a1",), at_ms=9_790)]) is DowntimeEnd.NEVER


def test_outage_end_is_attributed_to_the_repair_if_payments_resume_after_the_load_stops():
    """If payments resume only after the fault is undone, the outage is not called self-healed."""
    events = [Injected(0, "kill", ("a1",), at_ms=5_000), Healed(0, "a1", at_ms=9_900)]
    assert gap_ended(measure(gathered(run(5_000, 10_500))), events) is DowntimeEnd.REPAIR


def test_single_refusal_at_the_end_is_not_an_outage():
    figures = measure(gathered(run(9_950, 9_960, Result.REFUSED)))
    assert (figures.downtime_ongoing, figures.longest_gap_ms) == (False, 50)


@pytest.mark.parametrize("result", [Result.OK, Result.UNKNOWN])
def test_single_payment_resolved_after_the_load_counts_as_a_wait_but_not_downtime(result):
    """One payment that stays unresolved while others succeed is slow, but is not an outage."""
    figures = measure(gathered(run(2_000, 25_000, result, to_ms=2_050)))
    assert not figures.downtime_ongoing
    assert (figures.longest_gap_ms, figures.longest_wait_ms) == (60, 23_000)
