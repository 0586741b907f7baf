"""Simulations with acquirers: the design's failing variants, the excuses and the plans."""

from collections import Counter
from dataclasses import replace

import pytest
from click.testing import CliRunner

from loadtest.checkers.acquirer_books import Discrepancy, Kind
from loadtest.cli import simulate
from loadtest.verification.mutants import acquirers
from loadtest.verification.mutants.mutant import Mutant, applied
from loadtest.verification.simulator import run, shrink
from loadtest.verification.simulator.checks.acquirer_checks import CHECKER, find_excuse
from loadtest.verification.simulator.events import EventKind, ProtocolPoint
from loadtest.verification.simulator.faults.acquirer_plans import generate_acquirer_plan
from loadtest.verification.simulator.faults.generator import FAST_TIMINGS
from loadtest.verification.simulator.hosts.acquirer_observer import Committed, PaymentTrace
from loadtest.verification.simulator.hosts.context import SimContext
from loadtest.verification.simulator.plan import (
    AcquirerProfile,
    AcquirerSetup,
    At,
    Fault,
    FaultKind,
    Plan,
    Setup,
    Target,
    Trigger,
)
from loadtest.verification.simulator.run import RunResult, ViolationRecord, run_plan
from loadtest.verification.simulator.world import World
from node.acquirers import policy
from node.replication.log import Entry
from node.settings import Acquirer
from tests.node.storage.parts import sale

SEED = 1
REVERSE_AGAIN_MS = 200


def plan_with(*faults: Fault, repeats: bool = False, remembers: bool = True) -> Plan:
    """Return a short run of three nodes and one acquirer that has no faults of its own."""
    settings = Acquirer(
        "cards", "", ("CREDIT",), (), repeats, remembers, 800, reverse_again_ms=REVERSE_AGAIN_MS
    )
    setup = Setup(
        {"a": ("a1", "a2", "a3")},
        2,
        FAST_TIMINGS,
        terminals=4,
        safety_ms=2_600,
        liveness_ms=3_000,
        acquirers=(AcquirerSetup(settings),),
    )
    return Plan(SEED, "acquirers", setup, faults)


def fault_at(point: ProtocolPoint, what: FaultKind) -> Fault:
    """Return a fault of 1.2 s for the first node that reaches `point` after the first second."""
    return Fault(Trigger(point, since_ms=1_000), what, Target.CUED, 1_200)


KILLED_AFTER_SENDING = fault_at(ProtocolPoint.PAYMENT_SENT, FaultKind.CRASH)


def run_mutant(mutant: Mutant, plan: Plan) -> ViolationRecord:
    """Run a plan with a mutant, and return the violation that it must cause."""
    with applied(mutant):
        violation = run_plan(plan).violation
    assert violation is not None
    return violation


def run_healthy(plan: Plan) -> Counter[str]:
    """Run a plan that must pass without any excuse, and return its event counts."""
    result = run_plan(plan)
    assert (result.violation, result.excused) == (None, "")
    assert not [kind for kind in result.counts if kind.startswith("excused")]
    return result.counts


@pytest.mark.soak(ci=True)
def test_Q1_checker_finds_a_charge_without_a_sale_if_sent_before_the_commit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    plan = plan_with(
        Fault(At(1_000), FaultKind.DUMB, Target.LEADER, 300),
        Fault(At(1_150), FaultKind.CRASH, Target.LEADER, 1_000),
    )
    run_healthy(plan)
    assert run_mutant(acquirers.sent_before_commit, plan).invariant == "Q1"
    monkeypatch.setattr(SimContext, "report_violation", lambda *_: None)  # leave it to the books
    violation = run_mutant(acquirers.sent_before_commit, plan)
    assert violation.invariant == CHECKER
    assert Kind.CHARGED_WITHOUT_SALE in violation.words


@pytest.mark.soak(ci=True)
def test_Q5_checker_finds_a_double_charge_if_repeated_without_duplicate_detection() -> None:
    plan = plan_with(KILLED_AFTER_SENDING)
    assert run_healthy(plan)[EventKind.ORPHAN_GIVEN_UP]
    violation = run_mutant(acquirers.orphan_always_repeated, plan)
    assert violation.invariant == CHECKER
    assert Kind.CHARGED_TWICE in violation.words


