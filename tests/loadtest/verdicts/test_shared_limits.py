"""Drills and load tests take the same limits, which replace the same defaults."""

import msgspec
import pytest

from loadtest.client.history import Result, Unsent, gathered
from loadtest.drills.definition.drill import DrillError, Thresholds, from_plain
from loadtest.drills.file_traffic import StepCheckFailed, check_traffic
from loadtest.evidence.ruling import Ruling
from loadtest.own_system.drill import definition
from loadtest.verdicts.metrics import SHARED_LIMITS, Metric
from tests.loadtest.invented_runs import (
    Sent,
    judge_drill,
    judge_load,
    list_lines,
    list_misses,
    parse_drill,
    sales,
)
from tests.loadtest.own_system.shop import DRILL
from tests.loadtest.own_system.simulated import Simulated

FIVE = range(5, 55, 10)
RUNS = {
    "rising": ([Sent(100 * n, 1 + n / 2) for n in range(100)], ()),
    "refused": (sales(FIVE, result=Result.REFUSED), ()),
    "unknown": (sales(FIVE, result=Result.UNKNOWN), ()),
    "one unknown": (sales([5], result=Result.UNKNOWN), ()),
    "timed out": (sales(FIVE, has_timed_out=True), ()),
    "declined": (sales(FIVE, result=Result.DECLINED, response_code="51"), ()),
    "undecided": (sales(FIVE, result=Result.DECLINED, response_code="91"), ()),
    "unsent": (sales()[5:], [Unsent("T0", 5)]),
}
MEASURED = [
    ("max_p50_ms", "rising", 26),
    ("max_p95_ms", "rising", 48.5),
    ("max_p99_ms", "rising", 50.5),
    ("max_wait_ms", "rising", 50.5),
    ("max_downtime_ms", "rising", 50.5),
    ("max_error_percent", "refused", 5),
    ("max_error_percent", "timed out", 5),
    ("max_error_percent", "unsent", 5),
    ("max_error_percent", "unknown", 5),
    ("max_error_percent", "declined", 5),
    ("max_error_percent", "undecided", 5),
    ("max_unknown", "one unknown", 1),
    ("max_refused", "refused", 5),
    ("max_refused_percent", "refused", 5),
    ("max_unsent", "unsent", 5),
    ("max_declined_percent", "declined", 5),
    ("max_declined_percent", "undecided", 5),
]


def judge_both(folder, run, limits):
    requests, extra = RUNS[run]
    options = [f"--{name.replace('_', '-')}={limit}" for name, limit in limits.items()]
    toml = "\n".join(f"{name} = {limit}" for name, limit in limits.items())
    load = judge_load(folder, requests, *options, extra=extra)
    return load, judge_drill(requests, toml, extra=extra)


def test_every_shared_limit_has_a_case():
    assert {name for name, _, _ in MEASURED} == set(SHARED_LIMITS)


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(("name", "run", "value"), MEASURED)
def test_limit_is_met_at_its_value_and_missed_below_it(tmp_path, name, run, value):
    load, drill = judge_both(tmp_path, run, {name: value})
    assert load.ruling is Ruling.PASS
    assert drill.ruling is (Ruling.INCONCLUSIVE if "unknown" in run else Ruling.PASS)
    load, drill = judge_both(tmp_path, run, {name: value - 1})
    assert load.ruling is drill.ruling is Ruling.FAIL
    assert list_misses(load) == list_misses(drill) == [(SHARED_LIMITS[name], "")]
    assert [row.metric for row in drill.rows if row.good is False] == [SHARED_LIMITS[name]]


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    ("run", "limits"),
    [
        ("refused", {"max_unsent": 9, "max_unknown": 9, "max_declined_percent": 9}),
        ("refused", {"max_error_percent": 9, "max_refused_percent": 1}),
        ("refused", {"max_refused": 9, "max_refused_percent": 1}),
        ("unsent", {"max_unknown": 9, "max_refused": 9}),
        ("unsent", {"max_error_percent": 9, "max_unsent": 0}),
        ("unknown", {"max_unknown": 9}),
        ("unknown", {"max_unsent": 9, "max_refused": 9}),
        ("unknown", {"max_error_percent": 9, "max_unknown": 0}),
        ("undecided", {"max_refused_percent": 9}),
        ("undecided", {"max_error_percent": 4}),
    ],
)
def test_generous_limit_leaves_the_other_limits_in_place(tmp_path, run, limits):
    load, drill = judge_both(tmp_path, run, limits)
    assert load.ruling is drill.ruling is Ruling.FAIL


