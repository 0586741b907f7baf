"""A load test fails the cluster only for what the generator and other programs cannot explain."""

from dataclasses import replace

import pytest
from msgspec.structs import replace as changed

from deploy.inputs.values import InputError
from loadtest.cli.output import load_verdict_lines
from loadtest.client.history import Header, Intent, Mark, Result, ResultRecord, Unsent
from loadtest.client.history_file import Recorder
from loadtest.client.request import Request, Type
from loadtest.evidence.ruling import Ruling
from loadtest.evidence.usage import REMEDIES, Limit
from loadtest.gate.baseline import Baseline, read_baseline
from loadtest.gate.result import HISTORY, Criteria, evaluate, recheck, seal
from loadtest.load.verdict import LoadThresholds
from tests.loadtest.gate.test_gate import MANIFEST, RAMP, STEADY, WORKLOAD
from tests.loadtest.timed_history import FULL_OF_OTHERS, HEALTHY, QUIET

SLOW_NODE = {"queue_ms": 900}
LATE_GENERATOR = {"late_ms": 900}
UNANSWERED = {"queue_ms": 10_000, "result": Result.UNKNOWN}
CUT_OFF = {"late_ms": 12_000, "result": Result.UNKNOWN}


def write_run(folder, profile, trouble, machine, unsent):
    """Write nine seconds of sales from a new terminal each. `trouble(due_ms)` delays one."""
    (folder / HISTORY).unlink(missing_ok=True)
    with Recorder(folder / HISTORY) as history:
        for line in Header("run", 1, 0), Mark("load began", 0), Mark("arrivals stopped", 9000):
            history.write(line)
        for second in range(1, 11):
            history.write(changed(machine, at_ms=1000 * second))
        if unsent:
            history.write(Unsent("T", unsent))
        for start_s, end_s, share in profile.intervals:
            rate = round(profile.rate * share)
            for due in (
                1000 * (start_s + n / rate) for n in range(round(rate * (end_s - start_s)))
            ):
                delays = trouble(due) or {}
                sale = Request("M", "T", 1, int(due), service=1, type=Type.SALE, amount_minor=100)
                stages = changed(HEALTHY, queue_ms=delays.get("queue_ms", 1))
                sent = due + delays.get("late_ms", 0)
                heard = sent + stages.queue_ms + 4
                result = delays.get("result", Result.OK)
                history.write(Intent(sale.key, sale.key, due, sent, sale))
                history.write(
                    ResultRecord(sale.key, sale.key, result, due, sent, heard, 1, "", stages=stages)
                )


def assert_printed_once(result):
    """The output has each check once, and ends with the verdict and an inconclusive one's limit."""
    *rows, last = load_verdict_lines(result)
    assert last.partition(":")[0] == result.ruling.name
    remedy = REMEDIES[result.limited_by][0] if result.limited_by else ""
    for check in result.checks:
        text = remedy if check.name == "limit of the run" else check.text
        assert sum(text in line for line in (*rows, last)) == 1
    if result.ruling is Ruling.INCONCLUSIVE:
        assert remedy in last
        assert len(rows) == len(result.checks) - 1


@pytest.fixture
def run(tmp_path):
    def run(trouble, machine=QUIET, profile=STEADY, unsent=0, criteria=None, **limits):
        write_run(tmp_path, profile, trouble, machine, unsent)
        wanted = Criteria(WORKLOAD, profile, LoadThresholds(**limits), **criteria or {})
        result = evaluate(tmp_path, wanted)
        seal(tmp_path, wanted, result, MANIFEST)
        assert recheck(tmp_path).holds
        assert bool(result.reason) == (result.ruling is Ruling.INCONCLUSIVE)
        assert_printed_once(result)
        return result

    return run


