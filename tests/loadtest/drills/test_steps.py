"""The steps of a drill: what each waits for and demands, and that all is healed at the end."""

from __future__ import annotations

import re
import signal
import time
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import msgspec
import pytest

from deploy.clusters import ClusterError
from deploy.clusters.node_client import NodeStatus
from deploy.topology import Topology
from loadtest.client.services import OFFERED
from loadtest.drills.faults import Fault
from loadtest.drills.faults.process import Kill
from loadtest.drills.nemesis import Nemesis
from loadtest.drills.runner import DrillTimeout, run_steps, time_limit
from loadtest.drills.steps import (
    Await,
    AwaitInSync,
    ExpectNoCommits,
    Heal,
    Hold,
    Operators,
    Rate,
    RollOver,
    Services,
    StarveCpu,
    Steady,
    Step,
    StepContext,
)
from loadtest.drills.targets import NoTarget
from loadtest.drills.verdict import RunSummary, summarise_events
from loadtest.evidence.events import Admitted, EventLog, ServicesProbed, sentence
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
from tests.loadtest.fake_cluster import WHOLE, FakeCluster, leader, peer

ALL = tuple(map(str, OFFERED))


class Play:
    """What steps are played with: a cluster that notes what is done, also to its load and by its
    operators."""

    def __init__(self, *looks: NodeStatus | None) -> None:
        self.cluster = FakeCluster(*looks)
        self.log = EventLog(clock=self.cluster.now_ms)
        self.told: list[CurrentStep] = []
        self.surveyed = ServicesProbed(ALL, ())
        observer = ClusterObserver(self.cluster, self.log)
        nemesis = Nemesis(self.cluster, observer, self.log)
        load: Any = self
        self.stage = StepContext(self.cluster, observer, nemesis, load, load, self.log, self.survey)

    @property
    def generator(self) -> Play:
        return self

    def check(self) -> None:
        if isinstance(problem := self.cluster.broken.get("check"), GeneratorFailed):
            raise problem

    def fit(self) -> None:
        """It suits the machine."""

    def await_steady(self, within_s: float) -> None:
        self.cluster.act("steady")

    def hold(self, for_s: float) -> None:
        self.cluster.act("hold")

    def change_rate(self, times: float) -> float:
        self.cluster.act("rate", times)
        return 100 * times

    def roll_over(self) -> int:
        self.cluster.act("roll over")
        return 20270101

    def act(self, within_s: float, done: Sequence[Fault]) -> None:
        self.cluster.act("operators after", *(each.target for each in done))

    def survey(self, within_s: float) -> ServicesProbed:
        self.cluster.act("services")
        return self.surveyed

    def play(self, *steps: Step | Fault, within_s: float = 60.0) -> RunSummary:
        run_steps(steps, self.stage, within_s, self.told.append)
        return summarise_events(self.log.events)

    @property
    def said(self) -> list[str]:
        return [sentence(event) for event in self.log.events]


@pytest.fixture
def play() -> Play:
    return Play()


