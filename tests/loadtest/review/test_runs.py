"""From evidence to measurements, and how the runner handles failures."""

import re
from dataclasses import replace
from itertools import count, cycle
from unittest.mock import Mock

import msgspec
import pytest

from loadtest.checkers import Verdict
from loadtest.client.history import Result
from loadtest.drills.steps.leadership import ETCD_LEADER_NOTE
from loadtest.drills.verdict import record
from loadtest.evidence.events import (
    LAG_MAX,
    Admitted,
    CheckFailed,
    EventLog,
    Healed,
    Injected,
    LoadFitted,
    Noted,
    Observed,
    OperatorCommand,
    ServicesProbed,
    Steady,
    Stopped,
)
from loadtest.evidence.payments import is_new_payment
from loadtest.evidence.ruling import Ruling
from loadtest.evidence.usage import Limit, Usage
from loadtest.reports.model import DowntimeEnd
from loadtest.review import runner
from loadtest.review.observations import failed_checks, observe, violations
from loadtest.review.plan import ReviewError
from loadtest.review.scenarios import LEADER, SITE, STEADY
from loadtest.review.store import ReviewStore
from loadtest.review.summary import Outcome, summarise
from loadtest.review.words import most_lost, problems, warnings
from loadtest.runs.progress import ProgressReporter
from loadtest.verdicts.checks import MeasuredCheck, Status
from loadtest.verdicts.metrics import Metric
from tests.loadtest.review.results import FORCED, IMPACT, completed, plan_of, stored
from tests.loadtest.sample_drill import KILLED_MS, write_sample_drill

PROBE = ServicesProbed(("CREDIT",), (), at_ms=11_000)
FORCE = "kessai site switch --to b --allow-data-loss"


@pytest.fixture(scope="module")
def evidence(tmp_path_factory):
    """The leader is killed at 8 s, payments resume at 9.2 s, and it is repaired at 12 s."""
    return record.read(write_sample_drill(tmp_path_factory.mktemp("evidence") / "run"))


def with_events(evidence, *events):
    return replace(evidence, events=sorted([*evidence.events, *events], key=lambda e: e.at_ms))


def with_finding(evidence, checker, verdict):
    findings = [
        replace(each, verdict=verdict, affected=5) if each.checker == checker else each
        for each in evidence.verdict.findings
    ]
    return replace(evidence, verdict=replace(evidence.verdict, findings=findings))


def test_scenarios_that_finished_are_kept_when_a_later_one_did_not(evidence):
    """A design review keeps the results of finished failure tests if a later one is cut short."""
    unfinished = with_events(evidence, PROBE, Injected(1, "kill", ("site:a",), at_ms=16_000))
    found = observe(unfinished, [STEADY, LEADER, SITE])
    assert list(found) == ["steady", "leader"]
    leader = found["leader"]
    assert (leader.downtime_ms, leader.pause_ms, leader.lost, leader.services) == (1200, 1170, 0, 1)
    assert leader.longest_wait_ms == 1200


@pytest.mark.parametrize(
    ("events", "ended_by"),
    [
        ([PROBE], DowntimeEnd.ITSELF),
        ([PROBE, OperatorCommand(FORCE, at_ms=9000)], DowntimeEnd.OPERATORS),
        ([ServicesProbed((), (), at_ms=9100)], DowntimeEnd.REPAIR),
    ],
)
def test_downtime_end_is_attributed_to_cluster_repair_or_operator(evidence, events, ended_by):
    """A design review records whether the cluster, a repair or an operator ended an outage."""
    assert observe(with_events(evidence, *events), [LEADER])["leader"].ended_by is ended_by