@pytest.mark.parametrize(
    ("delay", "machine", "ruling", "limit"),
    [
        (SLOW_NODE, QUIET, Ruling.FAIL, None),
        (LATE_GENERATOR, QUIET, Ruling.INCONCLUSIVE, Limit.GENERATOR),
        (SLOW_NODE, FULL_OF_OTHERS, Ruling.INCONCLUSIVE, Limit.MACHINE),
    ],
)
class TestOnlyTheClustersOwnDelayFails:
    def test_latency_threshold(self, run, delay, machine, ruling, limit):
        result = run(lambda at: delay, machine, max_p99_ms=100)
        assert (result.ruling, result.limited_by) == (ruling, limit)

    def test_requests_that_were_never_sent(self, run, delay, machine, ruling, limit):
        result = run(lambda at: delay, machine, unsent=50)
        assert (result.ruling, result.limited_by) == (ruling, limit)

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

    def test_baseline_of_a_ramp(self, run, delay, machine, ruling, limit):
        before = run(lambda at: None, profile=RAMP)
        baseline = {"baseline": Baseline(WORKLOAD, before.figures, before.sustained_rate)}
        result = run(lambda at: at >= 3000 and delay, machine, RAMP, criteria=baseline)
        assert (result.ruling, result.limited_by) == (ruling, limit)


def test_one_pause_of_the_generator_does_not_fail_the_maximum_latency(run):
    result = run(lambda at: at == 4000 and LATE_GENERATOR, max_wait_ms=100)
    assert (result.ruling, result.limited_by) == (Ruling.INCONCLUSIVE, Limit.GENERATOR)
    assert "load generator" in result.reason


def test_last_line_names_the_limit_of_a_ramp_that_reached_its_minimum_rate(run):
    result = run(lambda at: at >= 6000 and LATE_GENERATOR, profile=RAMP, max_wait_ms=100)
    *rows, last = load_verdict_lines(result)
    assert rows[0].startswith("ok  highest sustained rate")
    assert last.startswith("INCONCLUSIVE: max latency")
    assert last.endswith(REMEDIES[Limit.GENERATOR][0])


def test_generator_that_adds_little_does_not_excuse_a_slow_node(run):
    assert run(lambda at: SLOW_NODE | {"late_ms": 100}, max_p99_ms=100).ruling is Ruling.FAIL


def test_run_that_the_generator_held_back_cannot_fail_on_latency(run):
    result = run(lambda at: LATE_GENERATOR | {"queue_ms": 30}, max_p50_ms=15)
    assert (result.ruling, result.limited_by) == (Ruling.INCONCLUSIVE, Limit.GENERATOR)


def test_ramp_that_reaches_its_minimum_passes_as_a_lower_bound(run):
    result = run(lambda at: at >= 6000 and LATE_GENERATOR, profile=RAMP, min_rate=20)
    assert (result.ruling, result.limited_by) == (Ruling.PASS, Limit.GENERATOR)


@pytest.mark.parametrize("profile", [STEADY, RAMP])
@pytest.mark.parametrize("result", [Result.REFUSED, Result.UNKNOWN])
def test_crowded_machine_does_not_excuse_a_run_with_only_errors(run, profile, result):
    failed = run(lambda at: LATE_GENERATOR | {"result": result}, FULL_OF_OTHERS, profile)
    assert failed.ruling is Ruling.FAIL


def test_crowded_machine_does_not_excuse_refusals_or_wrong_totals(run):
    refusing = run(
        lambda at: {"result": Result.REFUSED} if at > 8000 else SLOW_NODE, FULL_OF_OTHERS
    )
    totals = {"totals": {"CREDIT SALE": (270, 1)}}
    wrong = run(lambda at: SLOW_NODE, FULL_OF_OTHERS, criteria=totals)
    assert refusing.ruling is wrong.ruling is Ruling.FAIL


