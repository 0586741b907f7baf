"""Drill steps: their waits and checks, and the healing of all faults at the end."""

import re
import signal
import time
from collections.abc import Sequence
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest

from deploy.clusters import ClusterError, ClusterNotReady
from deploy.clusters.node_client import NodeStatus
from deploy.clusters.roles import NoTarget
from deploy.operations.alarms.types import Alarm as RaisedAlarm
from deploy.topology import Topology
from loadtest.client.services import OFFERED
from loadtest.drills.control.nemesis import Nemesis
from loadtest.drills.faults import Fault
from loadtest.drills.faults.planned import HandOver, Switch
from loadtest.drills.faults.process import Kill
from loadtest.drills.runner import DrillTimeout, describe_abort, run_steps, time_limit
from loadtest.drills.steps.base import Step, StepContext
from loadtest.drills.steps.cutover import Cutover
from loadtest.drills.steps.leadership import ExpectNoCommits
from loadtest.drills.steps.load import Hold, Rate, RollOver, Steady
from loadtest.drills.steps.repair import Heal, Operators
from loadtest.drills.steps.replication import Await, AwaitInSync
from loadtest.drills.steps.resources import StarveCpu
from loadtest.drills.steps.service import Alarm, Services
from loadtest.drills.verdict.result import RunSummary, summarise_events
from loadtest.evidence.downtime import DowntimeEnd, ended_by
from loadtest.evidence.events import Admitted, CheckFailed, EventLog, ServicesProbed, sentence
from loadtest.load.generator import GeneratorFailed
from loadtest.runs.progress import CurrentStep
from loadtest.runs.watch import (
    ClusterObserver,
    DrillFailed,
    StepCheckFailed,
    WaitTimeout,
    replication_gaps,
)
from tests.deploy.small import status, two_sites
from tests.loadtest.fake_cluster import HEALTHY, FakeCluster, leader, peer

ALL = tuple(map(str, OFFERED))


class StepHarness:
    """Runs steps on a fake cluster, and also stands in for the load and the operators."""

    def __init__(self, *polls: NodeStatus | None) -> None:
        self.cluster = FakeCluster(*polls)
        self.log = EventLog(clock=self.cluster.now_ms)
        self.reported_steps: list[CurrentStep] = []
        self.probe_result = ServicesProbed(ALL, ())
        observer = ClusterObserver(self.cluster, self.log)
        nemesis = Nemesis(self.cluster, observer, self.log)
        load: Any = self
        self.context = StepContext(
            self.cluster, observer, nemesis, load, load, self.log, self.survey
        )

    @property
    def generator(self) -> StepHarness:
        return self

    def check(self) -> None:
        if isinstance(problem := self.cluster.failures.get("check"), GeneratorFailed):
            raise problem

    def reach_rate(self) -> None:
        """Accept the rate at once."""

    def mark_fault(self) -> None:
        """Do nothing: this load has no outages."""

    def outlast_outage(self) -> None:
        """Return at once: this load has no outages."""

    def await_steady(self, within_s: float) -> None:
        self.cluster.record("steady")

    def hold(self, for_s: float) -> None:
        self.cluster.record("hold")

    def change_rate(self, times: float) -> float:
        self.cluster.record("rate", times)
        return 100 * times

    def roll_over(self) -> int:
        self.cluster.record("roll over")
        return 20270101

    def act(self, within_s: float, done: Sequence[Fault], policy) -> None:
        self.cluster.record("operators after", *(each.target for each in done))

    def survey(self, within_s: float) -> ServicesProbed:
        self.cluster.record("services")
        return self.probe_result

    def run(self, *steps: Step | Fault, within_s: float = 60.0) -> RunSummary:
        run_steps(steps, self.context, within_s, self.reported_steps.append)
        return summarise_events(self.log.events)

    @property
    def messages(self) -> list[str]:
        return [sentence(event) for event in self.log.events]


@pytest.fixture
def harness() -> StepHarness:
    return StepHarness()