@pytest.mark.parametrize(
    ("began_ms", "ended_by"), [(9030, DowntimeEnd.REPAIR), (11_000, DowntimeEnd.ITSELF)]
)
def test_outage_needed_its_repair_if_it_lasted_until_that_began(evidence, began_ms, ended_by):
    """A real drill probes the services just before it repairs. Payments resume at 9.2 s."""
    events = [
        msgspec.structs.replace(each, began_ms=began_ms) if isinstance(each, Healed) else each
        for each in evidence.events
    ]
    probed = with_events(replace(evidence, events=events), ServicesProbed((), (), at_ms=9000))
    assert observe(probed, [LEADER])["leader"].ended_by is ended_by


@pytest.mark.parametrize(
    "events", [[PROBE, OperatorCommand(FORCE, at_ms=9000)], [ServicesProbed((), (), at_ms=9100)]]
)
def test_outage_is_not_reported_as_self_recovered_if_a_longer_pause_follows_repair(
    evidence, events
):
    """A design review does not credit automatic recovery if a longer outage follows the repair."""
    heard = [
        msgspec.structs.replace(each, heard_ms=15_000) if 12_000 < each.heard_ms < 15_000 else each
        for each in evidence.history.heard
    ]
    paused = replace(with_events(evidence, *events), history=replace(evidence.history, heard=heard))
    found = observe(paused, [LEADER])["leader"]
    assert found.downtime_ms > 2500
    assert found.ended_by is not DowntimeEnd.ITSELF


@pytest.mark.parametrize(
    ("notes", "expected"), [((), None), (("e1",), True), (("e1", "elsewhere"), False)]
)
def test_impact_records_whether_etcds_leader_was_in_the_failed_site(evidence, notes, expected):
    noted = (Noted(ETCD_LEADER_NOTE, name, at_ms=7000 + at) for at, name in enumerate(notes))
    impact = observe(with_events(evidence, PROBE, *noted), [LEADER])["leader"]
    assert impact.etcd_leader_hit is expected


def test_latency_that_stays_high_until_the_repair_is_not_tolerated(evidence):
    good = with_events(evidence, PROBE)
    heard = [
        msgspec.structs.replace(each, heard_ms=each.heard_ms + 300 * (each.heard_ms > KILLED_MS))
        for each in good.history.heard
    ]
    slow = replace(good, history=replace(good.history, heard=heard))
    outcomes = [Outcome.of([observe(each, [LEADER])["leader"]]) for each in (good, slow)]
    assert [round(each.added_latency_ms.median, -2) for each in outcomes] == [0, 300]
    assert [each.tolerated for each in outcomes] == [True, False]


def test_review_discards_a_scenario_if_its_fault_had_no_effect_or_ledgers_are_unchecked(evidence):
    good = with_events(evidence, PROBE)
    assert not observe(with_events(good, Observed("kill", "a1", False, at_ms=11_500)), [LEADER])
    assert not observe(with_finding(good, "lost_approval", Verdict.UNKNOWN), [LEADER])
    assert not observe(replace(good, verdict=replace(good.verdict, figures=None)), [LEADER])


def test_a_request_left_over_from_an_earlier_scenario_is_not_downtime(evidence):
    """An unanswered payment from an earlier failure test is not charged to the next one."""
    history, good = evidence.history, with_events(evidence, PROBE)
    early = msgspec.structs.replace(next(filter(is_new_payment, history.intents)), ask="unanswered")
    stale = replace(good, history=replace(history, intents=[early, *history.intents]))
    assert observe(stale, [LEADER]) == observe(good, [LEADER])


def test_a_run_with_errors_only_is_an_outage(evidence):
    """A design review treats a run in which every payment is refused as an outage."""
    refused = [
        msgspec.structs.replace(each, result=Result.REFUSED) for each in evidence.history.heard
    ]
    failing = replace(
        with_events(evidence, PROBE), history=replace(evidence.history, heard=refused)
    )
    (only,) = observe(failing, [STEADY, LEADER]).values()
    assert only.ended_by is DowntimeEnd.REPAIR


