"""A load test fails the cluster only for what measured delay cannot explain."""

import re
from dataclasses import replace

import pytest
from msgspec.structs import replace as changed

from deploy.inputs.values import InputError
from loadtest.checkers import checkers
from loadtest.cli.output import explain, load_verdict_lines
from loadtest.client.history import (
    GeneratorSample,
    Header,
    Intent,
    Mark,
    Result,
    ResultRecord,
    Unsent,
)
from loadtest.client.history_file import Recorder
from loadtest.client.request import Request, Type
from loadtest.drills.definition.thresholds import Thresholds
from loadtest.drills.verdict.baseline import Baseline, read_baseline
from loadtest.drills.verdict.criteria import Criteria
from loadtest.drills.verdict.evaluation import evaluate_folder
from loadtest.drills.verdict.record import seal_load_test
from loadtest.drills.verdict.verify import verify
from loadtest.evidence.ruling import Ruling
from loadtest.evidence.usage import REMEDIES, Limit
from loadtest.gate.unfinished import HISTORY
from loadtest.reports.figure_rows import to_row
from loadtest.verdicts.checks import Status, compare
from loadtest.verdicts.metrics import Metric
from loadtest.verdicts.text import describe_check, describe_source
from tests.loadtest.gate.test_gate import MANIFEST, RAMP, STEADY, WORKLOAD
from tests.loadtest.timed_history import BUSY, CONTENDED, HEALTHY, IDLE, STARVED, sample_at

SLOW_NODE = {"queue_ms": 1020}
LATE_GENERATOR = {"late_ms": 1100}
UNANSWERED = {"queue_ms": 10_000, "result": Result.UNKNOWN}
CUT_OFF = {"late_ms": 12_000, "result": Result.UNKNOWN}


def write_run(folder, profile, trouble, machine, unsent):
    """Write nine seconds of sales from a new terminal each. `trouble(due_ms)` delays one."""
    (folder / HISTORY).unlink(missing_ok=True)
    with Recorder(folder / HISTORY) as history:
        for line in Header("run", 1, 0), Mark("load began", 0), Mark("arrivals stopped", 9000):
            history.write(line)
        for second in range(1, 23):
            history.write(sample_at(machine, 1000 * second))
            history.write(GeneratorSample(1000 * second, 0, 0.1, 1))
        if unsent:
            history.write(Unsent("T8000", unsent))
        for start_s, end_s, share in profile.intervals:
            rate = round(profile.rate * share)
            for due in (
                1000 * (start_s + n / rate) for n in range(round(rate * (end_s - start_s)))
            ):
                delays = trouble(due) or {}
                sale = Request("M", "T", 1, int(due), service=1, type=Type.SALE, amount_minor=100)
                stages = changed(HEALTHY, queue_ms=delays.get("queue_ms", 1))
                if machine.waits:  # a node that queues for lack of a core also lags
                    stages = changed(stages, lag_ms=stages.queue_ms / 4)
                sent = due + delays.get("late_ms", 0)
                heard = sent + stages.queue_ms + 4
                result = delays.get("result", Result.OK)
                history.write(Intent(f"T{due:.0f}/0", sale.key, due, sent, sale))
                history.write(
                    ResultRecord(
                        f"T{due:.0f}/0", sale.key, result, due, sent, heard, 1, "", stages=stages
                    )
                )


def assert_printed_once(result):
    """The output has each check once, and ends with the verdict and an inconclusive one's limit."""
    *rows, last = load_verdict_lines(result)
    assert last.partition(":")[0] == result.ruling.name
    remedy = describe_source(result.limited_by, result.usage) if result.limited_by else ""
    for measured in result.measured_checks:
        text = f"  {to_row(result, measured).label.en}  "
        if result.reason and measured.status is Status.UNKNOWN:
            text = measured.detail if measured.value is None else describe_check(measured)
        assert sum(text in line for line in (*rows, last)) == 1
    if result.ruling is Ruling.INCONCLUSIVE and remedy:
        assert remedy in last
        assert result.checks[-1].name == "limit of the run"


