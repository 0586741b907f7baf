"""Drills with a mutant's nodes, and with healthy ones: the guilty must be convicted, for what they
are guilty of, and the others acquitted."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from deploy.clusters import ClusterError
from deploy.local.processes import node_command
from deploy.topology import Topology, find
from loadtest.checkers import Verdict
from loadtest.drills import drill as drills
from loadtest.drills.drill import Drill
from loadtest.drills.runner import ProgressReporter, RunOptions, run_drill
from loadtest.drills.verdict import DrillVerdict, Ruling
from loadtest.load.generator import GeneratorFailed
from loadtest.mutants.mutant import Mutant
from loadtest.reports.markdown import Markers, markdown

MARKERS: Final = Markers(
    "<!-- mutants: made by `kessai mutants --drills --write` -->",
    "<!-- mutants: end -->",
)

_HEADS: Final = (
    "mutant",
    "rule",
    "what is wrong",
    "drill",
    "verdict",
    "convicted by",
    "in its words",
    "seconds",
)
_WORDS: Final = 160

HEALTHY: Final = "healthy"
"""The name of no mutant: the control."""


def drill_of(name: str) -> Drill:
    """One of the mutants' own drills, which `kessai drill list` does not have. Raises
    `DrillError`."""
    return drills.load(Path(__file__).parent / "drills" / f"{name}.toml")


@dataclass(frozen=True, slots=True)
class Trial:
    """One drill played with one mutant; None: with healthy nodes, the control."""

    mutant: Mutant | None
    drill: str

    @property
    def name(self) -> str:
        """Of the mutant, as on the command line."""
        return self.mutant.name if self.mutant is not None else HEALTHY


@dataclass(frozen=True, slots=True)
class Row:
    """What came of one trial.

    `convicted_by`: the checkers that found a breach, in the panel's order. `words`: what the one
    that had to find it says first (of a control: any), or why the drill could not be judged.
    """

    trial: Trial
    ruling: Ruling
    convicted_by: tuple[str, ...]
    words: str
    seconds: float

    @property
    def just(self) -> bool:
        """Is the guilty convicted, for what it is guilty of, or the innocent acquitted?"""
        mutant = self.trial.mutant
        if mutant is None:
            return self.ruling is Ruling.PASS
        return self.ruling is Ruling.FAIL and mutant.checker in self.convicted_by


def judged(trial: Trial, verdict: DrillVerdict, seconds: float) -> Row:
    """The row of a trial that was played."""
    failed = {each.checker: each for each in verdict.findings if each.verdict is Verdict.FAIL}
    wanted = trial.mutant.checker if trial.mutant is not None else next(iter(failed), "")
    problems = (
        failed[wanted].problems
        if wanted in failed
        else (verdict.course.broken, verdict.course.unplayed)
    )
    words = next(filter(None, problems), "")
    return Row(trial, verdict.ruling, tuple(failed), words, seconds)


def table(rows: Sequence[Row]) -> list[str]:
    """In Markdown."""
    return markdown(_HEADS, [_cells(row) for row in rows])


def _cells(row: Row) -> tuple[str, ...]:
    mutant = row.trial.mutant
    rule, wrong = (mutant.rule, mutant.wrong) if mutant is not None else ("", "nothing")
    return (
        f"`{row.trial.name}`",
        rule,
        wrong,
        row.trial.drill,
        row.ruling if row.just else f"{row.ruling} NOT JUST",
        ", ".join(row.convicted_by) or "nobody",
        row.words[:_WORDS],
        f"{row.seconds:.0f}",
    )


COMMAND: Final = "kessai mutants --drills"


@dataclass(frozen=True, slots=True)
class Court:
    """Where trials are held: the cluster in `root`, with a seed, and told to `teller`.

    `topology` replaces the drills' own, where given.
    """

    root: Path
    evidence: Path
    seed: int
    teller: ProgressReporter
    topology: Topology | None = None


def trials(mutants: Iterable[Mutant]) -> Iterator[Trial]:
    """Each mutant, then each drill of theirs with healthy nodes."""
    accused = [Trial(each, each.drill) for each in mutants]
    yield from accused
    yield from (Trial(None, drill) for drill in dict.fromkeys(each.drill for each in accused))


def guilty(mutant: Mutant) -> Callable[[Path], Sequence[str]]:
    """How the program of a node with this bug is started, as a cluster asks for it."""
    program = [sys.executable, "-m", "loadtest.mutants.node", "--mutant", mutant.name]
    return lambda settings: [*program, str(settings)]


def hold(trial: Trial, court: Court) -> Row:
    """Play it, and say what came of it. What cannot be played convicts and acquits nobody."""
    began = time.monotonic()
    drill = drill_of(trial.drill)
    topology = drill.changed(court.topology or find(drill.topology))
    wanted = RunOptions(
        seed=court.seed,
        evidence=court.evidence,
        command=COMMAND if trial.mutant is None else f"{COMMAND} {trial.name}",
    )
    command = node_command if trial.mutant is None else guilty(trial.mutant)
    try:
        verdict = run_drill(
            drill, topology, court.root, wanted, court.teller, command=command
        ).verdict
    except (ClusterError, GeneratorFailed) as problem:
        elapsed_s = time.monotonic() - began
        return Row(trial, Ruling.INCONCLUSIVE, (), str(problem), elapsed_s)
    return judged(trial, verdict, time.monotonic() - began)