def test_lost_payment_is_a_violation_except_after_a_forced_failover(evidence):
    """A design review accepts lost payments only after an operator's forced failover."""
    lossy = with_finding(with_events(evidence, PROBE), "lost_approval", Verdict.FAIL)
    assert (violations(lossy), observe(lossy, [LEADER])["leader"].lost) == (("lost_approval",), 5)
    later = with_events(
        lossy, Injected(1, "kill", ("site:a",), at_ms=16_000), OperatorCommand(FORCE, at_ms=17_000)
    )
    assert (violations(later), observe(later, [LEADER, SITE])["leader"].lost) == ((), 0)
    assert violations(with_finding(later, "double_effect", Verdict.FAIL)) == ("double_effect",)


def never_recovered(evidence, *, ledgers=True):
    """No payment completes after the kill, and the wait for a steady state fails."""
    events = [e for e in evidence.events if not (isinstance(e, Steady) and e.at_ms > KILLED_MS)]
    heard = [each for each in evidence.history.heard if each.heard_ms < KILLED_MS]
    verdict = replace(evidence.verdict, course=replace(evidence.verdict.course, broken="stalled"))
    if not ledgers:
        verdict = replace(verdict, figures=None, findings=(), latencies=())
    history = replace(evidence.history, heard=heard)
    dead = replace(evidence, events=events, history=history, verdict=verdict)
    return with_events(
        dead, ServicesProbed((), (), at_ms=11_000), CheckFailed("stalled", at_ms=19_000)
    )


@pytest.mark.parametrize("ledgers", [True, False])
def test_review_fails_without_a_retry_if_the_cluster_never_recovers(evidence, tmp_path, ledgers):
    plan = plan_of("renewed-3node", attribution=False)
    runs = completed(plan)
    del runs[0].observations[LEADER.name]
    store = stored(tmp_path, plan, runs)
    attempts = [with_events(evidence, PROBE), never_recovered(evidence, ledgers=ledgers)]
    runner.run_missing(store, lambda _: attempts.pop(), "a laptop", print)
    review = summarise(plan, ReviewStore(tmp_path).runs)
    outcome = review.systems[plan.design].failures[LEADER.name]
    assert (len(attempts), review.missing, review.ruling) == (1, 0, Ruling.FAIL)
    assert (outcome.ended_by, outcome.tolerated) == (DowntimeEnd.NEVER, False)
    assert (most_lost(outcome).en == "0") is ledgers


def test_timeout_that_a_busy_machine_explains_is_no_result(evidence, tmp_path):
    dead = never_recovered(evidence)
    excuse = {"ruling": Ruling.INCONCLUSIVE, "limited_by": Limit.MACHINE, "reason": "crowded"}
    excuse["measured_checks"] = (MeasuredCheck(Metric.FAILED_STEPS, Status.DELAYED),)
    excused = replace(dead, verdict=replace(dead.verdict, **excuse))
    plan = plan_of("renewed-3node", attribution=False, chosen_scenarios=("leader",), repeat=3)
    store = stored(tmp_path, plan, [])
    runner.run_missing(store, lambda _: excused, "a laptop", print)
    assert summarise(plan, store.runs).ruling is Ruling.INCONCLUSIVE
    assert "crowded" in store.runs[0].problem


@pytest.mark.parametrize("is_reached", [True, False])
def test_capacity_tests_light_load_is_no_reduction_of_the_rate(evidence, tmp_path, is_reached):
    plan = plan_of("renewed-3node", attribution=False, chosen_scenarios=("capacity",), rate=300)
    fit = LoadFitted(50, 50, 50) if is_reached else None
    verdict = replace(evidence.verdict, course=replace(evidence.verdict.course, fit=fit))
    store = stored(tmp_path, plan, [])
    runner.run_missing(store, lambda _: replace(evidence, verdict=verdict), "a laptop", print)
    assert {run.actual_rate for run in store.runs} == {300 if is_reached else 0}