def test_steps_run_in_order_and_all_faults_are_healed_at_the_end(play: Play) -> None:
    steps = (Steady(1), Rate(3.0), Kill("leader"), Operators(), Services(), RollOver(), Heal())
    course = play.play(*steps, AwaitInSync(), Kill("follower"))
    assert play.cluster.done == [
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
    assert (course.unplayed, course.broken) == ("", "")
    assert (course.leader_before, course.epoch_after) == ("a1", 7)
    assert {"load changed to 300 requests/s", "the business date ends, 20270101 begins"} <= set(
        play.said
    )


def test_each_drill_step_is_reported_with_its_position(play: Play) -> None:
    play.play(Steady(4, within_s=20), Kill("leader"), Hold(7))
    assert play.told == [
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
    play: Play, problem: Exception, unplayed: str, broken: str
) -> None:
    play.cluster.broken["hold"] = problem
    course = play.play(Kill("leader"), Hold(1), Operators())
    assert (course.unplayed, course.broken) == (unplayed, broken)
    assert play.cluster.done == ["kill a1", "start a1"]


@pytest.mark.parametrize(
    ("what", "problem"), [("check", GeneratorFailed("ended early")), ("hold", KeyboardInterrupt())]
)
def test_generator_failure_or_ctrl_c_is_reraised_after_faults_are_healed(
    play: Play, what: str, problem: BaseException
) -> None:
    play.play(Steady(0.0))
    play.stage.nemesis.inject(Kill("leader"))
    play.cluster.broken[what] = problem
    with pytest.raises(type(problem)):
        play.play(Hold(1))
    assert play.cluster.done[-2:] == ["kill a1", "start a1"]


def test_hanging_step_times_out_and_the_sigalrm_handler_is_restored(
    play: Play, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = signal.getsignal(signal.SIGALRM)
    monkeypatch.setattr(play, "hold", lambda for_s: time.sleep(600))
    course = play.play(Kill("leader"), Hold(1), within_s=0.05)
    assert "the drill timed out" in course.unplayed
    assert play.cluster.done == ["kill a1", "start a1"]
    with pytest.raises(DrillTimeout), time_limit(0.01):
        time.sleep(600)
    assert signal.getitimer(signal.ITIMER_REAL) == (0.0, 0.0)
    assert signal.getsignal(signal.SIGALRM) == before


def test_required_services_step_fails_if_any_service_is_refused(play: Play) -> None:
    play.surveyed = ServicesProbed(ALL[1:], ("CREDIT sale: refused (why)",))
    assert not play.play(Services(required=False)).broken
    course = play.play(Services(), Hold(1))
    assert course.broken == "not every service is accepted: CREDIT sale: refused (why)"
    assert "hold" not in play.cluster.done


def test_cpu_starvation_step_resumes_all_processes_even_if_interrupted(play: Play) -> None:
    StarveCpu(for_s=0.01)(play.stage)
    assert play.cluster.taken() == ["pause a1 a2", "resume a1 a2"]
    play.cluster.broken["pause a1 a2"] = KeyboardInterrupt()
    with pytest.raises(KeyboardInterrupt):
        StarveCpu(for_s=0.01)(play.stage)
    assert play.cluster.taken() == ["resume a1 a2"]


# --- what they look for ---------------------------------------------------------------------------

BATCHED = replace(WHOLE, standby_in_sync=())


def changed_standby(**keys: Any) -> Topology:
    small = two_sites()
    active, standby = small.sites
    return msgspec.structs.replace(small, sites=(active, msgspec.structs.replace(standby, **keys)))


@pytest.mark.parametrize(
    ("status", "standby", "missing"),
    [
        (WHOLE, {}, ""),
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
    found = replication_gaps(status, changed_standby(**standby))
    assert re.fullmatch(f"{missing}.*" if missing else "", found)


def test_replication_gaps_requires_a_down_node_to_leave_the_in_sync_set() -> None:
    assert replication_gaps(WHOLE, two_sites(), {"b2"}) == "b2 taken out of the in-sync sets"


WITHOUT_B2 = leader(peer("a2"), peer("b1"))


@pytest.mark.parametrize(
    ("step", "seen", "missing"),
    [
        (AwaitInSync(), WHOLE, ""),
        (AwaitInSync(), WITHOUT_B2, "for b2 in sync; last seen: a1 leads"),
        (Await(), WHOLE, ""),
        (Await(mode="in sync", active="a"), WHOLE, ""),
        (Await(mode="degraded"), WHOLE, "for the mode 'degraded'"),
        (Await(active="b"), WHOLE, "for site b to be active"),
        (Await(), None, "for a leader; last seen: no leader"),
    ],
)
def test_await_steps_time_out_naming_the_unmet_condition(
    step: Step, seen: NodeStatus | None, missing: str
) -> None:
    play = Play(seen)
    if not missing:
        step(play.stage)
        return
    with pytest.raises(WaitTimeout, match=missing):
        step(play.stage)


def test_optional_in_sync_wait_logs_its_timeout_and_continues() -> None:
    play = Play(WITHOUT_B2)
    AwaitInSync(required=False)(play.stage)
    assert play.said[-1].startswith("continuing after a timeout: ")
    play.stage.nemesis.inject(Kill("b2"))
    AwaitInSync()(play.stage)
    assert play.said[-1].startswith("replicas in sync: ")


@pytest.mark.parametrize(
    ("looks", "problem", "words"),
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
    looks: list[dict[str, int]],
    problem: type[DrillFailed] | None,
    words: str,
) -> None:
    def statuses(timeout_s: float) -> dict[str, NodeStatus | None]:
        look = looks.pop(0) if len(looks) > 1 else looks[0]
        return {
            name: status(name, commit_index=look[name]) if name in look else None
            for name in ("a1", "a2")
        }

    play = Play()
    monkeypatch.setattr(play.cluster, "statuses", statuses)
    if problem is None:
        ExpectNoCommits("a")(play.stage)
        assert play.said == ["site a commits nothing: a1 at 7, a2 at 6"]
        return
    with pytest.raises(DrillFailed, match=words) as caught:
        ExpectNoCommits("a")(play.stage)
    assert type(caught.value) is problem
    assert play.said == []


def test_observer_logs_each_replica_that_joins_the_in_sync_set() -> None:
    later = leader(peer("a2"), peer("b1", lag=3), peer("b2", lag=90))
    play = Play(leader(peer("a2")), later)
    for _ in range(3):
        play.stage.observer.leader()
    found = [(each.replica, each.lag) for each in play.log.events if isinstance(each, Admitted)]
    assert found == [("b1/db1", 3), ("b2/db2", 90)]
