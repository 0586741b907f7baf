"""Runs simulations, singly or in parallel.

The safety phase injects faults and checks invariants after every step. Payments must then meet
their deadline with only a sufficient set of processes healed. The liveness phase clears all faults
and requires, within a time limit, a successful payment, every node in sync and identical logs.
Finally the drills' checkers compare the terminals' history with the ledgers.

A run depends only on its seed, not on the number of worker processes.

The time limit of the liveness phase is 15 s. A node whose readmission is deferred gets 50 s more.
"""

import signal
import time
import traceback
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import islice, takewhile
from multiprocessing import get_context
from typing import Final

from loadtest.checkers import Finding, Verdict, run_checkers
from loadtest.checkers.double_effect import reissued_references
from loadtest.client.history import SETTLED, ResultRecord
from loadtest.verification.simulator.checks import acquirer_checks, final_checks, ledger_time
from loadtest.verification.simulator.checks.lasting_faults import LastingFaults
from loadtest.verification.simulator.events import EventKind, Listener, Observation, Step
from loadtest.verification.simulator.faults.acquirer_plans import generate_acquirer_plan
from loadtest.verification.simulator.faults.generator import generate_plan
from loadtest.verification.simulator.faults.nemesis import CoveragePair, FaultScheduler
from loadtest.verification.simulator.faults.retention_plans import with_retention
from loadtest.verification.simulator.hosts.acquirer_probes import HeldMessageOperator
from loadtest.verification.simulator.invariants import Violation
from loadtest.verification.simulator.loop import UnhandledError
from loadtest.verification.simulator.plan import Plan
from loadtest.verification.simulator.world import World, why_unrecoverable

_POLL_MS: Final = 250.0

SIMULATOR_ERROR: Final = "fault in the simulator"
"""The invariant name reported when the simulator itself raises an exception."""

_RUNS_PER_WORKER: Final = 8
"""Seeds submitted to the pool at a time, per worker."""

_PROBATION_ALLOWANCE_MS: Final = 50_000.0
"""The extra time for a slow node to be readmitted. Its probation is 40 s after two relapses."""

LIVENESS: Final = "6 liveness"
"""The name of the invariant that the cluster recovers in time."""

_NEEDS_A_LEADER: Final = "lost_approval"
"""This checker reads the ledgers, which are only up to date once there is a leader."""


@dataclass(frozen=True, slots=True)
class ViolationRecord:
    """The invariant that a run violated, with the message and virtual time."""

    invariant: str
    words: str
    at_ms: float


@dataclass(frozen=True, slots=True)
class RunResult:
    """The result and statistics of one simulation run.

    `excused` says why recovery was not required, if so. `trace` is a hash of all events. `counts`
    tallies events by kind, and `met` injected faults by protocol point. `exemption` says why the
    cluster did not have to serve while faults lasted, and `rounds` counts the times that it did.
    """

    plan: Plan
    violation: ViolationRecord | None
    excused: str = ""
    findings: tuple[Finding, ...] = ()
    trace: str = ""
    events: int = 0
    virtual_ms: float = 0.0
    counts: Counter[str] = field(default_factory=Counter)
    met: Counter[CoveragePair] = field(default_factory=Counter)
    exemption: str = ""
    rounds: Counter[str] = field(default_factory=Counter)


def run_plan(plan: Plan, listeners: Sequence[Listener] = ()) -> RunResult:
    """Simulate one cluster setup and fault schedule; return any violation in the result."""
    counts: Counter[str] = Counter()
    world = World(plan.seed, plan.setup, (*listeners, partial(_count, counts)))
    scheduler = FaultScheduler(world, plan.faults)
    findings: tuple[Finding, ...] = ()
    lasting = LastingFaults(world)
    violated, excused, exemption = None, "", ""
    try:
        world.begin()
        world.run(plan.setup.safety_ms)
        exemption = lasting.check() or ""
        excused = why_unrecoverable(world)
        has_recovered = _check_liveness(world, excused)
        if words := final_checks.window_violation(world):
            raise Violation("service windows", words)
        ledger_time.check_order(world)
        evidence = final_checks.collect_evidence(world)
        findings = run_checkers(evidence)
        _raise_on_findings(findings, excused)
        if world.acquirers and has_recovered:
            acquirer_checks.check_books(world, evidence)
        # The evidence leaves out the responses that a forced failover discarded.
        is_all_lost = excused and not any(ledger.in_sync for ledger in evidence.ledgers)
        if reissued := reissued_references(
            world.history, () if is_all_lost else evidence.restored_ledgers()
        ):
            raise Violation("reference numbers", reissued[0])
    except Violation as violation:
        violated = ViolationRecord(violation.invariant, violation.words, world.timeline.now)
    except UnhandledError as defect:
        violated = ViolationRecord("defect", str(defect), world.timeline.now)
    timeline = world.timeline
    world.close()
    return RunResult(
        plan=plan,
        violation=violated,
        excused=excused,
        findings=findings,
        trace=timeline.trace,
        events=timeline.events,
        virtual_ms=timeline.now,
        counts=counts,
        met=scheduler.met,
        exemption=exemption,
        rounds=+lasting.rounds,
    )


def _count(counts: Counter[str], observed: Observation) -> None:
    """Count events by kind, and responses by result (the first word of the detail)."""
    if isinstance(observed, Step):
        for event in observed.output.events:
            counts[event.kind] += 1
    else:
        counts[
            observed.detail.partition(":")[0]
            if observed.kind is EventKind.ANSWERED
            else observed.kind
        ] += 1