@pytest.mark.soak(ci=True)
def test_Q6_checker_finds_a_charge_after_its_reversal_if_a_forgetful_acquirer_is_trusted() -> None:
    plan = plan_with(fault_at(ProtocolPoint.PENDING, FaultKind.PAUSE), remembers=False)
    counts = run_healthy(plan)
    assert counts[EventKind.SENT_WHEN_DEPOSED]
    assert counts[EventKind.REVERSAL_OVERTOOK]
    assert counts[EventKind.LATE_APPROVAL]
    violation = run_mutant(acquirers.early_reversal_trusted, plan)
    assert violation.invariant == CHECKER
    assert Kind.DECLINED_BUT_CHARGED in violation.words


def test_skipped_echoes_keep_alives_and_sign_offs_cost_no_payment() -> None:
    plan = plan_with()
    profile = AcquirerProfile(skipped_echoes=0.5, keep_alives=0.2, sign_offs=0.1)
    acquirer = AcquirerSetup(plan.setup.acquirers[0].settings, profile)
    counts = run_healthy(replace(plan, setup=replace(plan.setup, acquirers=(acquirer,))))
    assert counts[EventKind.ACQUIRER_FAULT]
    assert counts[EventKind.APPROVAL_RECEIVED]
    assert not counts[EventKind.GIVEN_UP]


def test_Q5_failover_gives_up_no_payment_if_the_acquirer_detects_duplicates() -> None:
    counts = run_healthy(plan_with(KILLED_AFTER_SENDING, repeats=True))
    assert counts[EventKind.REPEATED_AFTER_FAILOVER]
    assert not counts[EventKind.ORPHAN_GIVEN_UP] + counts[EventKind.GIVEN_UP]


@pytest.mark.soak(ci=True)
def test_Q8_rejected_messages_reach_the_books_unless_a_mutant_drops_them() -> None:
    plan = plan_with(
        Fault(At(600), FaultKind.ACQUIRER_REJECTS, Target.ACQUIRER, 1_400, magnitude=1.0),
        Fault(At(2_100), FaultKind.ACQUIRER_CUTOVER, Target.ACQUIRER, 400, magnitude=1.0),
    )
    counts = run_healthy(plan)
    assert counts[EventKind.HELD]
    assert counts[EventKind.RESENT] + counts[EventKind.DISMISSED]
    assert run_mutant(acquirers.rejected_message_dropped, plan).invariant == "Q8"


def test_error_in_an_acquirer_task_fails_the_run(monkeypatch: pytest.MonkeyPatch) -> None:
    """A real node only logs such an error."""
    monkeypatch.setattr(policy, "result_of_response", lambda *_, **__: {}["missing"])
    violation = run_plan(plan_with()).violation
    assert violation is not None
    assert (violation.invariant, "KeyError" in violation.words) == ("defect", True)


PAYMENT_ENTRY, FOLLOW_UP_ENTRY = Entry(1, 1, b"", b"payment"), Entry(1, 2, b"", b"follow-up")


def world_with_payment(*reversed_ms: float, remembers: bool = False) -> tuple[World, PaymentTrace]:
    """Return a world whose acquirer reversed the payment R1 then, and charged it at 900 ms."""
    world = World(SEED, plan_with(remembers=remembers).setup)
    causes = {PAYMENT_ENTRY.hash, FOLLOW_UP_ENTRY.hash}
    trace = PaymentTrace(
        Committed(sale(1), PAYMENT_ENTRY, 0), causes, [*reversed_ms], charged_ms=900.0
    )
    world.acquirer_observer.payments["R1"] = trace
    return world, trace


def excuses_for(world: World, rrn: str = "R1") -> dict[Kind, EventKind]:
    """Return the excuse of each kind of discrepancy that has one for this payment."""
    found = {kind: find_excuse(world, Discrepancy(kind, "cards", rrn, "", 1)) for kind in Kind}
    return {kind: excuse for kind, excuse in found.items() if excuse is not None}


CHARGED_LATE = (Kind.CHARGED_WITHOUT_SALE, Kind.CHARGED_AFTER_REVERSAL, Kind.DECLINED_BUT_CHARGED)


