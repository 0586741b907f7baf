"""Complete simulation runs: each fault profile, single triggered faults and regressions."""

import random
from dataclasses import replace
from functools import cache
from itertools import pairwise

import pytest

from coordinator.configuration import majority
from coordinator.monitor.settings import Mode, Switching
from loadtest.checkers import Finding, Verdict
from loadtest.verification.simulator import run
from loadtest.verification.simulator.events import (
    EventKind,
    Observation,
    ProtocolPoint,
    SimEvent,
    Step,
)
from loadtest.verification.simulator.faults import scenarios
from loadtest.verification.simulator.faults.acquirer_plans import generate_acquirer_plan
from loadtest.verification.simulator.faults.generator import (
    FAST_TIMINGS,
    PROFILES,
    generate_plan,
    profile_of,
)
from loadtest.verification.simulator.faults.scenarios import Scenario
from loadtest.verification.simulator.network import LinkProfile
from loadtest.verification.simulator.plan import (
    SLOW_TIMINGS,
    At,
    DiskProfile,
    EtcdProfile,
    Fault,
    FaultKind,
    Plan,
    Setup,
    Target,
    Trigger,
    earliest,
)
from loadtest.verification.simulator.run import RunResult, run_plan
from loadtest.verification.simulator.world import World
from node.settings import Limits

SITES = {"a": ("a1", "a2", "a3"), "b": ("b1", "b2", "b3")}


@cache
def run_in_this_process(seed: int) -> RunResult:
    """Simulate `seed` once for all tests that patch nothing."""
    (result,) = run.run_many([seed], jobs=1)
    return result


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(seed, id=profile_of(seed).name, marks=pytest.mark.soak if seed else ())
        for seed in range(len(PROFILES))
    ],
)
def test_simulation_of_each_fault_profile_recovers_without_violation(seed: int) -> None:
    """Simulations with random faults recover, approve payments and pass every consistency check."""
    outcome = run_in_this_process(seed)
    assert outcome.violation is None
    assert not outcome.excused
    assert {str(finding.verdict) for finding in outcome.findings} == {"pass"}
    assert all(finding.looked_at for finding in outcome.findings)
    assert outcome.counts["ok"] > 0


@pytest.mark.soak
def test_parallel_and_serial_runs_produce_the_same_traces() -> None:
    serial = [run_in_this_process(seed).trace for seed in range(9)]
    assert [result.trace for result in run.run_many(range(9), jobs=2)] == serial