def test_review_records_other_work_during_a_run(evidence, store):
    usage = Usage(0.1, 5.0, 2, 0.9, 0.6, None, {})
    crowded = replace(evidence, verdict=replace(evidence.verdict, usage=usage))
    runner.run_missing(store, lambda _: crowded, "a laptop", print)
    assert {run.busy_share for run in store.runs} == {0.6}


def test_review_ignores_a_failed_check_after_a_fault_that_had_no_effect(evidence):
    """A design review does not hold a failed check against a fault that never took effect."""
    dead = with_events(never_recovered(evidence), Observed("kill", "a1", False, at_ms=11_500))
    assert (observe(dead, [LEADER]), failed_checks(dead)) == ({}, "")


@pytest.mark.parametrize(
    "event", [Admitted("a1/d", LAG_MAX + 1, at_ms=12_500), CheckFailed("not in sync", at_ms=19_000)]
)
def test_failure_is_not_tolerated_when_payments_resume_but_a_check_fails(evidence, event):
    """A design review does not count a failure as survived if any of its checks fails."""
    failed = with_events(evidence, PROBE, event)
    impact = observe(failed, [LEADER])[LEADER.name]
    assert (impact.ended_by, Outcome.of([impact]).tolerated) == (DowntimeEnd.ITSELF, False)
    assert failed_checks(failed) == impact.failed_check


@pytest.fixture
def store(tmp_path, monkeypatch):
    monkeypatch.setattr(runner, "observe", lambda _, batch: {each.name: IMPACT for each in batch})
    return stored(tmp_path, plan_of(attribution=False), [])


def test_review_completes_the_other_scenarios_when_one_always_crashes(store, evidence):
    def execute(job):
        if SITE in job.batch:
            raise RuntimeError("no etcd")
        return evidence

    said = []
    runner.run_missing(store, execute, "a laptop", said.append)
    assert {job.batch for job in store.plan.missing(ReviewStore(store.folder).runs)} == {(SITE,)}
    assert said[0].startswith("[1/30] legacy-2node, run 1; about")
    assert said.count("  incomplete: RuntimeError: no etcd") == 4


def test_each_forced_failover_is_repeated_with_an_operator_who_waits(store, evidence, monkeypatch):
    monkeypatch.setattr(
        runner, "observe", lambda _, batch: {s.name: FORCED if s is SITE else IMPACT for s in batch}
    )
    store.plan = msgspec.structs.replace(store.plan, chosen_scenarios=("leader", "site"))
    started = []
    runner.run_missing(store, lambda job: started.append(job) or evidence, "a laptop", print)
    assert [(job.name, job.batch, store.plan.operator_policy(job)) for job in started] == [
        *((name, (LEADER, SITE), "fail-over") for name in store.plan.topologies),
        *((name, (SITE,), "wait") for name in store.plan.topologies),
    ]
    assert not summarise(store.plan, store.runs).missing
    assert summarise(store.plan, store.runs[:-1]).missing == 1


def test_review_records_a_consistency_violation_even_if_measuring_the_run_fails(
    store, evidence, monkeypatch
):
    monkeypatch.setattr(runner, "observe", lambda *_: 1 / 0)
    diverged = with_finding(evidence, "divergence", Verdict.FAIL)
    runner.run_missing(store, lambda _: diverged, "a laptop", print)
    assert (store.runs[0].violations, store.runs[0].evidence) == (("divergence",), "run")


def test_interrupted_review_resumes_without_repeating_finished_jobs(store, evidence):
    started = []

    def execute(job):
        started.append(job)
        if len(started) == 3:
            raise KeyboardInterrupt
        return evidence

    with pytest.raises(KeyboardInterrupt):
        runner.run_missing(store, execute, "a laptop", print)
    runner.run_missing(ReviewStore(store.folder), execute, "a laptop", print)
    planned = list(store.plan.missing([]))
    assert started == planned[:3] + planned[2:]


