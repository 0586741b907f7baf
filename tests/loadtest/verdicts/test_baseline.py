"""A baseline's limit is its tolerance. What two short runs cannot show is inconclusive."""

import pytest

from loadtest.client.history import Result, gathered
from loadtest.drills.definition.thresholds import Thresholds
from loadtest.drills.verdict.baseline import Baseline
from loadtest.evidence.ruling import Ruling
from loadtest.verdicts.checks import Status
from loadtest.verdicts.metrics import Metric
from loadtest.verdicts.text import BASELINE
from tests.loadtest.invented_runs import END_MS, WORKLOAD, Sent, judge_history, list_lines


def spread(count, changed=(), **changes):
    """Return so many sales of 100 ms each, with `changes` to those whose number is given."""
    return [
        Sent(number * END_MS / count, **{"wait_ms": 100} | (changes if number in changed else {}))
        for number in range(count)
    ]


def judge_against(before, requests):
    """Return the ruling, and each comparison with the baseline by its metric."""
    earlier = judge_history(gathered(list_lines(before)), Thresholds())
    baseline = Baseline(WORKLOAD, earlier.figures, latency_ranges=earlier.latency_ranges)
    result = judge_history(gathered(list_lines(requests)), Thresholds(), baseline=baseline)
    return result.ruling, {e.metric: e for e in result.measured_checks if e.subject == BASELINE}


@pytest.mark.parametrize(("wait_ms", "ruling"), [(120, Ruling.PASS), (121, Ruling.FAIL)])
def test_limit_is_the_plain_tolerance(wait_ms, ruling):
    found, checks = judge_against(spread(400), spread(400, range(400), wait_ms=wait_ms))
    assert (found, checks[Metric.P50].limit, checks[Metric.P99].limit) == (ruling, 120, 120)


@pytest.mark.parametrize(
    ("slow", "ruling"), [(range(100, 106), Ruling.INCONCLUSIVE), (range(0, 400, 10), Ruling.FAIL)]
)
def test_miss_fails_only_beyond_the_sampling_error(slow, ruling):
    found, checks = judge_against(spread(400), spread(400, slow, wait_ms=300))
    assert (found, checks[Metric.P99].value, checks[Metric.P99].limit) == (ruling, 300, 120)


@pytest.mark.parametrize(
    ("before", "count", "ruling"),
    [(300, 300, Ruling.PASS), (299, 300, Ruling.INCONCLUSIVE), (300, 299, Ruling.INCONCLUSIVE)],
)
def test_p99_needs_three_payments_above_it_in_both_runs(before, count, ruling):
    assert judge_against(spread(before), spread(count))[0] is ruling


def test_two_slow_payments_in_a_short_run_are_no_regression():
    ruling, checks = judge_against(spread(20), spread(20, [7, 8], wait_ms=300))
    assert (ruling, checks[Metric.P99].status) == (Ruling.INCONCLUSIVE, Status.UNKNOWN)


def test_short_run_fails_if_its_median_is_worse():
    ruling, checks = judge_against(spread(20), spread(20, range(20), wait_ms=300))
    assert (ruling, checks[Metric.P50].status) == (Ruling.FAIL, Status.MISSED)


@pytest.mark.parametrize("requests", [[], spread(400, range(400), result=Result.REFUSED)])
def test_run_without_a_payment_fails_against_a_baseline(requests):
    ruling, checks = judge_against(spread(400), requests)
    assert (ruling, checks[Metric.THROUGHPUT].status) == (Ruling.FAIL, Status.MISSED)
