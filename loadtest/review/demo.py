"""The part of a review that `kessai demo --compare` runs, and its verdict."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from msgspec.structs import replace

from deploy.local.kinds import Kind
from deploy.topology import Topology
from loadtest.client.services import OFFERED
from loadtest.drills.definition.drill import Drill
from loadtest.drills.steps.replication import AwaitMidCycle
from loadtest.drills.verdict.record import DrillEvidence
from loadtest.evidence.ruling import Ruling, worst
from loadtest.reports.build import build
from loadtest.reports.model import DrillReport
from loadtest.reports.words import filled
from loadtest.review.observations import Impact, observe
from loadtest.review.plan import Job, Plan, ReviewError
from loadtest.review.scenarios import LEADER, SITE, SWITCH, Scenario, drill_of
from loadtest.review.summary import Outcome

PROMISES: Final = (LEADER, SWITCH, SITE)
"""The failures that the renewal promises to survive."""

DEMO_RATE: Final = 20.0
"""Requests per second that one shared core sustains."""


def find_systems(before: str, after: str) -> dict[str, Topology]:
    """Return the old and then the new topology, by name. Raises `ReviewError`, `TopologyError`."""
    systems = Plan(attribution=False).with_topologies((before, after), None).columns()
    if len(systems) < 2:
        raise ReviewError("--before and --after are the same topology")
    for name, topology in systems.items():
        if len(topology.sites) < 2:
            raise ReviewError(f"{name} has no standby site; use `kessai compare` for it")
        for scenario in PROMISES:
            if reason := scenario.unsupported(topology):
                raise ReviewError(f"{name}: {reason}; use `kessai compare` for it")
    return systems


def demo_drill(job: Job, rate: float, kind: Kind) -> Drill:
    """Build the review's drill for a job, adapted to a single run.

    A review spreads its runs over the standby's replication cycle. One run takes the middle of it,
    with evenly spaced requests, so that chance does not decide the loss. The rate is never reduced,
    because both systems must have the same load.
    """
    drill = drill_of(job.batch, job.name, job.topology, rate)
    steps = list(drill.steps)
    if SITE in job.batch:
        steps.insert(steps.index(SITE.faults[0]), AwaitMidCycle())
    title = filled("demo_drill", job.name)
    return replace(
        drill,
        name="demo-compare",
        title=title.en,
        title_ja=title.ja,
        steps=tuple(steps),
        load=replace(drill.load, constant=True),
        on=kind,
    )


def keeps_promise(impact: Impact) -> bool:
    """Whether all services resumed by themselves, and no payment was lost or duplicated.

    The review's time limits do not apply, so that the result is the same on a slow machine.
    """
    return Outcome.of([impact]).resumed_safely and impact.services == len(OFFERED)


@dataclass(frozen=True, slots=True)
class DemoSystem:
    """One system's measurements by scenario name, and the report of each cluster that it needed."""

    name: str
    topology: Topology
    impacts: dict[str, Impact]
    reports: tuple[DrillReport, ...]

    @classmethod
    def of(cls, runs: Sequence[tuple[Job, DrillEvidence]]) -> DemoSystem:
        """Extract the measurements from the evidence of one topology's jobs."""
        impacts = {
            name: observation
            for job, evidence in runs
            for name, observation in observe(evidence, job.batch).items()
            if isinstance(observation, Impact)
        }
        job, _ = runs[0]
        return cls(job.name, job.topology, impacts, tuple(build(each) for _, each in runs))


@dataclass(frozen=True, slots=True)
class DemoResult:
    """Both systems' results. `switch_left_out` is the reason if `scenarios` lacks the switch."""

    old: DemoSystem
    new: DemoSystem
    scenarios: tuple[Scenario, ...]
    rate: float
    switch_left_out: str = ""

    @property
    def broken_promises(self) -> list[Scenario]:
        """The failures that the new system did not survive unharmed."""
        return [
            each
            for each in self.scenarios
            if (impact := self.new.impacts.get(each.name)) and not keeps_promise(impact)
        ]

    def unmeasured(self, system: DemoSystem) -> list[Scenario]:
        """Return the failures that were tried on a system, but have no result."""
        return [each for each in self.scenarios if each.name not in system.impacts]

    @property
    def ruling(self) -> Ruling:
        """PASS if all was measured, and the new system kept each promise and passed its drills."""
        rulings = [report.ruling for report in self.new.reports]
        if self.broken_promises:
            rulings.append(Ruling.FAIL)
        if self.unmeasured(self.old) or self.unmeasured(self.new):
            rulings.append(Ruling.INCONCLUSIVE)
        return worst(rulings)
