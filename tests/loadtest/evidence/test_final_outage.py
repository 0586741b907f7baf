"""Downtime that is still open when the load's arrivals stop."""

import pytest
from msgspec.structs import replace

from loadtest.client.history import Mark, Result, gathered
from loadtest.client.history_file import Recorder
from loadtest.drills.definition.thresholds import Thresholds
from loadtest.drills.verdict.checks import Measurements
from loadtest.drills.verdict.criteria import Criteria
from loadtest.drills.verdict.evaluation import evaluate_folder
from loadtest.drills.verdict.record import seal_load_test
from loadtest.drills.verdict.result import RunSummary, compute_verdict
from loadtest.drills.verdict.verify import verify
from loadtest.evidence import format2
from loadtest.evidence.events import Healed, Injected
from loadtest.evidence.metrics import measure
from loadtest.evidence.ruling import Ruling
from loadtest.gate.unfinished import HISTORY
from loadtest.reports.build import gap_ended
from loadtest.reports.model import DowntimeEnd
from tests.loadtest.evidence.test_metrics import request
from tests.loadtest.gate.test_gate import MANIFEST, STEADY, WORKLOAD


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
    (check,) = check_thresholds(figures, Thresholds(max_downtime_ms=1e9), defaults=False)
    assert check.ruling is Ruling.FAIL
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


def test_evidence_format_2_leaves_unknown_outcomes_out_of_the_longest_wait():
    """Old evidence (format 2) is re-evaluated by its own rule, which ignored timed-out payments."""
    assert format2.measure(gathered(run(9_000, 20_000, Result.UNKNOWN))).longest_wait_ms == 10


@pytest.mark.parametrize(("number", "ruling"), [(2, Ruling.PASS), (3, Ruling.FAIL)])
def test_load_test_recheck_uses_the_downtime_rule_of_the_recorded_format_version(
    tmp_path, number, ruling
):
    """Verifying an old load test computes downtime the way its release did."""
    with Recorder(tmp_path / HISTORY) as recorder:
        for line in run(9_000, 17_000):
            recorder.write(line)
    criteria = Criteria(WORKLOAD, STEADY, Thresholds(max_downtime_ms=3_000))
    seal_load_test(
        tmp_path,
        criteria,
        evaluate_folder(tmp_path, criteria, number),
        replace(MANIFEST, format=number),
    )
    verified = verify(tmp_path)
    assert (verified.holds, verified.now) == (True, ruling)
