"""Runs the same drills on two topologies, for `kessai compare`."""

import shlex
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from deploy.local.kinds import Kind
from deploy.topology import find as find_topology
from loadtest.drills.cluster_runner import run_drill
from loadtest.drills.definition.drill import LIGHT_RATE, Drill, DrillError, unsupported_steps
from loadtest.drills.runner import RunOptions
from loadtest.drills.series import DrillNotRun, run_series
from loadtest.drills.steps.repair import Operators
from loadtest.drills.verdict import record
from loadtest.evidence import bundle
from loadtest.reports import compare
from loadtest.reports.build import build
from loadtest.reports.model import Comparison, DrillReport
from loadtest.runs.progress import ProgressReporter

QUICK: Final = (
    "leader-crash",
    "both-at-once",
    "leader-disk-error",
    "switch-down",
    "switch-lossy",
    "site-loss",
    "power-loss",
    "date-rollover-at-failover",
)
"""The drills of a quick comparison: one of each kind of loss."""


@dataclass(frozen=True, slots=True)
class ComparisonPlan:
    """The drills, topologies, seed and rate (requests/s) of a comparison.

    `files`: the paths of drills outside the catalogue, by name.
    """

    drills: tuple[Drill, ...]
    before: str
    after: str
    seed: int = 1
    repeat: int = 1
    rate: float = LIGHT_RATE
    files: Mapping[str, str] = field(default_factory=dict)

    def runs(self) -> list[tuple[Drill, int]]:
        """Return each drill to run with its seed, alternating between old and new topology."""
        lacking = self.lacking()
        return [
            (self.on(system, drill), self.seed + again)
            for drill in self.drills
            for again in range(self.repeat)
            for system in (self.before, self.after)
            if (drill.name, system) not in lacking
        ]

    def on(self, system: str, drill: Drill) -> Drill:
        """Return a copy of `drill` set to the topology `system` and the shared request rate."""
        load = replace(drill.load, rate=self.rate)
        return replace(drill, on=Kind.NETNS, topology=system, load=load)

    def lacking(self) -> dict[tuple[str, str], str]:
        """Return why a drill cannot run on a topology, keyed by (drill, topology) name."""
        return {
            (drill.name, system): absent
            for drill in self.drills
            for system in (self.before, self.after)
            for _, absent in unsupported_steps(drill, find_topology(system))
        }

    def command(self, drills: Sequence[str], seed: int, repeat: int) -> str:
        """The command that reruns the named drills."""
        words = ["kessai", "compare"]
        if tuple(drills) == QUICK:
            words.append("--quick")
        else:
            for name in drills:
                words += ["--drill", self.files.get(name, name)]
        words += ["--before", self.before, "--after", self.after, "--seed", str(seed)]
        if repeat > 1:
            words += ["--repeat", str(repeat)]
        return shlex.join([*words, "--rate", f"{self.rate:g}"])

    @property
    def whole_command(self) -> str:
        """Return the command line that reruns all of the comparison's drills with the same seed."""
        return self.command([drill.name for drill in self.drills], self.seed, self.repeat)


def comparable(drills: Sequence[Drill]) -> tuple[Drill, ...]:
    """Return the drills that have an operator step, which the legacy system needs to recover."""
    return tuple(each for each in drills if any(isinstance(step, Operators) for step in each.steps))


def chosen(drills: Sequence[Drill], names: Sequence[str], *, quick: bool) -> tuple[Drill, ...]:
    """Select the drills to compare: those named, else the quick ones, else all without acquirers.

    Raises `DrillError` for a name that is not among them.
    """
    found = {drill.name: drill for drill in comparable(drills)}
    usual = tuple(
        name for name, each in found.items() if not find_topology(each.topology).acquirers
    )
    wanted = tuple(dict.fromkeys(names)) or (QUICK if quick else usual)
    unknown = [name for name in wanted if name not in found]
    if unknown:
        raise DrillError(
            f"cannot be compared: {', '.join(unknown)}; available: {', '.join(found) or 'none'}"
        )
    return tuple(found[name] for name in wanted)


@dataclass(frozen=True, slots=True)
class ClusterDrillRunner:
    """Runs a comparison's drills on real clusters below `root`, each in its own network.

    Progress goes to `log`, and each run's evidence below `evidence`.
    """

    plan: ComparisonPlan
    root: Path
    evidence: Path
    log: Callable[[str], None]

    def __call__(self, drill: Drill, seed: int) -> DrillReport:
        """Run one drill and build its report."""
        folder = self._run(drill, seed)
        return build(record.read(folder), bundle.altered(folder))

    def _run(self, drill: Drill, seed: int) -> Path:
        """Run one drill and return its evidence directory."""
        wanted = RunOptions(seed, self.evidence, self.plan.command([drill.name], seed, 1))
        topology = drill.changed(find_topology(drill.topology))
        return run_drill(drill, topology, self.root, wanted, ProgressReporter(self.log)).folder


@dataclass(slots=True)
class ComparisonRun:
    """Runs a comparison plan, collecting the reports and the reasons for any missing ones."""

    plan: ComparisonPlan
    reports: list[DrillReport] = field(default_factory=list)
    unplayed: list[tuple[str, str]] = field(default_factory=list)
    interrupted: bool = False

    def run(self, runner: Callable[[Drill, int], DrillReport], log: Callable[[str], None]) -> None:
        """Run all drills. Ctrl-C stops early and keeps the results so far."""
        runs = self.plan.runs()
        names = [f"{drill.name} on {drill.topology}" for drill, _ in runs]
        log(f"Runs: {len(names)}, about a minute each")

        def run_one(index: int) -> DrillReport:
            """Log and run the planned drill at `index`, and return its report."""
            drill, seed = runs[index]
            log(f"{index + 1} of {len(names)}: {names[index]}, seed {seed}")
            return runner(drill, seed)

        finished = 0
        try:
            for index, result in run_series(range(len(runs)), run_one):
                finished += 1
                if isinstance(result, DrillNotRun):
                    self.unplayed.append((names[index], str(result)))
                    log(f"not run: {result}")
                else:
                    self.reports.append(result)
                    gap = compare.seconds(result.outcome.gap_ms)
                    log(f"{result.ruling}: downtime {gap}, evidence {result.folder}")
        except KeyboardInterrupt:
            self.interrupted = True
            self.unplayed += [(each, "interrupted") for each in names[finished:]]

    def comparison(self) -> Comparison:
        """Build the old-versus-new topology report from the drills completed so far."""
        plan, lacking = self.plan, self.plan.lacking()
        nowhere = [
            (f"{drill.name} on {plan.after}", lacking[drill.name, plan.after])
            for drill in plan.drills
            if all((drill.name, each) in lacking for each in (plan.before, plan.after))
        ]
        return compare.before_after(
            self.reports,
            (plan.before, plan.after),
            command=plan.whole_command,
            decide_s=find_topology(plan.before).operators.decide_s,
            lacking=lacking,
            unplayed=[*self.unplayed, *nowhere],
        )
