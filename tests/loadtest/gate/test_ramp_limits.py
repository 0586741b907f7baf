"""Which limits decide a ramp's steps, and how a step says what it missed."""

import json

import pytest

from loadtest.client.history import Result
from loadtest.client.history_file import Recorder
from loadtest.client.request import Type
from loadtest.drills.definition.thresholds import Thresholds
from loadtest.drills.verdict.baseline import Workload
from loadtest.drills.verdict.criteria import Criteria
from loadtest.drills.verdict.evaluation import evaluate_folder
from loadtest.drills.verdict.record import seal_load_test
from loadtest.drills.verdict.verify import verify
from loadtest.evidence import bundle
from loadtest.evidence.ruling import Ruling
from loadtest.gate import ramp
from loadtest.gate.unfinished import HISTORY
from loadtest.load.plan import Progress
from loadtest.load.schedule import Profile
from loadtest.reports import load_test
from loadtest.reports.request_tables import step_table
from loadtest.verdicts.checks import Status
from loadtest.verdicts.metrics import Metric
from tests.loadtest.period_history import Sent, list_lines, steady

RAMP = ramp.rising_from(10, Profile("ramp", "", 30, 9, 1))
FIRST_STEPS = steady(0, 3000, 10) + steady(3000, 6000, 20)
HEALTHY = FIRST_STEPS + steady(6000, 9000, 30)
SLOW_AT_THE_TOP = FIRST_STEPS + steady(6000, 9000, 30, wait_ms=400)
REFUND_LIMIT = {"refund": {"max_p99_ms": 100}}


@pytest.fixture
def run(tmp_path):
    """Seals and verifies a ramp with steps of 10, 20 and 30 requests/s."""

    def run(requests, stopped_ms=9000, **limits):
        (tmp_path / HISTORY).unlink(missing_ok=True)
        with Recorder(tmp_path / HISTORY) as history:
            for line in list_lines(requests, stopped_ms):
                history.write(line)
        criteria = Criteria(
            Workload("ramp", 30, 9, 1, ""), RAMP, Thresholds(**limits), verify=False
        )
        result = evaluate_folder(tmp_path, criteria)
        manifest = bundle.Manifest("load", "", "", 1, {})
        seal_load_test(tmp_path, criteria, result, manifest)
        assert verify(tmp_path).holds
        return result

    return run


def list_missed(result):
    return [check.key for check in result.measured_checks if check.status is not Status.MET]


def describe_last_step(result):
    return step_table(result.steps)[-1][-1]


@pytest.mark.parametrize(
    ("requests", "limits", "key"),
    [
        (SLOW_AT_THE_TOP, {"max_p50_ms": 100}, (Metric.P50, "")),
        (SLOW_AT_THE_TOP, {"max_p95_ms": 100}, (Metric.P95, "")),
        (SLOW_AT_THE_TOP, {"max_p99_ms": 100}, (Metric.P99, "")),
        (SLOW_AT_THE_TOP, {"max_wait_ms": 100}, (Metric.MAX_LATENCY, "")),
        (SLOW_AT_THE_TOP, {"by_type": {"sale": {"max_p99_ms": 100}}}, (Metric.P99, "sale")),
        (
            [*HEALTHY, Sent(7001, result=Result.REFUSED)],
            {"max_refused": 0, "max_error_percent": 5},
            (Metric.REFUSED, ""),
        ),
        (
            [*HEALTHY, Sent(7001, result=Result.REFUSED)],
            {"max_refused_percent": 0, "max_error_percent": 5},
            (Metric.REFUSED_PERCENT, ""),
        ),
        (
            [*HEALTHY, Sent(7001, result=Result.DECLINED)],
            {"max_declined_percent": 0},
            (Metric.DECLINED_PERCENT, ""),
        ),
    ],
)
def test_limit_lowers_the_sustained_rate_instead_of_failing_the_ramp(run, requests, limits, key):
    result = run(requests, **limits)
    assert (result.ruling, result.sustained_rate) == (Ruling.PASS, 20)
    assert [[check.key for check in step.missed] for step in result.steps] == [[], [], [key]]
    assert list_missed(run(requests, min_rate=30, **limits)) == [(Metric.SUSTAINED_RATE, "")]
    assert run(HEALTHY, **limits).sustained_rate == 30


