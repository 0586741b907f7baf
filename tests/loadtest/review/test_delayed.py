"""A slow test machine leaves a failure without a result, instead of failing the design."""

from dataclasses import replace

import msgspec
import pytest

from loadtest.checkers import Verdict
from loadtest.client.history import CoreWait, Stall
from loadtest.drills.verdict import record
from loadtest.evidence.ruling import Ruling
from loadtest.evidence.usage import Limit
from loadtest.review import runner
from loadtest.review.delayed import find_delayed
from loadtest.review.observations import observe
from loadtest.review.scenarios import LEADER
from loadtest.review.summary import Outcome, summarise
from loadtest.review.words import warnings
from tests.loadtest.review.results import plan_of, stored
from tests.loadtest.review.test_runs import PROBE, with_events, with_finding
from tests.loadtest.sample_drill import KILLED_MS, write_sample_drill
from tests.loadtest.timed_history import IDLE, sampled


@pytest.fixture(scope="module")
def healthy(tmp_path_factory):
    folder = write_sample_drill(tmp_path_factory.mktemp("evidence") / "run")
    return with_events(record.read(folder), PROBE)


def with_responses(evidence, move):
    heard = [msgspec.structs.replace(e, heard_ms=move(e.heard_ms)) for e in evidence.history.heard]
    return replace(evidence, history=replace(evidence.history, heard=heard))


def slowed(evidence, added_ms, waiting_share):
    """Slow every response after the fault, on a machine whose threads wait for a core."""
    slow = with_responses(evidence, lambda at_ms: at_ms + added_ms * (at_ms > KILLED_MS))
    wait = CoreWait(0, 1000, 10, 1000, 1000 * waiting_share, 1)
    machine = msgspec.structs.replace(IDLE, waits=(wait,))
    return replace(slow, history=sampled(slow.history, machine))


def judge(evidence):
    found = observe(evidence, [LEADER])
    return Outcome.of([found["leader"]]).tolerated, find_delayed(evidence, [LEADER], found)


def run_review(tmp_path, *attempts):
    plan = plan_of("renewed-3node", attribution=False, chosen_scenarios=("leader",), repeat=1)
    store, left = stored(tmp_path, plan, []), iter(attempts)
    runner.run_missing(store, lambda _: next(left), "a laptop", print)
    assert len(store.runs) == len(attempts)
    return summarise(plan, store.runs)


def test_latency_that_is_mostly_waiting_for_a_core_is_excused(healthy):
    assert judge(slowed(healthy, 600, 0.9)) == (False, {"leader": Limit.MACHINE})


@pytest.mark.parametrize(
    ("added_ms", "waiting_share"),
    [(600, 0), (600, 0.6), (220, 0.2)],
    ids=["idle machine", "still beyond the limit", "just beyond the limit"],
)
def test_latency_of_the_design_itself_stands(healthy, added_ms, waiting_share):
    assert judge(slowed(healthy, added_ms, waiting_share)) == (False, {})


def test_run_within_its_limits_counts_on_any_machine(healthy):
    assert judge(slowed(healthy, 100, 0.9)) == (True, {})


@pytest.mark.parametrize("checker", ["lost_approval", "double_effect"])
def test_delay_never_hides_a_harmed_payment(healthy, checker):
    assert judge(with_finding(slowed(healthy, 600, 0.9), checker, Verdict.FAIL)) == (False, {})


@pytest.mark.parametrize("is_paused", [True, False])
def test_long_downtime_is_excused_only_if_the_generator_stood_still(healthy, is_paused):
    down = with_responses(healthy, lambda at_ms: 19_500 if 13_000 < at_ms < 19_500 else at_ms)
    stalls = (Stall(13_000, 6_400),) if is_paused else ()
    excused = {"leader": Limit.GENERATOR} if is_paused else {}
    assert judge(replace(down, history=replace(down.history, stalls=stalls))) == (False, excused)


def test_review_on_a_slow_machine_is_incomplete_and_says_why(healthy, tmp_path):
    review = run_review(tmp_path, *[slowed(healthy, 600, 0.9)] * 2)
    assert (review.ruling, review.missing) == (Ruling.INCONCLUSIVE, 1)
    assert all("delay explains" in run.problem for run in review.runs)
    assert any("too busy or slow: 2" in each.en for each in warnings(review))


def test_review_passes_if_the_retry_is_within_its_limits(healthy, tmp_path):
    assert run_review(tmp_path, slowed(healthy, 600, 0.9), healthy).ruling is Ruling.PASS


def test_review_fails_a_slow_design_without_a_retry(healthy, tmp_path):
    assert run_review(tmp_path, slowed(healthy, 600, 0)).ruling is Ruling.FAIL