def test_drill_steps_run_in_order_and_all_faults_are_healed_at_the_end(
    harness: StepHarness,
) -> None:
    steps = (Steady(1), Rate(3.0), Kill("leader"), Operators(), Services(), RollOver(), Heal())
    summary = harness.run(*steps, AwaitInSync(), Kill("follower"))
    assert harness.cluster.actions == [
        "steady",
        "hold",
        "rate 3.0",
        "kill a1",
        "operators after leader",
        "services",
        "roll over",
        "start a1",
        "kill a2",
        "start a2",
    ]
    assert (summary.unplayed, summary.broken) == ("", "")
    assert (summary.leader_before, summary.epoch_after) == ("a1", 7)
    assert {"load changed to 300 requests/s", "the business date ends, 20270101 begins"} <= set(
        harness.messages
    )


def test_each_drill_step_is_reported_with_its_position(harness: StepHarness) -> None:
    """A running drill reports each step's description and number, such as step 2 of 3."""
    harness.run(Steady(4, within_s=20), Kill("leader"), Hold(7))
    assert harness.reported_steps == [
        CurrentStep("steady for_s 4, within_s 20", 1, 3),
        CurrentStep("kill leader", 2, 3),
        CurrentStep("hold for_s 7", 3, 3),
        CurrentStep("heal", 4, 3),
    ]


@pytest.mark.parametrize(
    ("problem", "unplayed", "broken"),
    [
        (DrillFailed("nobody leads"), "nobody leads", ""),
        (ClusterError("it is gone"), "it is gone", ""),
        (StepCheckFailed("no alarm"), "", "no alarm"),
        (NoTarget("site a has no switch-2"), "site a has no switch-2", ""),
    ],
)
def test_failing_step_ends_the_drill_and_its_faults_are_healed(
    harness: StepHarness, problem: Exception, unplayed: str, broken: str
) -> None:
    harness.cluster.failures["hold"] = problem
    summary = harness.run(Kill("leader"), Hold(1), Operators())
    assert (summary.unplayed, summary.broken) == (unplayed, broken)
    assert harness.cluster.actions == ["kill a1", "start a1"]


def timed_out_flags(harness):
    return [each.timed_out for each in harness.log.events if isinstance(each, CheckFailed)]


@pytest.mark.parametrize(("error", "timed_out"), [(ClusterNotReady, True), (ClusterError, False)])
def test_failed_cutover_counts_as_timed_out_only_if_nothing_was_wrong(harness, error, timed_out):
    harness.context = replace(harness.context, rehearsal=Mock(go=Mock(side_effect=error("why"))))
    assert harness.run(Cutover("compare")).broken == "the cutover failed: why"
    assert timed_out_flags(harness) == [timed_out]


@pytest.mark.parametrize("step", [HandOver("leader"), Switch("standby-site")])
def test_planned_transfer_that_does_not_finish_counts_as_timed_out(harness, step):
    harness.cluster.handover = harness.cluster.switch_site = Mock()
    assert harness.run(step).broken
    assert timed_out_flags(harness) == [True]


def test_switchover_that_is_always_refused_does_not_count_as_timed_out(harness):
    harness.cluster.switch_site = Mock(return_value=Mock(started=False, reason="not in sync"))
    assert "not in sync" in harness.run(Switch("standby-site")).broken
    assert timed_out_flags(harness) == [False]


@pytest.mark.parametrize(
    ("action", "problem"),
    [("check", GeneratorFailed("ended early")), ("hold", KeyboardInterrupt())],
)
def test_generator_failure_or_ctrl_c_is_reraised_after_faults_are_healed(
    harness: StepHarness, action: str, problem: BaseException
) -> None:
    """On a load generator failure or Ctrl-C, a drill undoes its faults and then re-raises."""
    harness.run(Steady(0.0))
    harness.context.nemesis.inject(Kill("leader"))
    harness.cluster.failures[action] = problem
    with pytest.raises(type(problem)):
        harness.run(Hold(1))
    assert harness.cluster.actions[-2:] == ["kill a1", "start a1"]


