"""Days played, one or many: its troubles, then the calm in which everything must come right again.

First the safety phase, in which anything goes and only what must always hold is asked, after every
step. Then the liveness phase: faults stop, and within a bounded time a payment must be settled,
everybody must count again, and all replicas must hold one log (docs/protocol.md, "What must always
hold"). At the end the judges of the drills read what the terminals heard and what the replicas
hold.

Each day is played in one process from its seed alone, so nothing depends on how many processes
there are, nor on which of them plays what.
"""

from __future__ import annotations

import signal
import time
import traceback
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, field
from itertools import islice, takewhile
from multiprocessing import get_context
from typing import Final

from loadtest.checkers import Finding, Verdict, ask_all
from loadtest.client.history import SETTLED, ResultRecord
from loadtest.simulator import judge
from loadtest.simulator.effects import Blows
from loadtest.simulator.events import Kind, Listener, Step, Told
from loadtest.simulator.generator import draw
from loadtest.simulator.invariants import Violation
from loadtest.simulator.loop import Defect
from loadtest.simulator.nemesis import Met, Striking
from loadtest.simulator.plan import At, Part, Plan, Trouble, What
from loadtest.simulator.world import World, disks, forlorn, must_recover

_LOOK_MS: Final = 250.0

FAULT: Final = "fault in the simulator"
"""What is "violated" by a day that could not be played to its end."""

_AT_ONCE: Final = 8
"""Days handed out at a time, for each process."""

_WITHOUT_SOMEBODY: Final = 0.3
"""The share of days on which somebody is missing in the calm."""

LIVENESS: Final = "6 liveness"
"""The name of the invariant that something comes right in time."""

_NEEDS_A_LEADER: Final = "lost_approval"
"""This judge reads ledgers, which show what was settled only once somebody leads again."""


@dataclass(frozen=True, slots=True)
class Violated:
    """Which invariant was broken, when, and how."""

    invariant: str
    words: str
    at_ms: float


@dataclass(frozen=True, slots=True)
class Outcome:
    """What came of a plan: `excused` says why it need not have come right again, if so. `trace`: a
    hash over all its `events`. `counts`: how often what happened; `met`: which fault came when."""

    plan: Plan
    violation: Violated | None
    excused: str = ""
    findings: tuple[Finding, ...] = ()
    trace: str = ""
    events: int = 0
    virtual_ms: float = 0.0
    counts: Counter[str] = field(default_factory=Counter)
    met: Counter[Met] = field(default_factory=Counter)


def play(plan: Plan, listeners: Sequence[Listener] = ()) -> Outcome:
    """Play a day. What is violated is told in the outcome, not raised."""
    counts: Counter[str] = Counter()
    world = World(plan.seed, plan.setup, (*listeners, lambda told: _count(told, counts)))
    striking = Striking(world, plan.troubles)
    findings: tuple[Finding, ...] = ()
    violated, excused = None, ""
    try:
        world.begin()
        world.run(plan.setup.safety_ms)
        excused = must_recover(world)
        _calm(world, excused)
        if words := judge.out_of_hours(world):
            raise Violation("service windows", words)
        findings = ask_all(judge.evidence(world))
        _convict(findings, excused)
    except Violation as violation:
        violated = Violated(violation.invariant, violation.words, world.timeline.now)
    except Defect as defect:
        violated = Violated("defect", str(defect), world.timeline.now)
    timeline = world.timeline
    world.close()
    return Outcome(
        plan,
        violated,
        excused,
        findings,
        timeline.trace,
        timeline.events,
        timeline.now,
        counts,
        striking.met,
    )


def _count(told: Told, counts: Counter[str]) -> None:
    """By its kind; what a terminal hears by its result, which is the first word."""
    if isinstance(told, Step):
        counts.update(event.kind for event in told.output.events)
    else:
        counts[told.detail.partition(":")[0] if told.kind is Kind.ANSWERED else told.kind] += 1


def _calm(world: World, excused: str) -> None:
    """The liveness phase. Raises `Violation` where it does not come right in time (6).

    First everybody is there again, then (on some days) a quorum only, then everybody.
    """
    world.heal()
    try:
        _await(world, lambda since: _served(world, since) or judge.uncounted(world))
        if _send_away(world):
            _await(world, lambda since: _served(world, since))
            world.heal()
            _await(world, lambda since: judge.uncounted(world))
        for terminal in world.terminals:
            terminal.stop()
        _await(world, lambda since: _waiting(world) or judge.converged(world))
    except Violation as violation:
        if not excused or violation.invariant != LIVENESS:
            raise


