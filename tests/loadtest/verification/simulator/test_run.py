"""Running many seeds, the `kessai sim` command, shrinking and the run log."""

import itertools
import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace

import pytest
from click.testing import CliRunner, Result

from loadtest.cli import simulate
from loadtest.verification.simulator import run, shrink
from loadtest.verification.simulator.events import Listener, ProtocolPoint
from loadtest.verification.simulator.faults.generator import FAST_TIMINGS, generate_plan
from loadtest.verification.simulator.plan import (
    At,
    EtcdProfile,
    Fault,
    FaultKind,
    Plan,
    Setup,
    Target,
    Trigger,
)
from loadtest.verification.simulator.run import SIMULATOR_ERROR, RunResult, ViolationRecord
from loadtest.verification.simulator.run_log import run_log
from loadtest.verification.simulator.world import World
from node.health import detector

BAD = ViolationRecord("agreement", "a2 applies another entry 17", 1234.0)


def fake_run_seed(seed: int, **options: bool) -> RunResult:
    """Return a result without simulating. Every tenth seed has a violation."""
    violation = BAD if seed % 10 == 0 else None
    return RunResult(generate_plan(seed), violation, counts=Counter(ok=seed))


def test_no_simulation_starts_after_the_time_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = itertools.count(0.0, 10.0)
    monkeypatch.setattr(run, "run_seed", fake_run_seed)
    monkeypatch.setattr("time.monotonic", lambda: next(clock))
    assert len(list(run.run_many(itertools.count(1), jobs=1, minutes=1))) == 5


def test_simulator_exception_is_reported_as_a_violation(monkeypatch: pytest.MonkeyPatch) -> None:
    """A crash of the simulator itself is reported as a failed run that names the exception."""

    def broken(plan: Plan, listeners: Sequence[Listener] = ()) -> RunResult:
        raise KeyError("a4")

    monkeypatch.setattr(run, "run_plan", broken)
    violation = run.run_seed(3).violation
    assert violation is not None
    assert violation.invariant == SIMULATOR_ERROR
    assert "KeyError: 'a4'" in violation.words


def plan_with_slow_follower() -> Plan:
    """Return a plan that evicts a slow follower, whose probation outlasts the liveness limit."""
    sites = {"a": ("a1", "a2"), "b": ("b1", "b2")}
    setup = Setup(sites, 1, FAST_TIMINGS, terminals=3, rate=8, safety_ms=5_000, liveness_ms=2_000)
    slow = Fault(At(1_000), FaultKind.DISK_SLOW, Target.STANDBY, magnitude=60.0)
    return Plan(1, "slow follower", setup, (slow,))


@pytest.mark.soak
def test_S7_liveness_check_waits_for_a_node_on_probation() -> None:
    result = run.run_plan(plan_with_slow_follower())
    assert result.violation is None
    assert result.virtual_ms > result.plan.setup.safety_ms + detector.PROBATION_MS[0]


@pytest.mark.soak
def test_S7_liveness_check_fails_if_probation_never_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(detector, "PROBATION_MS", (float("inf"),) * 2)
    violation = run.run_plan(plan_with_slow_follower()).violation
    assert violation is not None
    assert (violation.invariant, "not in sync" in violation.words) == (run.LIVENESS, True)