@pytest.fixture
def run(tmp_path):
    def run(trouble, machine=IDLE, profile=STEADY, unsent=0, criteria=None, **limits):
        write_run(tmp_path, profile, trouble, machine, unsent)
        wanted = Criteria(WORKLOAD, profile, Thresholds(**limits), verify=False, **criteria or {})
        result = evaluate_folder(tmp_path, wanted)
        seal_load_test(tmp_path, wanted, result, MANIFEST)
        assert verify(tmp_path).holds
        assert bool(result.reason) == (result.ruling is Ruling.INCONCLUSIVE)
        assert_printed_once(result)
        return result

    return run


@pytest.mark.parametrize(
    ("delay", "machine", "ruling", "limit"),
    [
        (SLOW_NODE, IDLE, Ruling.FAIL, None),
        (SLOW_NODE, BUSY, Ruling.FAIL, None),
        (LATE_GENERATOR, IDLE, Ruling.INCONCLUSIVE, Limit.GENERATOR),
        (SLOW_NODE, STARVED, Ruling.INCONCLUSIVE, Limit.MACHINE),
    ],
)
class TestOnlyTheClustersOwnDelayFails:
    @pytest.mark.soak(ci=True)
    def test_latency_threshold(self, run, delay, machine, ruling, limit):
        result = run(lambda at: delay, machine, max_p99_ms=100)
        assert (result.ruling, result.limited_by) == (ruling, limit)

    @pytest.mark.soak(ci=True)
    @pytest.mark.parametrize("profile", [STEADY, RAMP])
    def test_strict_run_fails_whatever_the_cause(self, run, profile, delay, machine, ruling, limit):
        result = run(lambda at: delay, machine, profile, max_p99_ms=100, strict=True)
        assert result.ruling is Ruling.FAIL

    @pytest.mark.soak(ci=True)
    def test_requests_that_were_never_sent(self, run, delay, machine, ruling, limit):
        result = run(lambda at: delay, machine, unsent=50)
        assert (result.ruling, result.limited_by) == (ruling, limit)

    @pytest.mark.soak(ci=True)
    def test_replay_that_was_not_finished(self, run, delay, machine, ruling, limit):
        totals = {"totals": {"CREDIT SALE": (320, 32_000)}}
        result = run(lambda at: delay, machine, unsent=50, criteria=totals, max_unsent=50)
        assert (result.ruling, result.limited_by) == (ruling, limit)

    def test_minimum_rate_of_a_ramp(self, run, delay, machine, ruling, limit):
        result = run(lambda at: at >= 6000 and delay, machine, RAMP, min_rate=25)
        assert (result.ruling, result.limited_by, result.sustained_rate) == (ruling, limit, 20)
        assert ("at least 20 requests/s" in result.checks[0].text) is bool(limit)

    def test_ramp_that_sustains_nothing(self, run, delay, machine, ruling, limit):
        result = run(lambda at: delay, machine, RAMP)
        assert (result.ruling, result.limited_by) == (ruling, limit)

    @pytest.mark.soak(ci=True)
    def test_baseline_of_a_ramp(self, run, delay, machine, ruling, limit):
        before = run(lambda at: None, profile=RAMP)
        baseline = {"baseline": Baseline(WORKLOAD, before.figures, before.sustained_rate)}
        result = run(lambda at: at >= 3000 and delay, machine, RAMP, criteria=baseline)
        assert (result.ruling, result.limited_by) == (ruling, limit)


def test_one_pause_of_the_generator_does_not_fail_the_maximum_latency(run):
    result = run(lambda at: at == 4000 and LATE_GENERATOR, max_wait_ms=100)
    assert (result.ruling, result.limited_by) == (Ruling.INCONCLUSIVE, Limit.GENERATOR)
    assert "load generator" in result.reason


@pytest.mark.parametrize(
    ("trouble", "ruling"), [(LATE_GENERATOR, Ruling.INCONCLUSIVE), ({"queue_ms": 900}, Ruling.FAIL)]
)
@pytest.mark.parametrize("limit", [{"max_p95_ms": 100}, {"by_type": {"sale": {"max_p50_ms": 100}}}])
def test_only_measured_delay_excuses_steps_that_missed_a_limit(run, trouble, ruling, limit):
    assert run(lambda at: trouble, profile=RAMP, max_p99_ms=5000, **limit).ruling is ruling