@pytest.mark.soak(ci=True)
def test_cluster_that_never_recovers_violates_liveness(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A simulation fails if no payment settles after the faults should have ended."""

    def cut_all_links_instead_of_healing(world: World) -> None:
        every = world.network.hosts
        world.network.cut_links(world.network.between(every, every), "for good")
        world.emit(EventKind.PHASE, "the world", "calm")

    monkeypatch.setattr(World, "heal", cut_all_links_instead_of_healing)
    plan = generate_plan(0)
    outcome = run_plan(
        replace(plan, setup=replace(plan.setup, liveness_ms=3_000.0, lasting_rounds=0))
    )
    assert outcome.violation is not None
    assert outcome.violation.invariant == "6 liveness"
    assert "no payment was settled" in outcome.violation.words


@pytest.mark.soak(ci=True)
def test_simulation_reports_a_failed_checker_as_a_violation(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    found = Finding("lost_approval", "?", Verdict.FAIL, 9, ("k1 is not there",))
    monkeypatch.setattr(run, "run_checkers", lambda evidence: (found,))
    violation = run_plan(generate_plan(0)).violation
    assert violation is not None
    assert (violation.invariant, violation.words) == ("lost_approval", "k1 is not there")


# --- one triggered fault


def run_scenario(opening: Scenario, inject: Fault) -> RunResult:
    """Simulate scenario `opening` with the fault `inject`, and assert that no invariant fails.

    The scenario must reach the fault's trigger.
    """
    setup = Setup(
        SITES,
        2,
        FAST_TIMINGS,
        Limits(batch_commands=64, entries_in_memory=12, log_keep_entries=4),
        terminals=4,
        rate=40.0,
        safety_ms=7_000.0,
    )
    assert isinstance(inject.when, Trigger)
    point = inject.when.point
    scene = (*opening(random.Random(3), FAST_TIMINGS, 2_000.0), inject)
    outcome = run_plan(Plan(1, "one scene", setup, scene))
    assert outcome.violation is None
    assert outcome.met[point, inject.what]
    return outcome


@pytest.mark.soak
def test_W2_invariants_hold_when_an_election_winner_misses_a_site_switchover() -> None:
    """No payment is lost or doubled if the active site changes while a new leader is cut off."""
    jump = Fault(
        Trigger(ProtocolPoint.OVERTAKEN), FaultKind.CLOCK_JUMP, Target.CUED, 400, magnitude=2_000
    )
    outcome = run_scenario(scenarios.overtaken, jump)
    assert outcome.counts["site switch"]


@pytest.mark.soak
@pytest.mark.parametrize(
    ("opening", "trigger"),
    [
        (scenarios.leader_gone, Trigger(ProtocolPoint.CAMPAIGN)),
        (scenarios.site_to_drop, Trigger(ProtocolPoint.STARTING)),
        (scenarios.handover_amid_eviction, Trigger(ProtocolPoint.DRAINING)),
        (scenarios.empty_rejoin, Trigger(ProtocolPoint.SNAPSHOT_WANTED)),
        (scenarios.switch, Trigger(ProtocolPoint.SWITCH_SENT)),
    ],
)
def test_invariants_hold_when_an_etcd_response_is_lost_mid_operation(
    opening: Scenario, trigger: Trigger
) -> None:
    """No payment is lost or doubled if etcd's response is lost during a cluster operation."""
    unheard = Fault(trigger, FaultKind.UNHEARD, Target.ETCD, 800)
    assert run_scenario(opening, unheard).counts["etcd answer lost"]


@pytest.mark.soak
def test_X4_invariants_hold_when_etcds_response_to_a_site_promotion_is_lost() -> None:
    """A forced site failover completes with no consistency violation if etcd's reply is lost.

    The delay places the fault after the last read of etcd, as the promotion is sent.
    """
    unheard = Fault(
        Trigger(ProtocolPoint.FENCED, nth=6, after_ms=24), FaultKind.UNHEARD, Target.ETCD, 800
    )
    assert run_scenario(scenarios.promotion, unheard).counts["promotion with loss"]


@pytest.mark.soak
@pytest.mark.parametrize(
    "what",
    [
        FaultKind.CRASH,
        FaultKind.PAUSE,
        FaultKind.CUT_OFF,
        FaultKind.LOSE_DISK,
        FaultKind.DISK_FULL,
        FaultKind.LEASE_ENDS,
    ],
)
def test_invariants_hold_when_a_fault_hits_during_snapshot_installation(what: FaultKind) -> None:
    """No payment is lost or doubled if a fault hits a node while it installs a snapshot."""
    inject = Fault(Trigger(ProtocolPoint.SNAPSHOT_INSTALLING), what, Target.CUED, 400)
    run_scenario(scenarios.empty_rejoin, inject)


# --- repeated CPU stalls of 50 ms to 2 s


def run_with_cpu_starvation(seed: int, *faults: Fault) -> list[Observation]:
    """Run with all processes starved of CPU, and return the fault phase's observations."""
    observed: list[Observation] = []
    setup = Setup(SITES, 2, safety_ms=24_000)
    busy = Fault(At(3_000), FaultKind.BUSY, Target.EVERYTHING, 20_000, magnitude=2_000)
    outcome = run_plan(Plan(seed, "a busy machine", setup, (busy, *faults)), [observed.append])
    assert outcome.violation is None
    assert outcome.counts["ok"] > 0
    return [each for each in observed if each.at_ms < setup.safety_ms]


def first_serving_steps(observed: list[Observation]) -> dict[int, Step]:
    """Return, by epoch, the step in which its leader began to serve."""
    found: dict[int, Step] = {}
    for each in observed:
        if isinstance(each, Step) and each.after.phase is ProtocolPoint.SERVING:
            found.setdefault(each.after.epoch, each)
    return found


def events_of(observed: list[Observation], *kinds: EventKind) -> list[SimEvent]:
    """Return the observed simulator events of the given kinds."""
    return [each for each in observed if isinstance(each, SimEvent) and each.kind in kinds]


@pytest.mark.soak
@pytest.mark.parametrize("seed", [3, 5])
def test_T2_leader_is_not_replaced_when_all_processes_are_cpu_starved(seed: int) -> None:
    observed = run_with_cpu_starvation(seed)
    assert len(events_of(observed, EventKind.PAUSE)) > 9 * 10  # nine processes
    assert len(first_serving_steps(observed)) == 1
    assert events_of(observed, EventKind.SITE_SWITCHED) == []


@pytest.mark.soak
@pytest.mark.parametrize("seed", [3, 5])
def test_killed_leader_is_replaced_promptly_under_cpu_starvation(seed: int) -> None:
    observed = run_with_cpu_starvation(
        seed, Fault(At(8_000), FaultKind.CRASH, Target.LEADER, 10_000)
    )
    (killed,) = events_of(observed, EventKind.CRASH)
    _, heir = first_serving_steps(observed).values()
    had_ms = 0.0
    turns = [
        each
        for each in events_of(observed, EventKind.PAUSE, EventKind.WAKE)
        if each.who == heir.node
    ]
    for wake, pause in pairwise(turns):
        if wake.kind is EventKind.WAKE:
            had_ms += max(0.0, min(pause.at_ms, heir.at_ms) - max(wake.at_ms, killed.at_ms))
    # Suspicion is stretched up to twice.
    assert 0 < had_ms <= 2 * SLOW_TIMINGS.suspicion_ms + 200
    assert events_of(observed, EventKind.SITE_SWITCHED) == []


# --- regressions, as explicit plans because a seed's plan changes with the generator


@pytest.mark.soak(ci=True)
def test_exited_leader_process_does_not_keep_leading_after_its_node_restarts() -> None:
    """A leader process that has exited takes no further action in the simulation.

    A refused connection must not be delivered to the driver of a process that has exited.
    """
    setup = Setup(
        {"a": ("a1", "a2")},
        copies_min=2,
        timings=FAST_TIMINGS,
        limits=Limits(batch_commands=4, batch_interval_ms=2.0),
        switching=Switching(
            mode=Mode.MANUAL, probe_ms=100, probe_deadline_ms=200, agree_ms=500, fresh_ms=700
        ),
        profile=LinkProfile(late=0.0),
        disk=DiskProfile(stall=0.0),
        etcd=EtcdProfile(answer_lost=0.0, late=0.0),
        terminals=1,
        rate=1.0,
        safety_ms=5900,
    )
    drift = Fault(
        Trigger(ProtocolPoint.STARTING, 1, 0, 4252),
        FaultKind.CLOCK_DRIFT,
        Target.CUED,
        12,
        magnitude=-0.05,
    )
    crash = Fault(At(4400), FaultKind.CRASH, Target.LEADER, 1000)
    outcome = run_plan(Plan(20307, "takeover", setup, (drift, crash)))
    assert outcome.violation is None
    assert not outcome.excused


# --- the plan generator


@pytest.mark.soak(ci=True)
def test_generated_plans_are_valid_and_cover_every_fault_target_and_trigger() -> None:
    """Random simulation plans are valid, and together use every fault type, target and trigger."""
    plans = [generate_plan(seed) for seed in range(1_000)]
    assert plans[7] == generate_plan(7)
    sizes = set()
    for plan in plans:
        setup = plan.setup
        sizes.add(tuple(len(nodes) for nodes in setup.sites.values()))
        assert sum(majority(len(nodes)) for nodes in setup.sites.values()) >= setup.copies_min
        assert setup.safety_ms <= 30_000
        assert all(1_400 <= earliest(each.when) < setup.safety_ms for each in plan.faults)
    assert sizes == {(3,), (3, 3), (2, 2), (3, 1), (2, 1)}
    plans += [generate_acquirer_plan(seed) for seed in range(100)]
    faults = [fault for plan in plans for fault in plan.faults]
    assert {fault.what for fault in faults} == set(FaultKind)
    assert {fault.target for fault in faults} == set(Target)
    whens = [fault.when for fault in faults]
    assert {when.point for when in whens if isinstance(when, Trigger)} == set(ProtocolPoint)