def test_written_refused_percent_holds_even_if_it_equals_the_default():
    verdict = judge_drill(RUNS["refused"][0], "refused_percent = 1\nmax_error_percent = 9")
    assert list_misses(verdict) == [(Metric.REFUSED_PERCENT, "")]


@pytest.mark.parametrize("name", ["max_p50_ms", "max_p95_ms", "max_p99_ms", "max_wait_ms"])
def test_latency_limit_is_missed_without_a_completed_payment(name):
    verdict = judge_drill([Sent(0, result=Result.REFUSED)], f"{name} = 500")
    assert (SHARED_LIMITS[name], "") in list_misses(verdict)


@pytest.mark.parametrize(
    "toml",
    [
        "",
        *(f"{name} = 7" for name in SHARED_LIMITS),
        "refused_percent = 1\nmax_error_percent = 9",
        "max_backlog_ms = 7\nby_type.Credit-Refund = { max_refused = 2, max_p99_ms = 0.5 }",
    ],
)
def test_thresholds_survive_the_round_trip_through_json(toml):
    drill = parse_drill(toml)
    stored = msgspec.json.decode(msgspec.json.encode(drill))
    assert from_plain(stored).thresholds == drill.thresholds


@pytest.mark.parametrize("name", ["p99_ms", "refused_percent"])
def test_limit_under_both_of_its_names_is_refused(name):
    with pytest.raises(ValueError, match=f"max_{name}"):
        parse_drill(f"{name} = 1\nmax_{name} = 2")


def test_max_refused_percent_can_be_given_in_python():
    assert Thresholds(max_refused_percent=5).given_limits[Metric.REFUSED_PERCENT] == 5


@pytest.mark.parametrize("name", ["max_refused_percent", "max_refused", "max_error_percent"])
def test_traffic_file_of_a_drill_is_judged_by_any_limit_on_refusals(name):
    history = gathered(list_lines(RUNS["refused"][0]))
    check_traffic(history, [], parse_drill(f"{name} = 5").thresholds, replay=False)
    with pytest.raises(StepCheckFailed):
        check_traffic(history, [], parse_drill(f"{name} = 4").thresholds, replay=False)


def load_own_drill(folder, limit):
    path = folder / "down.toml"
    path.write_text((DRILL % 1).replace("max_downtime_ms = 30000", limit))
    return definition.load(path, "shop")


def test_own_system_takes_every_limit_except_that_on_declines(tmp_path):
    for name in SHARED_LIMITS.keys() - {"max_declined_percent"}:
        assert (
            load_own_drill(tmp_path, f"{name} = 7").thresholds.given_limits[SHARED_LIMITS[name]]
            == 7
        )
    with pytest.raises(DrillError, match="max_declined_percent"):
        load_own_drill(tmp_path, "max_declined_percent = 7")


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    ("limit", "ruling"),
    [
        ("max_p95_ms = 100", Ruling.FAIL),
        ("max_error_percent = 1", Ruling.FAIL),
        ("max_error_percent = 9", Ruling.PASS),
        ("max_refused = 90", Ruling.PASS),
        ("max_refused = 90, by_type.sale.max_refused = 1", Ruling.FAIL),
    ],
)
def test_own_system_with_stray_errors_passes_only_if_they_are_allowed(tmp_path, limit, ruling):
    thresholds = msgspec.structs.asdict(load_own_drill(tmp_path, limit).thresholds)
    del thresholds["longest_gap_ms"]
    system = Simulated(lambda attempt: attempt.luck < 0.04, "give up", hold_s=2)
    assert system.verdict(5, **thresholds).ruling is ruling