def test_last_line_names_the_limit_of_a_ramp_that_reached_its_minimum_rate(run):
    result = run(lambda at: at >= 6000 and LATE_GENERATOR, profile=RAMP, max_downtime_ms=200)
    *rows, last = load_verdict_lines(result)
    assert re.fullmatch(r"  highest sustained rate .*\)", rows[0])
    assert re.fullmatch("  downtime .* inconclusive", rows[1])
    assert REMEDIES[Limit.GENERATOR][0].lower() in last.lower()
    assert result.advice.lower() in last.lower()
    assert "--processes" in result.advice


def test_generator_that_adds_little_does_not_excuse_a_slow_node(run):
    assert run(lambda at: SLOW_NODE | {"late_ms": 100}, max_p99_ms=100).ruling is Ruling.FAIL


def test_late_generator_excuses_no_more_than_its_own_delay(run):
    result = run(lambda at: LATE_GENERATOR | {"queue_ms": 30}, max_p50_ms=15)
    assert (result.ruling, result.limited_by) == (Ruling.FAIL, None)


def test_ramp_that_reaches_its_minimum_passes_as_a_lower_bound(run):
    result = run(lambda at: at >= 6000 and LATE_GENERATOR, profile=RAMP, min_rate=20)
    assert (result.ruling, result.limited_by) == (Ruling.PASS, Limit.GENERATOR)


@pytest.mark.parametrize("profile", [STEADY, RAMP])
@pytest.mark.parametrize("result", [Result.REFUSED, Result.UNKNOWN])
def test_starved_machine_does_not_excuse_a_run_with_only_errors(run, profile, result):
    failed = run(lambda at: LATE_GENERATOR | {"result": result}, STARVED, profile)
    assert failed.ruling is Ruling.FAIL


@pytest.mark.soak(ci=True)
def test_starved_machine_does_not_excuse_refusals_or_wrong_totals(run):
    refusing = run(lambda at: {"result": Result.REFUSED} if at > 8000 else SLOW_NODE, STARVED)
    totals = {"totals": {"CREDIT SALE": (270, 1)}}
    wrong = run(lambda at: SLOW_NODE, STARVED, criteria=totals)
    assert refusing.ruling is wrong.ruling is Ruling.FAIL


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("limits", [{}, {"max_unknown": 99, "max_downtime_ms": 2000}])
@pytest.mark.parametrize(
    ("ending", "ruling"), [(UNANSWERED, Ruling.FAIL), (CUT_OFF, Ruling.INCONCLUSIVE)]
)
def test_held_back_run_fails_if_the_cluster_stops_answering(run, limits, ending, ruling):
    result = run(lambda at: ending if at > 8700 else SLOW_NODE, CONTENDED, **limits)
    assert result.ruling is ruling


def test_held_back_run_fails_for_timeouts_although_they_were_resolved(tmp_path):
    write_run(tmp_path, STEADY, lambda at: UNANSWERED if at == 0 else LATE_GENERATOR, BUSY, 0)
    key = Request("M", "T", 1, 0, type=Type.SALE).key
    with Recorder(tmp_path / HISTORY) as history:
        history.write(ResultRecord("T0/0", key, Result.OK, 0, 0, 10_500, 9, ""))
    criteria = Criteria(WORKLOAD, STEADY, Thresholds(max_error_percent=0), verify=False)
    result = evaluate_folder(tmp_path, criteria)
    assert (result.figures.unknown_at_end, result.ruling) == (0, Ruling.FAIL)


def test_downtime_from_refusals_at_the_end_is_not_excused(run):
    def trouble(at):
        return {"result": Result.REFUSED} if at > 6000 else SLOW_NODE

    limits = {"max_refused_percent": 100, "max_downtime_ms": 2000}
    assert run(trouble, CONTENDED, **limits).ruling is Ruling.FAIL


