"""The conditions under which a period of constant rate is sustained."""

import pytest

from loadtest.client.history import Result
from loadtest.client.request import Type
from loadtest.evidence.metrics import measure
from loadtest.verdicts.checks import Status
from loadtest.verdicts.metrics import Metric
from loadtest.verdicts.periods import (
    PERIOD_METRICS,
    LoadPeriod,
    check_types_across,
    complete_limits,
    judge_periods,
)
from tests.loadtest.period_history import Sent, build_history, steady

PERIODS = [LoadPeriod(0, 3000, 50), LoadPeriod(3000, 6000, 50)]
FIRST = steady(0, 3000, 50)
SECOND = steady(3000, 6000, 50)
REFUND_LIMIT = {"refund": {"max_p99_ms": 100}}


def judge(requests, limits=None, type_limits=None, stopped_ms=6000, periods=PERIODS):
    history = build_history(requests, stopped_ms)
    return list(judge_periods(history, measure(history), periods, limits or {}, type_limits))


def list_missed(judged):
    return [[check.key for check in period.missed] for period in judged]


def test_ordinary_period_has_its_figures_and_meets_a_check_for_each_condition():
    _, period = judge(FIRST + SECOND, dict.fromkeys(PERIOD_METRICS, 20))
    assert period.is_sustained
    assert (period.served_per_s, period.error_percent) == (50, 0)
    assert period.latency == {Metric.P50: 10, Metric.P95: 10, Metric.P99: 10}
    built_in = {Metric.ELAPSED_PERCENT, Metric.SERVED_SHARE, Metric.MEDIAN_GROWTH}
    assert {check.metric for check in period.checks} == PERIOD_METRICS | built_in


@pytest.mark.parametrize(
    ("metric", "value", "changes"),
    [
        (Metric.P50, 200, {"wait_ms": 200}),
        (Metric.P95, 200, {"wait_ms": 200}),
        (Metric.P99, 200, {"wait_ms": 200}),
        (Metric.MAX_LATENCY, 200, {"wait_ms": 200, "result": Result.UNKNOWN}),
        (Metric.ERROR_PERCENT, 75, {"result": Result.UNKNOWN}),
        (Metric.REFUSED, 450, {"result": Result.REFUSED}),
        (Metric.REFUSED_PERCENT, 75, {"result": Result.REFUSED}),
        (Metric.DECLINED_PERCENT, 75, {"result": Result.DECLINED}),
    ],
)
def test_limit_is_missed_only_in_the_period_that_exceeds_it(metric, value, changes):
    requests = FIRST + SECOND + steady(3000, 6000, 150, **changes)
    assert list_missed(judge(requests, {metric: value - 1})) == [[], [(metric, "")]]
    assert list_missed(judge(requests, {metric: value})) == [[], []]


@pytest.mark.parametrize(
    "second", [[], steady(3000, 6000, 50, result=Result.REFUSED)], ids=["no data", "errors only"]
)
@pytest.mark.parametrize("offered_per_s", [50, 0.1, None])
def test_period_without_a_served_request_misses_its_rate_and_latencies(second, offered_per_s):
    limits = {Metric.P50: 1000, Metric.MAX_LATENCY: 1000, Metric.ERROR_PERCENT: 100}
    (period,) = judge(FIRST + second, limits, periods=[LoadPeriod(3000, 6000, offered_per_s)])
    missed = {check.metric for check in period.missed}
    assert missed >= {Metric.SERVED_SHARE, Metric.P50, Metric.MAX_LATENCY}


def test_rate_is_missed_by_a_large_shortfall_but_not_by_chance():
    judged = judge(steady(0, 3000, 40) + steady(3000, 6000, 25))
    assert list_missed(judged) == [[], [(Metric.SERVED_SHARE, "")]]


@pytest.mark.parametrize(("ms_per_s", "missed"), [(20, []), (40, [(Metric.MEDIAN_GROWTH, "")])])
def test_median_may_grow_only_slowly(ms_per_s, missed):
    growing = [Sent(sent.due_ms, wait_ms=1 + ms_per_s * sent.due_ms / 1000) for sent in FIRST]
    assert list_missed(judge(growing + SECOND)) == [missed, []]


@pytest.mark.parametrize(
    ("stopped_ms", "missed"), [(5990, []), (4000, [(Metric.ELAPSED_PERCENT, "")])]
)
def test_period_that_was_cut_short_misses_only_its_length(stopped_ms, missed):
    judged = judge(steady(0, stopped_ms, 50), stopped_ms=stopped_ms)
    assert list_missed(judged) == [[], missed]


def test_period_after_the_load_is_not_sustained():
    assert [period.is_sustained for period in judge(FIRST, stopped_ms=3000)] == [True, False]


@pytest.mark.parametrize("changes", [{"wait_ms": 200}, {"result": Result.REFUSED}])
def test_slow_or_failed_type_spoils_only_its_own_period(changes):
    refunds = [Sent(1001, kind=Type.REFUND), Sent(4001, kind=Type.REFUND, **changes)]
    judged = judge(FIRST + SECOND + refunds, type_limits=REFUND_LIMIT)
    assert list_missed(judged) == [[], [(Metric.P99, "refund")]]
    (check,) = check_types_across(judged, REFUND_LIMIT)
    assert (check.status, check.value) == (Status.MET, 10)


@pytest.mark.parametrize(
    ("refunds", "sustained", "status", "value"),
    [
        ([], [True, True], Status.MISSED, None),
        ([Sent(1001, kind=Type.REFUND)], [True, True], Status.MET, 10),
        ([Sent(1001, kind=Type.REFUND, wait_ms=200)], [False, True], Status.MISSED, 200),
    ],
    ids=["never sent", "rare", "rare and always slow"],
)
def test_absent_type_spoils_no_period_but_must_meet_its_limit_in_one(
    refunds, sustained, status, value
):
    judged = judge(FIRST + SECOND + refunds, type_limits=REFUND_LIMIT)
    assert [period.is_sustained for period in judged] == sustained
    (check,) = check_types_across(judged, REFUND_LIMIT)
    assert (check.status, check.value) == (status, value)


def test_limits_of_the_whole_run_judge_no_period():
    requests = [*FIRST, *SECOND, Sent(1001, result=Result.UNKNOWN)]
    limits = {Metric.UNKNOWN: 0, Metric.DOWNTIME: 0}
    assert list_missed(judge(requests, limits, {"sale": {"max_unknown": 0}})) == [[], []]


def test_limit_on_refusals_replaces_only_the_default_for_errors():
    assert complete_limits({}, 500) == {Metric.P99: 500, Metric.ERROR_PERCENT: 1}
    assert complete_limits({Metric.REFUSED_PERCENT: 5}, 500)[Metric.ERROR_PERCENT] == 5
    both = {Metric.REFUSED_PERCENT: 2, Metric.ERROR_PERCENT: 5, Metric.P99: 9}
    assert complete_limits(both, 500) == both