@pytest.mark.parametrize("limits", [{}, {"max_unknown": 99, "max_gap_ms": 2000}])
@pytest.mark.parametrize(
    ("ending", "ruling"), [(UNANSWERED, Ruling.FAIL), (CUT_OFF, Ruling.INCONCLUSIVE)]
)
def test_held_back_run_fails_if_the_cluster_stops_answering(run, limits, ending, ruling):
    result = run(lambda at: ending if at > 8700 else SLOW_NODE, FULL_OF_OTHERS, **limits)
    assert result.ruling is ruling


def test_held_back_run_fails_for_timeouts_although_they_were_resolved(tmp_path):
    write_run(tmp_path, STEADY, lambda at: UNANSWERED if at == 0 else SLOW_NODE, FULL_OF_OTHERS, 0)
    key = Request("M", "T", 1, 0, type=Type.SALE).key
    with Recorder(tmp_path / HISTORY) as history:
        history.write(ResultRecord(key, key, Result.OK, 0, 0, 10_500, 9, ""))
    result = evaluate(tmp_path, Criteria(WORKLOAD, STEADY, LoadThresholds(max_error_percent=0)))
    assert (result.figures.unknown_at_end, result.ruling) == (0, Ruling.FAIL)


def test_downtime_from_refusals_at_the_end_is_not_excused(run):
    def trouble(at):
        return {"result": Result.REFUSED} if at > 6000 else SLOW_NODE

    limits = {"max_refused_percent": 100, "max_gap_ms": 2000}
    assert run(trouble, FULL_OF_OTHERS, **limits).ruling is Ruling.FAIL


def test_met_threshold_does_not_excuse_another_of_the_same_name(run):
    result = run(
        lambda at: at > 8000 and {"result": Result.REFUSED}, max_refused=99, max_refused_percent=1
    )
    assert (result.ruling, result.limited_by) == (Ruling.FAIL, None)


@pytest.mark.parametrize("wanted", [(321, 32_100), (269, 26_900), (270, 1)])
def test_unsent_requests_excuse_only_as_much_of_a_replay_as_they_account_for(run, wanted):
    totals = {"totals": {"CREDIT SALE": wanted}}
    result = run(lambda at: LATE_GENERATOR, unsent=50, criteria=totals)
    assert result.ruling is Ruling.FAIL


def test_ramp_that_ends_in_refusals_has_reached_the_clusters_limit_on_any_machine(run):
    refusing = {"result": Result.REFUSED}
    result = run(lambda at: at >= 6000 and refusing, FULL_OF_OTHERS, RAMP, min_rate=25)
    assert (result.ruling, result.limited_by) == (Ruling.FAIL, None)


def test_ramp_is_a_baseline_only_if_it_found_the_clusters_limit(run, tmp_path):
    run(lambda at: at >= 6000 and SLOW_NODE, profile=RAMP)
    assert read_baseline(tmp_path, WORKLOAD).sustained_rate == 20
    run(lambda at: at >= 6000 and LATE_GENERATOR, profile=RAMP)
    with pytest.raises(InputError, match="lower bound"):
        read_baseline(tmp_path, WORKLOAD)


def test_earlier_evidence_keeps_the_rules_of_its_format(tmp_path):
    write_run(tmp_path, STEADY, lambda at: LATE_GENERATOR, QUIET, 0)
    criteria = Criteria(WORKLOAD, STEADY, LoadThresholds(max_p99_ms=100))
    assert evaluate(tmp_path, criteria, 4).ruling is Ruling.FAIL
    assert evaluate(tmp_path, replace(criteria, interrupted=True)).reason


@pytest.mark.parametrize(("name", "option"), [("steady", "--rate"), ("replay", "--speed")])
def test_rate_that_the_cluster_does_not_reach_names_the_option_to_lower(run, name, option):
    profile, exact = replace(STEADY, name=name), {"exact_rate": True}
    result = run(lambda at: {"queue_ms": at}, profile=profile, criteria=exact)
    assert (result.ruling, result.limited_by) == (Ruling.INCONCLUSIVE, None)
    assert result.reason.endswith(f"lower {option}")