def test_met_threshold_does_not_excuse_another_of_the_same_name(run):
    result = run(
        lambda at: at > 8000 and {"result": Result.REFUSED}, max_refused=99, max_refused_percent=1
    )
    assert (result.ruling, result.limited_by) == (Ruling.FAIL, None)


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("wanted", [(321, 32_100), (269, 26_900), (270, 1)])
def test_unsent_requests_excuse_only_as_much_of_a_replay_as_they_account_for(run, wanted):
    totals = {"totals": {"CREDIT SALE": wanted}}
    result = run(lambda at: LATE_GENERATOR, unsent=50, criteria=totals)
    assert result.ruling is Ruling.FAIL


def test_ramp_that_ends_in_refusals_has_reached_the_clusters_limit_on_any_machine(run):
    refusing = {"result": Result.REFUSED}
    result = run(lambda at: at >= 6000 and refusing, STARVED, RAMP, min_rate=25)
    assert (result.ruling, result.limited_by) == (Ruling.FAIL, None)


@pytest.mark.parametrize(("slow_from", "ruling"), [(6000, Ruling.PASS), (3000, Ruling.FAIL)])
def test_ramp_is_compared_with_a_baseline_that_is_a_lower_bound(run, tmp_path, slow_from, ruling):
    run(lambda at: at >= 6000 and {"late_ms": 900}, profile=RAMP)
    baseline = {"baseline": read_baseline(tmp_path, WORKLOAD)}
    result = run(lambda at: at >= slow_from and {"queue_ms": 900}, profile=RAMP, criteria=baseline)
    assert result.ruling is ruling
    assert any("lower bound" in each.text for each in result.checks)


def frozen(from_ms, to_ms):
    return lambda at: from_ms <= at < to_ms and {"queue_ms": to_ms - at}


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("machine", [IDLE, BUSY, CONTENDED, STARVED])
@pytest.mark.parametrize("limit", ["max_downtime_ms", "max_wait_ms", "max_p99_ms"])
def test_outage_fails_although_all_other_latency_is_measured_delay(run, machine, limit):
    result = run(frozen(3000, 6000), machine, **{limit: 1000})
    assert (result.ruling, result.limited_by) == (Ruling.FAIL, None)
    assert result.latency_breakdown.cause != "machine" or machine is STARVED


@pytest.mark.parametrize(
    ("delay", "machine", "cause"),
    [
        (SLOW_NODE, BUSY, "queue"),
        (SLOW_NODE, STARVED, "machine"),
        (LATE_GENERATOR, BUSY, "generator"),
        (LATE_GENERATOR, STARVED, "machine"),
    ],
)
def test_machine_is_the_likely_cause_only_if_its_delay_was_measured(run, delay, machine, cause):
    assert run(lambda at: delay, machine).latency_breakdown.cause == cause


@pytest.mark.parametrize("error", ["", "shop.py:3: KeyError"])
def test_failed_run_names_a_cause_of_latency_unless_its_scenario_raised(run, error):
    result = run(lambda at: SLOW_NODE, criteria={"scenario_error": error}, max_p99_ms=100)
    assert result.ruling is Ruling.FAIL
    assert ("Likely cause" in explain(result)) is not bool(error)


def test_missed_threshold_keeps_its_cause_beside_a_scenario_that_failed_after_the_load(run):
    failed = {"scenario_error": "shop.py:3: KeyError", "scenario_failed_after_load": True}
    assert "Likely cause" in explain(run(lambda at: SLOW_NODE, criteria=failed, max_p99_ms=100))
    fast = run(lambda at: None, criteria=failed, max_p99_ms=100)
    assert fast.ruling is Ruling.FAIL
    assert "Likely cause" not in explain(fast)


def test_screen_shows_no_checker_by_its_raw_name(run):
    checks = tuple(compare(Metric.VIOLATIONS, 0, 0, name) for name in checkers())
    rows = load_verdict_lines(replace(run(lambda at: None), measured_checks=checks))[:-3]
    assert len(rows) == len(checks)
    assert not [name for name in checkers() if name in "".join(rows)]


def test_quota_is_named_if_it_throttled_the_run(run):
    throttled = changed(STARVED, quota_cores=0.5, throttled_share=0.6)
    assert "quota of 0.5 cores" in run(lambda at: SLOW_NODE, throttled, max_p99_ms=100).reason