def test_hanging_step_times_out_and_the_sigalrm_handler_is_restored(
    harness: StepHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = signal.getsignal(signal.SIGALRM)

    def hang(for_s: float) -> None:
        remaining_s, _ = signal.setitimer(signal.ITIMER_REAL, 0.01)  # let the limit expire now
        assert 0 < remaining_s <= 300
        time.sleep(600)

    monkeypatch.setattr(harness, "hold", hang)
    summary = harness.run(Kill("leader"), Hold(1), within_s=300)
    assert "the drill timed out" in summary.unplayed
    assert harness.cluster.actions == ["kill a1", "start a1"]
    with pytest.raises(DrillTimeout), time_limit(0.01):
        time.sleep(600)
    assert signal.getitimer(signal.ITIMER_REAL) == (0.0, 0.0)
    assert signal.getsignal(signal.SIGALRM) == before


def test_required_services_step_fails_if_any_test_payment_is_refused(harness: StepHarness) -> None:
    harness.probe_result = ServicesProbed(ALL[1:], ("CREDIT sale: refused (why)",))
    assert not harness.run(Services(required=False)).broken
    summary = harness.run(Services(), Hold(1))
    assert summary.broken == "not every service is accepted: CREDIT sale: refused (why)"
    assert "hold" not in harness.cluster.actions


def test_cpu_starvation_step_resumes_all_processes_even_if_interrupted(
    harness: StepHarness,
) -> None:
    StarveCpu(for_s=0.01)(harness.context)
    assert harness.cluster.take_actions() == ["pause a1 a2", "resume a1 a2"]
    harness.cluster.failures["pause a1 a2"] = KeyboardInterrupt()
    with pytest.raises(KeyboardInterrupt):
        StarveCpu(for_s=0.01)(harness.context)
    assert harness.cluster.take_actions() == ["resume a1 a2"]


def test_last_pause_of_cpu_starvation_is_no_outage_that_a_repair_ended(harness):
    StarveCpu(for_s=20)(harness.context)
    events, end_ms = harness.log.events, harness.cluster.now_ms()
    assert ended_by(end_ms - 3_000, 1_500, events) is DowntimeEnd.ITSELF
    assert ended_by(end_ms - 3_000, 3_100, events) is DowntimeEnd.REPAIR


# --- conditions that steps wait for ---------------------------------------------------------------

BATCHED = replace(HEALTHY, standby_in_sync=())


def changed_standby(**keys: Any) -> Topology:
    small = two_sites()
    active, standby = small.sites
    return msgspec.structs.replace(small, sites=(active, msgspec.structs.replace(standby, **keys)))


@pytest.mark.parametrize(
    ("status", "standby", "missing"),
    [
        (HEALTHY, {}, ""),
        (leader(peer("a2"), peer("b1")), {}, "b2 in sync"),
        (leader(peer("b1")), {}, "a2 in sync; b2 in sync"),
        (
            leader(peer("a2"), peer("b1"), peer("b2", lag=900)),
            {},
            "all in-sync replicas .* caught up",
        ),
        (leader(peer("a2", connected=False), peer("b1"), peer("b2")), {}, "all in-sync replicas"),
        (BATCHED, {}, "b1, b2 in sync"),
        (BATCHED, {"batch_every_ms": 5000}, ""),
        (replace(BATCHED, peers=BATCHED.peers[:2]), {"batch_every_ms": 5000}, "b2 connected"),
        # Once it is active, it is not sent batches any more.
        (replace(BATCHED, active_site="b"), {"batch_every_ms": 5000}, "b1, b2 in sync"),
    ],
)
def test_replication_gaps_lists_replicas_that_the_topology_needs_in_sync(
    status: NodeStatus, standby: dict[str, Any], missing: str
) -> None:
    """A drill can list the replicas that it still expects to become in sync."""
    found = replication_gaps(status, changed_standby(**standby))
    assert re.fullmatch(f"{missing}.*" if missing else "", found)


def test_down_node_still_in_the_in_sync_set_is_reported_as_a_replication_gap() -> None:
    """A drill keeps waiting while a stopped node is still listed as in sync."""
    assert replication_gaps(HEALTHY, two_sites(), {"b2"}) == "b2 taken out of the in-sync sets"


WITHOUT_B2 = leader(peer("a2"), peer("b1"))


@pytest.mark.parametrize(
    ("step", "seen", "missing"),
    [
        (AwaitInSync(), HEALTHY, ""),
        (AwaitInSync(), WITHOUT_B2, "for b2 in sync; last seen: a1 leads"),
        (Await(), HEALTHY, ""),
        (Await(mode="in sync", active="a"), HEALTHY, ""),
        (Await(mode="degraded"), HEALTHY, "for the mode 'degraded'"),
        (Await(active="b"), HEALTHY, "for site b to be active"),
        (Await(), None, "for a leader; last seen: no leader"),
    ],
)
def test_await_steps_time_out_naming_the_unmet_condition(
    step: Step, seen: NodeStatus | None, missing: str
) -> None:
    harness = StepHarness(seen)
    if not missing:
        step(harness.context)
        return
    with pytest.raises(WaitTimeout, match=missing):
        step(harness.context)


def test_optional_in_sync_wait_logs_its_timeout_and_continues() -> None:
    harness = StepHarness(WITHOUT_B2)
    AwaitInSync(required=False)(harness.context)
    assert harness.messages[-1].startswith("continuing after a timeout: ")
    harness.context.nemesis.inject(Kill("b2"))
    AwaitInSync()(harness.context)
    assert harness.messages[-1].startswith("replicas in sync: ")


@pytest.mark.parametrize(
    ("polls", "problem", "message"),
    [
        ([{"a1": 7, "a2": 6}], None, ""),
        ([{"a2": 6}, {"a1": 7, "a2": 6}], None, ""),  # a busy machine may not answer at first
        ([{"a1": 7, "a2": 6}, {"a1": 7, "a2": 7}], StepCheckFailed, "a2 was cut off, .* 6 to 7"),
        ([{"a1": 7, "a2": 6}, {"a1": 8}], StepCheckFailed, "a1 was cut off, .* from 7 to 8"),
        ([{}], DrillFailed, "a1, a2 did not respond"),
        ([{"a1": 7, "a2": 6}, {"a2": 6}], DrillFailed, "a1 did not respond"),
    ],
)
def test_no_commits_step_requires_an_unchanged_commit_index_from_every_node(
    monkeypatch: pytest.MonkeyPatch,
    polls: list[dict[str, int]],
    problem: type[DrillFailed] | None,
    message: str,
) -> None:
    """The drill step that expects a site to commit nothing needs proof from each of its nodes."""

    def statuses(timeout_s: float) -> dict[str, NodeStatus | None]:
        poll = polls.pop(0) if len(polls) > 1 else polls[0]
        return {
            name: status(name, commit_index=poll[name]) if name in poll else None
            for name in ("a1", "a2")
        }

    harness = StepHarness()
    monkeypatch.setattr(harness.cluster, "statuses", statuses)
    if problem is None:
        ExpectNoCommits("a")(harness.context)
        assert harness.messages == ["site a commits nothing: a1 at 7, a2 at 6"]
        return
    with pytest.raises(DrillFailed, match=message) as caught:
        ExpectNoCommits("a")(harness.context)
    assert type(caught.value) is problem
    assert harness.messages == []


def test_observer_logs_each_replica_that_joins_the_in_sync_set() -> None:
    """A drill logs one event, with the replication lag, for each replica that becomes in sync."""
    later = leader(peer("a2"), peer("b1", lag=3), peer("b2", lag=90))
    harness = StepHarness(leader(peer("a2")), later)
    for _ in range(3):
        harness.context.observer.leader()
    found = [(each.replica, each.lag) for each in harness.log.events if isinstance(each, Admitted)]
    assert found == [("b1/db1", 3), ("b2/db2", 90)]


def test_abort_names_an_unexpected_exception_but_not_an_interrupt():
    assert describe_abort(OSError("no space")) == "OSError: no space"
    assert "Ctrl-C" in describe_abort(KeyboardInterrupt())
    assert "KeyboardInterrupt" not in describe_abort(KeyboardInterrupt())


@pytest.mark.parametrize(
    ("contains", "is_found"), [("disk-full", True), ("no space", True), ("disk-low", False)]
)
def test_alarm_step_matches_a_code_or_a_text(harness, monkeypatch, contains, is_found):
    raised = [RaisedAlarm("disk-full", "a1 has no space")]
    monkeypatch.setattr(harness.cluster, "view", lambda: None, raising=False)
    monkeypatch.setattr("loadtest.drills.steps.service.alarms", lambda view: raised)
    assert bool(harness.run(Alarm(contains, within_s=0)).broken) != is_found