def test_Q6_charge_after_both_reversals_is_excused_if_no_node_received_its_approval() -> None:
    world, _ = world_with_payment(0.0, REVERSE_AGAIN_MS)
    assert excuses_for(world) == dict.fromkeys(CHARGED_LATE, EventKind.EXCUSED_UNHEARD)
    assert excuses_for(world, "R2") == {}


def test_Q6_received_late_approval_is_excused_only_once_its_receiver_has_crashed() -> None:
    world, trace = world_with_payment(0.0, REVERSE_AGAIN_MS)
    trace.approval_receivers.append(world.operator.loop)
    assert excuses_for(world) == {}
    world.operator.loop.alive = False
    assert excuses_for(world) == dict.fromkeys(CHARGED_LATE, EventKind.EXCUSED_CRASHED)


@pytest.mark.parametrize(
    ("reversed_ms", "remembers"),
    [
        pytest.param((), False, id="no reversal"),
        pytest.param((0.0,), False, id="one reversal"),
        pytest.param((0.0, 10.0), False, id="second reversal too soon"),
        pytest.param((0.0, 1_000.0), False, id="second reversal after the charge"),
        pytest.param((0.0, REVERSE_AGAIN_MS), True, id="acquirer remembers reversals"),
    ],
)
def test_Q6_charge_is_not_excused_if_the_rules_prevent_it(
    reversed_ms: tuple[float, ...], remembers: bool
) -> None:
    world, _ = world_with_payment(*reversed_ms, remembers=remembers)
    assert excuses_for(world) == {}


@pytest.mark.parametrize(
    ("discarded", "excuse", "kinds"),
    [
        (
            PAYMENT_ENTRY,
            EventKind.EXCUSED_DISCARDED,
            (Kind.CHARGED_WITHOUT_SALE, Kind.CHARGED_AFTER_REVERSAL, Kind.AMOUNTS_DIFFER),
        ),
        (
            FOLLOW_UP_ENTRY,
            EventKind.EXCUSED_FOLLOW_UP,
            (Kind.SALE_WITHOUT_CHARGE, Kind.APPROVED_BUT_NOT_CHARGED, Kind.AMOUNTS_DIFFER),
        ),
        (Entry(1, 3, b"", b"unrelated"), None, ()),
    ],
    ids=["payment", "follow-up", "unrelated entry"],
)
def test_forced_failover_excuses_only_the_differences_that_the_discarded_entry_explains(
    discarded: Entry, excuse: EventKind | None, kinds: tuple[Kind, ...]
) -> None:
    world, _ = world_with_payment()
    world.invariants.given_up[discarded.hash] = discarded
    assert excuses_for(world) == dict.fromkeys(kinds, excuse)


def test_generated_plans_have_every_combination_of_acquirer_guarantees() -> None:
    plans = [generate_acquirer_plan(seed) for seed in range(30)]
    assert plans[7] == generate_acquirer_plan(7)
    drawn = [each.settings for plan in plans for each in plan.setup.acquirers]
    assert len({(each.repeats, each.remembers_reversals) for each in drawn}) == 4


def test_shrinking_removes_a_spare_acquirer_and_its_background_faults() -> None:
    plan = plan_with()
    noisy = replace(plan.setup.acquirers[0], profile=AcquirerProfile(errors=0.1))
    plan = replace(plan, setup=replace(plan.setup, acquirers=(noisy, noisy)))
    smallest = shrink.shrink(plan, lambda smaller: True, 100)
    assert [each.profile for each in smallest.setup.acquirers] == [AcquirerProfile()]


def test_sim_command_reproduces_a_failure_with_acquirers(monkeypatch: pytest.MonkeyPatch) -> None:
    failed = ViolationRecord(CHECKER, "charged twice", 0.0)
    monkeypatch.setattr(run, "run_plan", lambda plan: RunResult(plan, failed))
    result = CliRunner().invoke(simulate.sim, ["--acquirers", "--seeds", "1", "--jobs", "1"])
    assert result.exit_code == 1
    assert "kessai sim --acquirers --seed 1 --shrink" in result.output


@pytest.mark.soak
def test_seed_with_acquirers_produces_the_same_trace_in_another_process() -> None:
    (elsewhere,) = run.run_many([SEED], jobs=2, acquirers=True)
    assert elsewhere.violation is None
    assert elsewhere.counts[EventKind.PAYMENT_SENT]
    assert run.run_seed(SEED, acquirers=True).trace == elsewhere.trace