def _check_liveness(world: World, excused: str) -> bool:
    """Heal all faults, and return whether the cluster recovers in time.

    Raises `Violation` if it does not, unless that is `excused`.
    """
    world.heal()
    try:
        _wait_for_recovery(
            world,
            lambda since: (
                ledger_time.correct_if_wrong(world)
                or _why_not_serving(world, since)
                or acquirer_checks.why_not_approving(world, since)
                or final_checks.why_not_in_sync(world)
            ),
        )
        for terminal in world.terminals:
            terminal.stop()
        if world.archiver:
            world.archiver.is_stopped = True
        if world.acquirers:
            for probe in world.probes:
                # The outboxes become empty only without new payments, and with their operator.
                probe.is_stopped = not isinstance(probe, HeldMessageOperator)
        _wait_for_recovery(world, lambda since: _why_not_at_rest(world, since))
    except Violation as violation:
        if not excused or violation.invariant != LIVENESS:
            raise
        return False
    return True


def _why_not_at_rest(world: World, since: float) -> str:
    """Describe work that is still in progress, or return "".

    A late approval that stays unreversed is left to the checker, which says what it costs.
    """
    is_patient = world.timeline.now - since < world.setup.liveness_ms - _POLL_MS
    return (
        _why_terminals_busy(world)
        or final_checks.why_not_converged(world)
        or acquirer_checks.why_not_drained(world)
        or (acquirer_checks.why_reversal_is_due(world) if is_patient else "")
    )


def _wait_for_recovery(world: World, missing: Callable[[float], str]) -> None:
    """Run the simulation until a recovery condition holds. Raises `Violation` on timeout.

    The limit is extended once for a node whose admission was deferred (S7, S8).
    """
    began = world.timeline.now
    limit = end = began + world.setup.liveness_ms
    deferred: set[str] = set()
    while words := missing(began):
        deferred.update(final_checks.reasons_from_probation(world))
        if world.timeline.now >= end:
            if end > limit or words not in deferred:
                raise Violation(LIVENESS, f"{words} in {(end - began) / 1000:.0f} s of recovery")
            end += _PROBATION_ALLOWANCE_MS
            # Late messages outlast the other faults, and could make the node slow again.
            world.network.profile = replace(world.network.profile, late=0.0)
        world.run(min(end, world.timeline.now + _POLL_MS))


def _why_not_serving(world: World, since: float) -> str:
    """Return "" once a payment scheduled after `since` has been settled, else the reason."""
    for line in reversed(world.lines):
        if isinstance(line, ResultRecord):
            if line.heard_ms < since:
                break
            if line.result in SETTLED and line.intended_ms >= since:
                return ""
    return "no payment was settled"


def _why_terminals_busy(world: World) -> str:
    """Name the terminals that still have requests, or return "" if all are idle."""
    busy = [terminal.name for terminal in world.terminals if not terminal.idle]
    return f"{', '.join(busy)} still waiting" if busy else ""


def _raise_on_findings(findings: Sequence[Finding], excused: str) -> None:
    """Raise `Violation` if a checker failed or was inconclusive."""
    for finding in findings:
        if excused and finding.checker == _NEEDS_A_LEADER:
            continue
        if finding.verdict is Verdict.FAIL:
            raise Violation(finding.checker, "; ".join(finding.problems[:3]))
        if finding.verdict is Verdict.UNKNOWN and not excused:
            words = "; ".join((*finding.problems, *finding.notes)[:3])
            raise Violation(finding.checker, f"inconclusive: {words}")


def plan_for(seed: int, *, acquirers: bool = False, retention: bool = False) -> Plan:
    """Generate the plan of `seed`, with or without acquirers and retention."""
    plan = generate_acquirer_plan(seed) if acquirers else generate_plan(seed)
    return with_retention(plan) if retention else plan


def run_seed(seed: int, *, acquirers: bool = False, retention: bool = False) -> RunResult:
    """Generate and run the simulation for `seed`, reporting any exception as a violation."""
    plan = plan_for(seed, acquirers=acquirers, retention=retention)
    try:
        return run_plan(plan)
    except Exception as problem:
        words = "".join(traceback.format_exception(problem)[-3:])
        return RunResult(plan, ViolationRecord(SIMULATOR_ERROR, words, 0.0))


def run_many(
    seeds: Iterable[int],
    *,
    jobs: int,
    minutes: float | None = None,
    acquirers: bool = False,
    retention: bool = False,
) -> Iterator[RunResult]:
    """Run one simulation per seed on a pool of processes, and yield the results in order.

    Uses `jobs` processes. Starts no seed after `minutes`.
    """
    began = time.monotonic()
    wanted = takewhile(
        lambda seed: minutes is None or time.monotonic() - began < minutes * 60, seeds
    )
    run_one = partial(run_seed, acquirers=acquirers, retention=retention)
    if jobs == 1:
        yield from map(run_one, wanted)
        return
    with worker_pool(jobs) as pool:
        try:
            while batch := list(islice(wanted, jobs * _RUNS_PER_WORKER)):
                yield from pool.map(run_one, batch)
        except BaseException:
            pool.shutdown(wait=False, cancel_futures=True)
            raise


def worker_pool(jobs: int) -> ProcessPoolExecutor:
    """Create a pool of spawned workers that leave SIGINT to the parent."""
    return ProcessPoolExecutor(jobs, get_context("spawn"), _prepare_worker)


def _prepare_worker() -> None:
    """Ignore Ctrl-C, which the parent handles."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