def test_quota_is_not_named_if_it_throttled_only_short_bursts(run):
    throttled = changed(STARVED, quota_cores=0.5, throttled_share=0.02)
    assert "quota" not in run(lambda at: SLOW_NODE, throttled, max_p99_ms=100).reason


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("machine", [IDLE, STARVED])
@pytest.mark.parametrize("limits", [{}, {"max_error_percent": 1}, {"max_unknown": 999}])
@pytest.mark.parametrize("ending", [UNANSWERED, {"result": Result.REFUSED}])
def test_ramp_fails_without_a_capacity_if_the_cluster_dies(run, machine, limits, ending):
    result = run(lambda at: at >= 6000 and ending, machine, RAMP, min_rate=10, **limits)
    assert (result.ruling, result.sustained_rate) == (Ruling.FAIL, 0)


@pytest.mark.parametrize(("delay", "ruling"), [(UNANSWERED, Ruling.FAIL), (SLOW_NODE, Ruling.PASS)])
def test_saturated_ramp_passes_only_if_every_outcome_is_known(run, delay, ruling):
    assert run(lambda at: 7000 <= at < 8000 and delay, profile=RAMP, min_rate=20).ruling is ruling


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    ("trouble", "ruling", "is_too_short"),
    [
        (lambda at: None, Ruling.PASS, False),
        (frozen(3000, 3120), Ruling.INCONCLUSIVE, True),
        (frozen(3000, 3280), Ruling.INCONCLUSIVE, True),
        (lambda at: {"queue_ms": 10}, Ruling.FAIL, False),
        (lambda at: at % 200 == 0 and {"queue_ms": 30}, Ruling.FAIL, False),
    ],
)
def test_baseline_tells_a_regression_from_one_hiccup(run, tmp_path, trouble, ruling, is_too_short):
    profile = replace(STEADY, rate=50)
    run(lambda at: None, profile=profile)
    result = run(trouble, profile=profile, criteria={"baseline": read_baseline(tmp_path, WORKLOAD)})
    assert result.ruling is ruling
    assert any("too short" in each.text for each in result.checks) is is_too_short


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("profile", [STEADY, RAMP])
def test_outage_fails_against_a_baseline_and_cannot_be_one(run, tmp_path, profile):
    run(lambda at: None, profile=profile)
    baseline = {"baseline": read_baseline(tmp_path, WORKLOAD)}
    assert run(frozen(1000, 4000), profile=profile, criteria=baseline).ruling is Ruling.FAIL
    assert run(frozen(1000, 4000), profile=profile).ruling is Ruling.PASS
    with pytest.raises(InputError, match="outage"):
        read_baseline(tmp_path, WORKLOAD)


def test_interrupted_run_is_inconclusive_whatever_it_missed(tmp_path):
    write_run(tmp_path, STEADY, lambda at: SLOW_NODE, IDLE, 0)
    criteria = Criteria(WORKLOAD, STEADY, Thresholds(max_p99_ms=100))
    assert evaluate_folder(tmp_path, criteria).ruling is Ruling.FAIL
    result = evaluate_folder(tmp_path, replace(criteria, interrupted=True))
    assert (result.ruling, "interrupted" in result.reason) == (Ruling.INCONCLUSIVE, True)


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("name", ["steady", "replay"])
@pytest.mark.parametrize(
    ("where", "ruling"), [("queue_ms", Ruling.FAIL), ("late_ms", Ruling.INCONCLUSIVE)]
)
def test_missed_rate_fails_unless_the_generator_was_late(run, name, where, ruling):
    assert run(lambda at: {where: at}, profile=replace(STEADY, name=name)).ruling is ruling


def test_failed_check_is_the_last_one_above_the_verdict(run):
    *_, reason, _, _, verdict = load_verdict_lines(run(lambda at: None, max_p99_ms=1, strict=True))
    assert re.fullmatch("  p99 .* failed", reason)
    assert verdict.startswith("FAIL: The test missed its limit for p99 latency. ")