def test_shrunk_fault_plan_violates_the_same_invariant_as_the_original(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Minimising a failing simulation keeps the same failure, not merely any failure.

    Without faults the plan violates another invariant, so one fault must remain.
    """

    def fake_run_plan(plan: Plan, listeners: Sequence[Listener] = ()) -> RunResult:
        return RunResult(
            plan, ViolationRecord("agreement" if plan.faults else "6 liveness", "", 0.0)
        )

    monkeypatch.setattr(shrink, "run_plan", fake_run_plan)
    plan = next(each for each in map(generate_plan, itertools.count(1)) if len(each.faults) > 2)
    assert len(shrink.minimise(plan, "agreement", 200).faults) == 1


# -- the command ----------------------------------------------------------------------------------


def sim(*arguments: str) -> Result:
    """Invoke the `sim` command with `arguments`, and return its result."""
    return CliRunner().invoke(simulate.sim, arguments)


def test_sim_command_prints_totals_and_how_to_reproduce_a_violation(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(run, "run_seed", fake_run_seed)
    good = sim("--from", "1", "--seeds", "9", "--jobs", "1")
    assert good.exit_code == 0
    assert "ok 45\n" in good.output
    assert "9 runs, and nothing was violated" in good.output
    bad = sim("--from", "1", "--seeds", "12", "--jobs", "1")
    assert bad.exit_code == 1
    words = "VIOLATION of agreement, seed 10, at 1.234 s: a2 applies another entry 17"
    assert words in bad.output
    assert "kessai sim --seed 10 --shrink" in bad.output
    assert "1 of 12 runs violated" in bad.output


def test_sim_command_exits_with_1_and_prints_the_violation_of_a_single_seed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def fake_run_plan(plan: Plan, listeners: Sequence[Listener] = ()) -> RunResult:
        return RunResult(plan, BAD)

    monkeypatch.setattr(shrink, "run_plan", fake_run_plan)
    monkeypatch.setattr(simulate, "run_plan", fake_run_plan)
    result = sim("--seed", "7", "--shrink")
    assert result.exit_code == 1
    assert result.output.startswith("seed 7, profile ")
    assert "VIOLATION of agreement, seed 7" in result.output
    monkeypatch.setattr(simulate, "run_plan", lambda plan, listeners=(): RunResult(plan, None))
    assert sim("--seed", "7").exit_code == 0


# --- shrinking ----------------------- ------------------------------------------------------------

CULPRIT = Fault(Trigger(ProtocolPoint.WON, 2, 31.5, 4_000), FaultKind.CRASH, Target.CUED, 900)
OTHER = Fault(At(5_250), FaultKind.ETCD_AWAY, Target.ETCD, 400)


def _plan(*faults: Fault) -> Plan:
    """Return the fault plan of seed 10, with `faults` inserted in the middle."""
    original = generate_plan(10)
    assert len(original.faults) > 4
    return replace(original, faults=(*original.faults[:3], *faults, *original.faults[3:]))


def _has_fault(plan: Plan, what: FaultKind, point: ProtocolPoint | None = None) -> bool:
    """Whether the plan has a fault of kind `what`, triggered at `point` if one is given."""
    return any(
        fault.what is what
        and (point is None or (isinstance(fault.when, Trigger) and fault.when.point is point))
        for fault in plan.faults
    )


def test_shrinking_keeps_only_the_faults_needed_to_fail() -> None:
    """Minimising a failing simulation removes every fault that the failure does not need."""

    def fails(plan: Plan) -> bool:
        return _has_fault(plan, FaultKind.CRASH, ProtocolPoint.WON) and _has_fault(
            plan, FaultKind.ETCD_AWAY
        )

    small = shrink.shrink(_plan(CULPRIT, OTHER), fails, 2_000)
    left, other = small.faults
    assert left == Fault(Trigger(ProtocolPoint.WON), FaultKind.CRASH, Target.CUED, left.for_ms)
    assert other.what is FaultKind.ETCD_AWAY
    assert left.for_ms <= 20
    assert sum(len(nodes) for nodes in small.setup.sites.values()) == 1
    assert small.setup.terminals == 1


def test_shrinking_keeps_the_cluster_settings_needed_to_fail() -> None:
    """Minimising a failing simulation keeps the sites and packet loss that cause the failure."""

    def fails(plan: Plan) -> bool:
        return len(plan.setup.sites.get("b", ())) >= 1 and plan.setup.profile.loss > 0

    original = _plan(CULPRIT)
    lossy = replace(
        original, setup=replace(original.setup, profile=replace(original.setup.profile, loss=0.1))
    )
    small = shrink.shrink(lossy, fails, 2_000)
    assert small.faults == ()
    assert {site: len(nodes) for site, nodes in small.setup.sites.items()} == {"a": 1, "b": 1}
    assert small.setup.profile.loss == 0.1


def test_fault_plan_shrinking_stays_within_its_simulation_budget() -> None:
    """Minimising a failing simulation runs no more simulations than it is allowed."""
    asked = []

    def fails(plan: Plan) -> bool:
        asked.append(plan)
        return len(asked) % 3 == 0

    small = shrink.shrink(_plan(CULPRIT, OTHER), fails, 17)
    assert len(asked) == 17
    assert small in asked


def test_plan_shrinking_keeps_enough_nodes_for_the_minimum_replica_count() -> None:
    """Minimising a failing simulation never leaves fewer nodes than the required copies."""
    original = _plan()
    cautious = replace(original, setup=replace(original.setup, copies_min=2))
    small = shrink.shrink(cautious, lambda plan: True, 2_000)
    assert {site: len(nodes) for site, nodes in small.setup.sites.items()} == {"a": 2}


# --- the run log ---- -----------------------------------------------------------------------------


@pytest.mark.soak(ci=True)
def test_run_log_shows_election_and_failover_steps_in_order() -> None:
    """A simulation's text log shows election, leader crash, re-election and rejoin in order."""
    lines: list[str] = []
    etcd = EtcdProfile(answer_lost=0.0, late=0.0)
    world = World(
        7,
        Setup({"a": ("a1", "a2", "a3")}, 2, etcd=etcd),
        [lambda told: lines.extend(run_log(told))],
    )
    world.begin()
    world.run(2_000)
    world.nodes["a1"].crash()
    world.run(6_000)
    heir = world.leader()
    world.nodes["a1"].start()
    world.run(9_000)
    world.close()
    told = "\n".join(line[11:] for line in lines)
    for words in (
        f"a1 asks {heir} to promise epoch 6",
        f"{heir} promises epoch 6 to a1: its log ends at 0 of epoch 0",
        "a1 serving: epoch 6 from index 1",
        "a1 crash",
        f"{heir} campaign: a1 (refuses connections|silent [0-9]+ ms), agreed by 2",
        f"{heir} serving: epoch ",
        f"{heir} set-change: completed: evict a1",
        f"{heir} set-change: completed: admit a1",
    ):
        found = re.search(f"^{words}", told, re.MULTILINE)
        assert found, (words, told)
        told = told[found.end() :]
