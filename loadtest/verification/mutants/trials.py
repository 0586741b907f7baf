"""Runs drills on mutated nodes, which must fail, and on unmodified nodes, which must pass.

`answers-before-quorum` and `standby-not-counted` violate the two main guarantees: no approval
without a second disk, and none without the other site. Three mutants need more than a minimal bug:

- `ignores-fences` has a deposed leader that keeps leading, and replicas that acknowledge it despite
  their promise. With only the first, nothing commits.
- `replay-applied-twice` skips the check of the idempotency key both before the leader proposes and
  before each replica applies. Either check alone prevents a duplicate charge.
- `loses-its-tail` drops many entries, because the last few may not have been acknowledged.

A drill must expose its bug every time. For example, responding before a quorum loses data only if
the leader fails before replicating, so that drill pauses the followers first. Bugs in the order of
fsyncs are left to the simulator, because a killed process keeps its unsynced writes.
"""

import sys
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from deploy.local.processes import node_command
from deploy.topology import Topology, find
from loadtest.checkers import Verdict
from loadtest.drills.cluster_runner import run_drill
from loadtest.drills.definition import drill as drills
from loadtest.drills.definition.drill import Drill
from loadtest.drills.runner import RunOptions
from loadtest.drills.series import DrillNotRun, attempt
from loadtest.drills.verdict.result import RunResult
from loadtest.evidence.ruling import Ruling
from loadtest.reports.markdown import Markers, markdown
from loadtest.runs.progress import ProgressReporter
from loadtest.verification.mutants import catalogue
from loadtest.verification.mutants.mutant import Mutant

MARKERS: Final = Markers(
    "<!-- mutants: made by `kessai mutants --drills --write` -->",
    "<!-- mutants: end -->",
)

_HEADS: Final = (
    "mutant",
    "rule",
    "bug",
    "drill",
    "verdict",
    "detected by",
    "first violation",
    "seconds",
)
_MAX_MESSAGE_CHARS: Final = 160

HEALTHY: Final = "healthy"
"""The name shown for a control run, which has no mutant."""


def drill_of(name: str) -> Drill:
    """Load a drill that exists only to detect mutants (known bugs). Raises `DrillError`."""
    return drills.load(Path(__file__).parent / "drills" / f"{name}.toml")


@dataclass(frozen=True, slots=True)
class Trial:
    """A drill to run with one mutant, or with unmodified nodes (None) as a control."""

    mutant: Mutant | None
    drill: str

    @property
    def name(self) -> str:
        """Return the name of the mutant under test, or `HEALTHY` for an unmutated control run."""
        return self.mutant.name if self.mutant is not None else HEALTHY


@dataclass(frozen=True, slots=True)
class TrialResult:
    """The result of running one drill against a mutant or a control.

    `detected_by` lists the checkers that failed. `words` is the first problem reported by the
    expected checker (for a control, by any checker), or why the drill has no verdict.
    """

    trial: Trial
    ruling: Ruling
    detected_by: tuple[str, ...]
    words: str
    seconds: float

    @property
    def as_expected(self) -> bool:
        """Whether the intended checker caught the deliberate bug, or a bug-free run passed."""
        mutant = self.trial.mutant
        if mutant is None:
            return self.ruling is Ruling.PASS
        return self.ruling is Ruling.FAIL and mutant.checker in self.detected_by


def evaluate(trial: Trial, verdict: RunResult, seconds: float) -> TrialResult:
    """Build a mutation trial's result: the drill's verdict, failed checkers and reason."""
    failed = {each.checker: each for each in verdict.findings if each.verdict is Verdict.FAIL}
    wanted = trial.mutant.checker if trial.mutant is not None else next(iter(failed), "")
    problems = (
        failed[wanted].problems
        if wanted in failed
        else (verdict.course.broken, verdict.course.unplayed)
    )
    words = next(filter(None, problems), "")
    return TrialResult(trial, verdict.ruling, tuple(failed), words, seconds)


def table(rows: Sequence[TrialResult]) -> list[str]:
    """Format a Markdown table that shows whether the drills detected each deliberate bug."""
    return markdown(_HEADS, [_table_cells(row) for row in rows])


def catalogue_table() -> list[str]:
    """Format the manual's table of the mutants that each checker must detect."""
    names: dict[str, list[str]] = {}
    for each in catalogue.DRILLED:
        names.setdefault(each.checker, []).append(f"`{each.name}`")
    rows = [(f"`{checker}`", ", ".join(mutants)) for checker, mutants in names.items()]
    return markdown(("checker", "must detect"), rows)


def _table_cells(row: TrialResult) -> tuple[str, ...]:
    """Format one trial's result as the cells of a table row."""
    mutant = row.trial.mutant
    rule, wrong = (mutant.rule, mutant.wrong) if mutant is not None else ("", "none")
    return (
        f"`{row.trial.name}`",
        rule,
        wrong,
        row.trial.drill,
        row.ruling if row.as_expected else f"{row.ruling} UNEXPECTED",
        ", ".join(row.detected_by) or "none",
        row.words[:_MAX_MESSAGE_CHARS],
        f"{row.seconds:.0f}",
    )


COMMAND: Final = "kessai mutants --drills"


@dataclass(frozen=True, slots=True)
class TrialSettings:
    """The directories, seed and progress reporter shared by all mutant drills.

    `root` holds the cluster. `topology`, if given, overrides each drill's own.
    """

    root: Path
    evidence: Path
    seed: int
    teller: ProgressReporter
    topology: Topology | None = None


def trials(mutants: Iterable[Mutant]) -> Iterator[Trial]:
    """Yield the drill runs to do: one per deliberate bug, then each drill once without a bug."""
    mutated = [Trial(each, each.drill) for each in mutants]
    yield from mutated
    yield from (Trial(None, drill) for drill in dict.fromkeys(each.drill for each in mutated))


def mutant_command(mutant: Mutant) -> Callable[[Path], Sequence[str]]:
    """Return a function that builds a mutated node's command line from its settings file."""
    program = [sys.executable, "-m", "loadtest.verification.mutants.node", "--mutant", mutant.name]
    return lambda settings: [*program, str(settings)]


def run_trial(trial: Trial, options: TrialSettings) -> TrialResult:
    """Run one trial. A drill that cannot run is inconclusive."""
    began = time.monotonic()
    drill = drill_of(trial.drill)
    topology = drill.changed(options.topology or find(drill.topology))
    wanted = RunOptions(
        seed=options.seed,
        evidence=options.evidence,
        command=COMMAND if trial.mutant is None else f"{COMMAND} {trial.name}",
    )
    command = node_command if trial.mutant is None else mutant_command(trial.mutant)
    result = attempt(
        lambda each: run_drill(
            each, topology, options.root, wanted, options.teller, command=command
        ),
        drill,
    )
    elapsed_s = time.monotonic() - began
    if isinstance(result, DrillNotRun):
        return TrialResult(trial, Ruling.INCONCLUSIVE, (), str(result), elapsed_s)
    return evaluate(trial, result.verdict, elapsed_s)
