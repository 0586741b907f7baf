"""Partial faults fail, and unusual but healthy runs do not."""

from dataclasses import replace

import pytest
from msgspec.structs import replace as changed

from loadtest.client.history import (
    CoreWait,
    Header,
    Intent,
    Mark,
    Reply,
    Result,
    ResultRecord,
    Unsent,
)
from loadtest.client.history_file import Recorder
from loadtest.client.request import Request, Type
from loadtest.client.services import Service
from loadtest.drills.definition.thresholds import Thresholds
from loadtest.drills.verdict.baseline import read_baseline
from loadtest.drills.verdict.criteria import Criteria
from loadtest.drills.verdict.evaluation import evaluate_folder, evaluate_run, prepare_run
from loadtest.drills.verdict.record import seal_load_test
from loadtest.drills.verdict.result import summarise_events
from loadtest.drills.verdict.verify import verify
from loadtest.evidence import bundle
from loadtest.evidence.events import Steady, Stopped
from loadtest.evidence.ruling import Ruling
from loadtest.gate.unfinished import HISTORY
from loadtest.runs.seal import write_json
from tests.loadtest.drills.test_acquirer_metrics import (
    CARDS,
    CARDS_SILENT,
    LEADER_KILLED,
    evidence_of,
)
from tests.loadtest.drills.test_excuses import LATE
from tests.loadtest.gate.test_gate import MANIFEST, RAMP, STEADY, WORKLOAD
from tests.loadtest.sample_drill import DRILL, add_events, write_unsealed
from tests.loadtest.timed_history import CONTENDED, IDLE, STARVED, sample_at

LOST = {"took_ms": 5000, "result": Result.UNKNOWN}
REFUSED = {"result": Result.REFUSED}
UNDECIDED = {"result": Result.DECLINED, "code": "91"}
DECLINED = {"result": Result.DECLINED, "code": "51"}
SLIGHTLY_BUSY = changed(IDLE, waits=(CoreWait(0, 1000, 20, 100, 100, 20),))


def sale(due_ms, *, late_ms=0, took_ms=5, result=Result.OK, code="00", terminal=None):
    """Return the intent and result of a sale, by default from a terminal of its own."""
    request = Request("M", "T", 1, int(due_ms), service=1, type=Type.SALE, amount_minor=100)
    call = f"{terminal}/{due_ms:.0f}" if terminal else f"T{due_ms:.0f}/0"
    sent_ms = due_ms + late_ms
    reply = Reply(request.key, 1, code, "", "", 0, None, 0, 1, "")
    return (
        Intent(call, request.key, due_ms, sent_ms, request),
        ResultRecord(call, request.key, result, due_ms, sent_ms, sent_ms + took_ms, 1, "", reply),
    )


def sales(trouble=lambda at: None, profile=STEADY):
    """Yield a profile's sales. `trouble(due_ms)` may return arguments of `sale`."""
    for start_s, end_s, share in profile.intervals:
        rate = round(profile.rate * share)
        for number in range(round(rate * (end_s - start_s))):
            due_ms = round(1000 * (start_s + number / rate))
            yield from sale(due_ms, **trouble(due_ms) or {})


def samples(machine):
    return [sample_at(machine, 1000 * second) for second in range(1, 23)]


def write_history(path, lines):
    path.unlink(missing_ok=True)
    with Recorder(path) as history:
        for line in lines:
            history.write(line)


def marks(stopped_ms):
    return Header("run", 1, 0), Mark("load began", 0), Mark("arrivals stopped", stopped_ms)


@pytest.fixture
def judge(tmp_path):
    def judge(lines, profile=STEADY, *, baseline=None, **limits):
        write_history(tmp_path / HISTORY, [*marks(1000 * profile.duration_s), *lines])
        thresholds = Thresholds(**limits)
        criteria = Criteria(WORKLOAD, profile, thresholds, verify=False, baseline=baseline)
        result = evaluate_folder(tmp_path, criteria)
        seal_load_test(tmp_path, criteria, result, MANIFEST)
        assert verify(tmp_path).holds
        return result.ruling

    return judge


@pytest.mark.parametrize("ending", [REFUSED, UNDECIDED], ids=["cluster", "acquirer"])
def test_ramp_fails_if_payments_are_never_served_again(judge, ending):
    assert judge(sales(lambda at: at >= 3000 and ending, RAMP), RAMP) is Ruling.FAIL


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("machine", [IDLE, CONTENDED], ids=["idle", "contended"])
@pytest.mark.parametrize(
    ("fault", "limits"),
    [(LOST, {}), ({"took_ms": 5000}, {"max_p99_ms": 100})],
    ids=["lost", "slow"],
)
def test_partial_outage_fails_if_other_requests_overtook_it(judge, machine, fault, limits):
    lines = sales(lambda at: at < 3000 and at % 100 == 0 and fault)
    assert judge([*lines, *samples(machine)], **limits) is Ruling.FAIL


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("late_ms", [0, 600])
@pytest.mark.parametrize("fault", [REFUSED, {"took_ms": 900}], ids=["refused", "slow"])
def test_delay_in_one_ramp_step_does_not_excuse_the_next(judge, late_ms, fault):
    def trouble(at):
        if at >= 6000:
            return at % 100 == 0 and fault
        return at == 4000 and {"late_ms": late_ms}

    assert judge(sales(trouble, RAMP), RAMP, min_rate=30) is Ruling.FAIL