def _send_away(world: World) -> bool:
    """Liveness must not need everybody (6): on some days one node, or all of the standby site, is
    killed, stands still, is cut off from everybody, or has a disk that hangs. Those that are left
    could settle without it, in theory, so they must. Is this such a day?"""
    chance = world.dice.of("absence")
    if chance.random() >= _WITHOUT_SOMEBODY:
        return False
    spared = list(_spared(world))
    if not spared:
        return False
    what = chance.choice((What.CRASH, What.PAUSE, What.ISOLATE, What.DISK_HANGS))
    group, leader = chance.choice(spared), (world.leader(),)
    if what is What.DISK_HANGS and leader in spared:
        group = leader  # whose heartbeats go on: anybody else is merely silent
    Blows(world).strike(Trouble(At(world.timeline.now), what, Part.CUED), group)
    return True


def _spared(world: World) -> Iterator[tuple[str, ...]]:
    """Groups of nodes without which the others can settle."""
    configuration = world.etcd.configuration
    if configuration is None:
        return
    groups: list[tuple[str, ...]] = [(name,) for name in world.nodes]
    standby = configuration.standby_site
    if standby is not None:
        groups.append(tuple(world.setup.sites[standby]))
    for group in groups:
        left = {replica for replica in disks(world) if replica.node not in group}
        if not forlorn(configuration, left):
            yield group


def _await(world: World, missing: Callable[[float], str]) -> None:
    """Let time pass until nothing is missing since now. Raises `Violation`."""
    began = world.timeline.now
    end = began + world.setup.calm_ms
    while words := missing(began):
        if world.timeline.now >= end:
            raise Violation(LIVENESS, f"{words} in {world.setup.calm_ms / 1000:.0f} s of calm")
        world.run(min(end, world.timeline.now + _LOOK_MS))


def _served(world: World, since: float) -> str:
    """Has a payment been settled that was begun since? The lines are in the order of time."""
    for line in reversed(world.lines):
        if isinstance(line, ResultRecord):
            if line.heard_ms < since:
                break
            if line.result in SETTLED and line.intended_ms >= since:
                return ""
    return "no payment was settled"


def _waiting(world: World) -> str:
    busy = [terminal.name for terminal in world.terminals if not terminal.idle]
    return f"{', '.join(busy)} still wait" if busy else ""


def _convict(findings: Sequence[Finding], excused: str) -> None:
    """What the judges of the drills found. Raises `Violation`."""
    for finding in findings:
        if excused and finding.checker == _NEEDS_A_LEADER:
            continue
        if finding.verdict is Verdict.FAIL:
            raise Violation(finding.checker, "; ".join(finding.problems[:3]))
        if finding.verdict is Verdict.UNKNOWN and not excused:
            words = "; ".join((*finding.problems, *finding.notes)[:3])
            raise Violation(finding.checker, f"cannot be told: {words}")


def play_seed(seed: int) -> Outcome:
    """Play one seed. Whatever the simulator itself raises is told as a violation, too."""
    plan = draw(seed)
    try:
        return play(plan)
    except Exception as problem:
        words = "".join(traceback.format_exception(problem)[-3:])
        return Outcome(plan, Violated(FAULT, words, 0.0))


def play_many(
    seeds: Iterable[int], *, jobs: int, minutes: float | None = None
) -> Iterator[Outcome]:
    """Play these with `jobs` processes, in order; after so many `minutes` no other is begun."""
    began = time.monotonic()
    wanted = takewhile(
        lambda seed: minutes is None or time.monotonic() - began < minutes * 60, seeds
    )
    if jobs == 1:
        yield from map(play_seed, wanted)
        return
    with processes(jobs) as pool:
        try:
            while days := list(islice(wanted, jobs * _AT_ONCE)):
                yield from pool.map(play_seed, days)
        except BaseException:
            pool.shutdown(wait=False, cancel_futures=True)
            raise


def processes(jobs: int) -> ProcessPoolExecutor:
    """Fresh processes, which leave it to this one to be interrupted."""
    return ProcessPoolExecutor(jobs, get_context("spawn"), _undisturbed)


def _undisturbed() -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)
