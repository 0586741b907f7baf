"""What a report says, as plain data: nothing of how it looks, nothing of where it was read.

Times are in seconds since the load began; durations say their unit in their name.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass

from deploy.topology import Topology
from loadtest.checkers import Finding
from loadtest.drills.verdict import Row, Ruling
from loadtest.evidence.bundle import Manifest
from loadtest.evidence.metrics import Figures, Spread
from loadtest.reports.words import Words


@dataclass(frozen=True, slots=True)
class Second:
    """One second of load. `settled`: answers heard in it that the ledger must hold.

    Latencies are of the slots meant to start in it, None where there was none or none was answered.
    `refused` and `unknown` (timed out) count the requests scheduled in it.
    """

    at_s: int
    settled: int
    p50_ms: float | None
    p99_ms: float | None
    refused: int = 0
    unknown: int = 0


@dataclass(frozen=True, slots=True)
class Span:
    """Something that lasted. `until_s` None: to the end. `kind` is a key of the words' table."""

    from_s: float
    until_s: float | None
    kind: str
    who: str = ""


@dataclass(frozen=True, slots=True)
class Reign:
    """A node led in this epoch, and served."""

    from_s: float
    until_s: float | None
    node: str
    epoch: int


@dataclass(frozen=True, slots=True)
class Timeline:
    """The load from its beginning to the end of arrivals, `length_s` later.

    `faults`: what was done to the cluster, until it was undone; `from_s` equal to `until_s` where
    nothing is to be undone. `modes`: how the two sites stood. `meant`: slots a second. `events`:
    the runner's own record, in its words. The load was calibrated until `calibrated_s`.
    """

    length_s: float
    meant: float
    seconds: tuple[Second, ...]
    faults: tuple[Span, ...]
    reigns: tuple[Reign, ...]
    modes: tuple[Span, ...]
    events: tuple[tuple[float, str], ...]
    calibrated_s: float = 0.0


class Stage(enum.StrEnum):
    """The stages of a recovery, in their order."""

    NOTICED = "noticed"
    DECIDED = "decided"
    WON = "won"
    RECOVERED = "recovered"
    SETTLED = "settled"
    BACK = "back"


@dataclass(frozen=True, slots=True)
class Phase:
    """A stage reached `after_ms` after the fault. `source`: who said so, and in which words."""

    stage: Stage
    after_ms: float
    source: str


@dataclass(frozen=True, slots=True)
class Recovery:
    """How the lead went to another epoch after something was done at `at_s`."""

    at_s: float
    kind: str
    who: str
    phases: tuple[Phase, ...]


class Ending(enum.StrEnum):
    """What ended the longest time without settlement."""

    ITSELF = "itself"
    OPERATORS = "operators"
    REPAIR = "repair"
    NEVER = "never"


@dataclass(frozen=True, slots=True)
class Outcome:
    """The figures that drills are compared by. None: not known.

    `lost`: answers that terminals heard and some ledger that counts does not hold as told.
    `services`: the fewest of the seven that were offered whenever all were asked for.
    `operator_steps`: commands that people typed. `gap_ended`: by what the longest gap ended.
    """

    gap_ms: float | None
    lost: int | None
    doubled: int | None
    unknown: int | None
    p99_ms: float | None
    services: int | None = None
    operator_steps: int = 0
    gap_ended: Ending = Ending.ITSELF


@dataclass(frozen=True, slots=True)
class DrillReport:
    """One drill. `timeline` and `figures` are None where no load was measured.

    `system`: its topology's name. `on`: the kind of cluster. `seal`: the manifest's SHA-256.
    `altered`: files that are not as they were when they were sealed.
    """

    name: str
    title: Words
    about: str
    ruling: Ruling
    sentence: Words
    reason: str
    outcome: Outcome
    gap_limit_ms: float | None
    rows: tuple[Row, ...]
    timeline: Timeline | None
    recoveries: tuple[Recovery, ...]
    figures: Figures | None
    findings: tuple[Finding, ...]
    system: str
    topology: Topology
    on: str
    rate: float
    terminals: int
    folder: str
    manifest: Manifest
    seal: str
    altered: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Cell:
    """The repeats of one drill on one topology; none where it was not played there. `absent`: which
    equipment for it that one does not have."""

    reports: tuple[DrillReport, ...] = ()
    ruling: Ruling = Ruling.INCONCLUSIVE
    passed: int = 0
    gap_ms: Spread | None = None
    lost: int | None = None
    doubled: int | None = None
    unknown: int | None = None
    services: int | None = None
    operator_steps: int = 0
    gap_ended: Ending = Ending.ITSELF
    absent: str = ""


@dataclass(frozen=True, slots=True)
class Line:
    """One drill on every topology of a comparison."""

    name: str
    title: Words
    cells: tuple[Cell, ...]


@dataclass(frozen=True, slots=True)
class Renewal:
    """What makes a comparison one of before and after. `command` plays the whole of it again.

    `worse`: what is worse after than before, a drill each. `notes`: how both were played.
    `unplayed`: the drills that were meant and were not played, each with why.
    """

    sentence: Words
    command: str
    worse: tuple[Words, ...] = ()
    notes: tuple[Words, ...] = ()
    unplayed: tuple[tuple[str, str], ...] = ()


@dataclass(frozen=True, slots=True)
class Comparison:
    """Drills by topologies: one column for an overview, two for before and after.

    `renewal` is None where the topologies merely stand beside each other.
    """

    columns: tuple[str, ...]
    lines: tuple[Line, ...]
    renewal: Renewal | None = None

    @property
    def reports(self) -> tuple[DrillReport, ...]:
        """Every report, line by line, column by column."""
        return tuple(
            report for line in self.lines for cell in line.cells for report in cell.reports
        )