@pytest.mark.parametrize(("later_share", "warns"), [(0.1, False), (0.5, True)])
def test_review_warns_when_other_work_starts_on_the_machine(store, evidence, later_share, warns):
    store.plan = msgspec.structs.replace(store.plan, chosen_scenarios=("leader",))
    samples = [later_share, 0.05, 0.0]  # popped before, between and after the two runs
    runner.run_missing(store, lambda _: evidence, "a laptop", print, samples.pop)
    runs = ReviewStore(store.folder).runs
    assert all(run.date and run.version for run in runs)
    found = [each.en for each in warnings(summarise(store.plan, runs)) if "not idle" in each.en]
    assert ["1 (renewed-3node)" in each for each in found] == [True] * warns


def crash(_):
    raise RuntimeError("no etcd")


def too_slow(evidence):
    course = replace(evidence.verdict.course, unplayed="3 served")
    verdict = replace(evidence.verdict, course=course, limited_by=Limit.MACHINE)
    return replace(evidence, verdict=verdict)


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    ("busy_share", "is_slow", "warns"), [(0.9, False, True), (0.0, True, True), (0.0, False, False)]
)
def test_review_warns_and_continues_if_the_machine_keeps_ending_its_runs(
    store, evidence, monkeypatch, capsys, busy_share, is_slow, warns
):
    monkeypatch.setattr(runner, "observe", lambda *_: {})
    execute = (lambda _: too_slow(evidence)) if is_slow else crash
    runner.run_missing(store, execute, "a laptop", print, lambda: busy_share)
    runs = ReviewStore(store.folder).runs
    assert {run.name for run in runs} == set(store.plan.all_topologies())
    assert ("warning:" in capsys.readouterr().out) is warns
    (problem,) = problems(summarise(store.plan, runs))
    assert ("too busy" in problem.en) is bool(busy_share or is_slow)


def test_review_does_not_warn_of_single_runs_that_a_busy_machine_ended(store, evidence, capsys):
    executes = cycle([crash, lambda _: evidence])
    store.plan = msgspec.structs.replace(store.plan, chosen_scenarios=("leader",), repeat=2)
    runner.run_missing(store, lambda job: next(executes)(job), "", print, lambda: 0.9)
    assert len(store.runs) == 6
    assert "warning:" not in capsys.readouterr().out


def test_review_progress_never_goes_backwards(store, monkeypatch):
    monkeypatch.setattr(runner, "time", Mock(monotonic=(n**2 * 20 for n in count()).__next__))
    said = []
    runner.run_missing(store, crash, "a laptop", said.append)
    log = "\n".join(said)
    for label in ("", "retry "):
        positions = re.findall(rf"\[{label}(\d+)/(\d+)]", log)
        total = len(positions)
        assert total >= 16
        assert positions == [(str(number + 1), str(total)) for number in range(total)]
    minutes = list(map(int, re.findall(r"about (\d+) min", log)))
    assert minutes == sorted(minutes, reverse=True)
    assert "behind schedule" in log


def test_two_reviews_cannot_share_a_directory(store):
    with store.locked(), pytest.raises(ReviewError, match="another review"), store.locked():
        pass


def test_abort_is_shown_at_once_and_other_events_go_only_to_the_log(tmp_path, monkeypatch):
    def abort(*arguments):
        events = EventLog(say=arguments[-1].log)
        events.note("routine")
        events.add(Stopped("no throughput"))
        raise InterruptedError

    monkeypatch.setattr(runner, "run_drill", abort)
    store = stored(tmp_path, plan_of(), [])
    shown = []
    with pytest.raises(InterruptedError):
        runner.run_on_cluster(store, ProgressReporter(shown.append), next(store.plan.missing([])))
    assert ["no throughput" in line for line in shown] == [True]
    assert len((tmp_path / "review.log").read_text().splitlines()) == 2