@pytest.mark.parametrize("span_ms", [450, 50], ids=["sampler-waited-too", "sampler-ran"])
def test_long_wait_for_a_core_counts_in_full(judge, span_ms):
    """The kernel reports a wait when it ends, however many samples were taken meanwhile."""
    lines = sales(lambda at: 3000 <= at < 3400 and {"took_ms": 3405 - at})
    sample = changed(IDLE, at_ms=4000, waits=(CoreWait(3425, span_ms, 400, 400, 400, 400),))
    assert judge([*lines, sample], max_downtime_ms=200) is Ruling.INCONCLUSIVE


def test_low_rate_does_not_fail_if_nothing_was_due_at_its_peak(judge):
    burst = replace(STEADY, name="burst", rate=0.5, shape=(0.27, 1, 0.27))
    assert judge([*sale(1000), *sale(7000)], burst) is not Ruling.FAIL


@pytest.mark.parametrize("limit", ["max_error_percent", "max_declined_percent"])
def test_declines_that_the_user_allowed_pass(judge, limit):
    lines = sales(lambda at: at % 200 == 0 and UNDECIDED)
    assert judge(lines, **{limit: 25}) is Ruling.PASS


def one_busy_terminal():
    """Yield the first 200 sales of a terminal that is due every 5 ms, and answered in 45 ms."""
    for number in range(200):
        yield from sale(5 * number, late_ms=40 * number, took_ms=45, terminal="T")
    yield Unsent("T", 1600)


@pytest.mark.parametrize("limits", [{}, {"max_error_percent": 1}])
def test_too_few_terminals_explain_unsent_requests(judge, limits):
    assert judge(one_busy_terminal(), **limits) is Ruling.INCONCLUSIVE


@pytest.mark.parametrize("took_ms", [1500, 2500])
def test_run_with_a_slow_acquirer_can_be_its_own_baseline(judge, tmp_path, took_ms):
    profile = replace(STEADY, rate=15, duration_s=30)
    lines = list(sales(lambda at: {"took_ms": took_ms}, profile))
    judge(lines, profile)
    assert judge(lines, profile, baseline=read_baseline(tmp_path, WORKLOAD)) is Ruling.PASS


@pytest.mark.parametrize("outcome", [REFUSED, DECLINED])
def test_one_request_is_within_the_sampling_error_of_a_baseline(judge, tmp_path, outcome):
    profile = replace(STEADY, rate=40)
    judge(sales(profile=profile), profile)
    lines = sales(lambda at: at == 4000 and outcome, profile)
    assert judge(lines, profile, baseline=read_baseline(tmp_path, WORKLOAD)) is Ruling.INCONCLUSIVE


@pytest.mark.parametrize("retried_ms", [9600, 11_500])
def test_time_until_the_retry_after_a_ramp_is_no_downtime(judge, retried_ms):
    intent, cut_off = sale(8990, late_ms=500, took_ms=2, result=Result.UNKNOWN)
    times = {"sent_ms": retried_ms, "heard_ms": retried_ms + 5}
    retry = changed(cut_off, result=Result.OK, resolved="after the load, approved", **times)
    lines = [*sales(profile=RAMP), intent, cut_off, Mark("drained", 9500), retry]
    assert judge(lines, RAMP, max_downtime_ms=1000) is Ruling.PASS


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("limits", [{}, {"services": 1}, {"leader_changes": 0}])
def test_drill_that_delay_stopped_does_not_fail_for_the_steps_it_left_out(tmp_path, limits):
    add_events(write_unsealed(tmp_path), LATE)
    write_history(tmp_path / "history-machine.ndjson", samples(STARVED))
    verdict = evaluate_folder(tmp_path, changed(DRILL.thresholds, **limits))
    assert verdict.ruling is Ruling.INCONCLUSIVE


def test_drill_without_ledgers_does_not_fail_for_the_declines_it_provoked(tmp_path):
    lines = [*marks(20_000), *sale(5000), *sale(11_000, **UNDECIDED), *sale(19_000)]
    write_history(tmp_path / HISTORY, lines)
    write_json(tmp_path / bundle.ACQUIRERS, [CARDS])
    add_events(tmp_path, Steady(1, at_ms=0), CARDS_SILENT, Stopped("no ledgers", at_ms=21_000))
    assert evaluate_folder(tmp_path, Thresholds()).ruling is Ruling.INCONCLUSIVE


@pytest.mark.parametrize(
    "limits",
    [{}, {"failover_declines": 0}]
    + [
        {name: 100, "undecided_percent": 100}
        for name in ("p99_ms", "acquirer_p99_ms", "steady_p50_ms", "approval_gap_ms")
    ],
    ids=lambda limits: next(iter(limits), "default"),
)
def test_stopped_drill_fails_for_what_terminals_saw(limits):
    evidence = evidence_of(
        (Service.CREDIT, 1000, 4000, "00"), (Service.CREDIT, 15_000, 18_000, "91")
    )
    evidence = replace(evidence, history=replace(evidence.history, marks=marks(20_000)[1:]))
    events = [Steady(1, at_ms=0), LEADER_KILLED, Stopped("no audit of a3", at_ms=21_000)]
    summary = summarise_events(events)
    verdict = evaluate_run(prepare_run(Thresholds(**limits), summary, evidence, events))
    assert verdict.ruling is Ruling.FAIL


@pytest.mark.parametrize("wait_ms", [0, 15])
def test_wait_for_a_core_is_not_subtracted_from_each_of_several_requests_in_turn(judge, wait_ms):
    """One terminal's sales take 12 ms each. At most 30% of that time was a wait for a core."""
    lines = sales(lambda at: {"took_ms": 12, "terminal": "T"}, replace(STEADY, rate=80))
    waits = tuple(CoreWait(at_ms, 50, *[wait_ms] * 4) for at_ms in range(50, 9100, 50))
    assert judge([*lines, changed(IDLE, at_ms=9100, waits=waits)], max_p50_ms=2) is Ruling.FAIL