def test_ramp_fails_if_no_step_meets_a_limit(run):
    result = run(HEALTHY, max_p95_ms=5)
    assert (result.ruling, result.sustained_rate) == (Ruling.FAIL, 0)


@pytest.mark.parametrize(
    ("refunds", "ruling"),
    [
        ([], Ruling.FAIL),
        ([Sent(1001, kind=Type.REFUND)], Ruling.PASS),
        ([Sent(1001, kind=Type.REFUND, wait_ms=200)], Ruling.FAIL),
    ],
    ids=["never sent", "rare", "rare and always slow"],
)
def test_type_must_meet_its_limit_in_a_step_but_need_not_be_in_each(run, refunds, ruling):
    result = run(HEALTHY + refunds, by_type=REFUND_LIMIT)
    assert (result.ruling, result.sustained_rate) == (ruling, 30)


def test_downtime_and_unknown_outcomes_are_checks_of_the_whole_run(run):
    limits = {"max_downtime_ms": 300, "by_type": {"sale": {"max_unknown": 0}}}
    assert run(HEALTHY, **limits).ruling is Ruling.PASS
    trouble = [*FIRST_STEPS, Sent(6001, result=Result.UNKNOWN), *steady(8000, 9000, 30)]
    expected = {(Metric.DOWNTIME, ""), (Metric.UNKNOWN, ""), (Metric.UNKNOWN, "sale")}
    assert set(list_missed(run(trouble, **limits))) == expected


@pytest.mark.parametrize(
    ("last_step", "stopped_ms", "text"),
    [
        (steady(6000, 9000, 30), 9000, "sustained"),
        (steady(6000, 7500, 30), 7500, "not sustained: cut short"),
        (steady(6000, 9000, 10), 9000, "not sustained: too few served"),
        ([], 9000, "not sustained: too few served"),
        (
            steady(6000, 9000, 30, result=Result.REFUSED),
            9000,
            "not sustained: too few served, error rate",
        ),
        (
            steady(6000, 7500, 30) + steady(7500, 9000, 32, wait_ms=400),
            9000,
            "not sustained: growing median",
        ),
    ],
)
def test_row_names_the_built_in_conditions_that_a_step_missed(run, last_step, stopped_ms, text):
    assert describe_last_step(run(FIRST_STEPS + last_step, stopped_ms)).en == text


def test_page_and_json_name_the_limits_that_a_step_missed(run, tmp_path):
    run(SLOW_AT_THE_TOP, max_p95_ms=100, by_type={"sale": {"max_p99_ms": 200}})
    missed = json.loads((tmp_path / "verdict.json").read_text())["steps"][-1]["missed"]
    assert [(c["metric"], c["subject"], c["value"], c["limit"]) for c in missed] == [
        ("p95_ms", "", 400, 100),
        ("p99_ms", "sale", 400, 200),
    ]
    load_test.write(load_test.read(tmp_path), out := tmp_path / "report.html")
    page = out.read_text()
    assert "not sustained: p95, p99 (sale)" in page
    assert "維持できず：p95、p99（sale）" in page
    assert "p99 latency (sale) &lt;= 200 ms" in page


def test_forged_condition_of_a_step_is_found_after_resealing(run, tmp_path):
    run(SLOW_AT_THE_TOP, max_p95_ms=100)
    verdict = json.loads((tmp_path / "verdict.json").read_text())
    verdict["steps"][-1]["missed"][0]["value"] = 101
    (tmp_path / "verdict.json").write_text(json.dumps(verdict))
    bundle.seal(tmp_path, bundle.read_manifest(tmp_path))
    assert not verify(tmp_path).holds


@pytest.mark.parametrize(
    ("limits", "is_stopped"),
    [
        ({}, True),
        ({"max_refused_percent": 5}, False),
        ({"max_refused_percent": 1, "max_error_percent": 5}, False),
        ({"max_error_percent": 5, "by_type": REFUND_LIMIT}, False),
    ],
)
def test_ramp_is_not_stopped_while_its_steps_may_be_sustained(limits, is_stopped):
    detector = ramp.SaturationDetector(Thresholds(**limits))
    seconds = [Progress(at_s, 97, 10, 200, 0, 0, 0, undecided=3) for at_s in range(1, 11)]
    assert any(map(detector.is_saturated, seconds)) is is_stopped
