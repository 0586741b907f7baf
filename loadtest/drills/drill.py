"""The drills: short TOML files that say what is done to a cluster under load, and what must hold.

```toml
title = "The leader's disk is slow"
method = [{ do = "slow-disk", target = "leader", delay_ms = 300 }]
thresholds = { longest_gap_ms = 1000, failed = 0 }
```

Around `method` the usual steps are played: steady, METHOD, operators, hold, services, heal,
operators, whole, steady. `steps` in its place says all of them.
"""

from __future__ import annotations

import difflib
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any, Final

import msgspec

from deploy.clusters import ClusterError
from deploy.clusters.interface import NETWORK, Ability
from deploy.clusters.open import Kind
from deploy.cutover import as_before
from deploy.topology import Topology, TopologyError
from deploy.topology import find as find_topology
from loadtest.drills.faults import FAULTS, Fault
from loadtest.drills.load_control import HEADROOM, LEAST
from loadtest.drills.steps import (
    Await,
    Frozen,
    Heal,
    Hold,
    Operators,
    Rate,
    Services,
    Steady,
    Step,
    Whole,
    in_file_words,
)
from loadtest.drills.targets import missing
from loadtest.evidence.metrics import MAX_REFUSED_PERCENT
from node.settings import Limits as NodeLimits
from node.settings import Timings

FOLDER: Final = Path(__file__).parent / "catalogue"

STEPS: Final[Mapping[str, type[Step]]] = {
    str(kind.__struct_config__.tag): kind for kind in Step.__subclasses__()
}
"""Every step that is no fault, by the name that `do` has for it."""

NETNS_RATE: Final = 150.0
"""Payments a second where each host has a network namespace, with a connection over each switch:
two cores carry half of what they do on loopback."""


class DrillError(ValueError):
    """A drill that cannot be used; the message names the file and what is wrong."""


class Load(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """`rate`: requests/s of all `terminals` together. Without `--rate` it is reduced until the
    machine's measured capacity is `headroom` times the rate, but never below `min_rate`."""

    rate: float = 300.0
    terminals: int = 100
    headroom: Annotated[float, msgspec.Meta(ge=HEADROOM, le=100)] = HEADROOM
    min_rate: Annotated[float, msgspec.Meta(gt=0)] = LEAST


class Thresholds(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Pass criteria in addition to the checkers. Only `refused_percent` applies by default.

    `longest_gap_ms`: downtime. `p99_ms`: payment latency. `longest_wait_ms`: maximum latency from
    the first fault to the last steady state. `failed`: requests that timed out. `unserved`:
    requests without a response. `new_leader`: whether there must, or must not, be a new epoch.
    `resumed_ms`: from the first repair to the next completed payment. `services`: the minimum
    number of services on offer. `refused_percent`: refused requests; if `services` allows some
    services to stop, refusals for a stopped service are expected and not counted.
    """

    longest_gap_ms: float | None = None
    longest_wait_ms: float | None = None
    p99_ms: float | None = None
    failed: int | None = None
    unserved: int | None = None
    new_leader: bool | None = None
    resumed_ms: float | None = None
    services: int | None = None
    refused_percent: Annotated[float, msgspec.Meta(ge=0, le=100)] = MAX_REFUSED_PERCENT


class Overrides(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """What replaces the topology's own, by the names of its [limits] and [timings]."""

    limits: dict[str, int | float] = {}
    timings: dict[str, int] = {}


class Usual(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The usual steps around `method`. `steady_s`, `hold_s`: how long the first steady state, and
    the fault, last. `whole` false: the drill is judged, too, if not all nodes come back."""

    method: list[Any]
    steady_s: float = 4.0
    hold_s: float = 4.0
    whole: bool = True

    def around(self, method: Sequence[Step | Fault]) -> tuple[Step | Fault, ...]:
        """All steps."""
        return (
            Steady(self.steady_s),
            *method,
            Operators(),
            Hold(self.hold_s),
            Services(required=False),
            Heal(),
            Operators(),
            Whole(required=self.whole),
            Steady(3.0),
        )


class Drill(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One drill. `copies_min` and `overrides` replace the topology's, where given. In its file one
    of `title` and `title_ja` is enough.

    `begins_as`: the topology of an old system, which a cutover then turns into the drill's own.
    `on`: the kind of cluster that it is played on; without it, the first that can do all that the
    steps need. `longest_s`: after so long the drill is given up, healed, and inconclusive.
    """

    title: str
    title_ja: str
    steps: tuple[Step | Fault, ...]
    thresholds: Thresholds = Thresholds()
    about: str = ""
    load: Load = Load()
    topology: str = "renewed-3node"
    begins_as: str = ""
    on: Kind | None = None
    copies_min: int | None = None
    overrides: Overrides = Overrides()
    longest_s: float = 300.0
    name: str = ""

    @property
    def needs(self) -> frozenset[Ability]:
        """What the cluster must be able to do."""
        return frozenset().union(*(step.needs for step in self.steps))

    @property
    def titles(self) -> str:
        """The title in both languages, or in the only one that it has."""
        return " / ".join(dict.fromkeys((self.title, self.title_ja)))

    @property
    def greatest_load(self) -> float:
        """The greatest multiple of its rate that it is played at."""
        return max((step.times for step in self.steps if isinstance(step, Rate)), default=1.0)

    def changed(self, topology: Topology) -> Topology:
        """The topology with what this drill replaces in it."""
        copies = topology.copies_min if self.copies_min is None else self.copies_min
        return msgspec.structs.replace(
            topology,
            copies_min=copies,
            limits=msgspec.structs.replace(topology.limits, **self.overrides.limits),
            timings=msgspec.structs.replace(topology.timings, **self.overrides.timings),
        )


def load(path: Path, topology: str = "") -> Drill:
    """Read one drill, to be played on `topology` if not on its own; its name is that of the file.

    Raises `DrillError`.
    """
    try:
        raw = tomllib.loads(path.read_text(encoding="utf-8"))
        raw |= {"name": path.stem} | ({"topology": topology} if topology else {})
        drill = from_plain(raw)
        _check(drill)
    except OSError as problem:
        raise DrillError(f"{path}: cannot be read: {problem.strerror}") from problem
    except (tomllib.TOMLDecodeError, UnicodeDecodeError, ValueError) as problem:
        raise DrillError(f"{path}: {problem}") from problem
    return drill


def from_plain(raw: dict[str, Any]) -> Drill:
    """The drill that a file says, or `drill.json` in the evidence. Raises `ValueError`."""
    raw = dict(raw)
    for title, other in (("title", "title_ja"), ("title_ja", "title")):
        if other in raw:  # one language is enough
            raw.setdefault(title, raw[other])
    if "method" in raw:
        if "steps" in raw:
            raise ValueError("expected either `method` or all `steps`")
        usual = {name: raw.pop(name) for name in Usual.__struct_fields__ if name in raw}
        around = msgspec.convert(usual, Usual)
        steps = around.around(_read_all("method", around.method))
    else:
        steps = _read_all("steps", raw.pop("steps", None))
    if any(step.needs & NETWORK for step in steps):
        raw.setdefault("load", {"rate": NETNS_RATE})
    drill = msgspec.convert({**raw, "steps": ()}, Drill)
    return msgspec.structs.replace(drill, steps=steps)


def _read_all(key: str, raw: object) -> tuple[Step | Fault, ...]:
    if not isinstance(raw, list) or not raw:
        raise ValueError(
            'expected e.g. method = [{ do = "kill", target = "leader" }], or all steps'
        )
    found = []
    for number, each in enumerate(raw, start=1):
        try:
            found.append(_read({"do": each} if isinstance(each, str) else each))
        except ValueError as problem:
            raise ValueError(f"{key}, number {number}: {problem}") from problem
    return tuple(found)


def _read(raw: object) -> Step | Fault:
    """A step as a drill's file has it. Raises `ValueError` that says what could stand there."""
    kinds: Mapping[str, type[Step | Fault]] = {**STEPS, **FAULTS}
    do = raw.get("do") if isinstance(raw, dict) else None
    if not isinstance(do, str):
        raise ValueError(f'expected do = "..." with one of {", ".join(kinds)}')
    if do not in kinds:
        near = difflib.get_close_matches(do, kinds, n=1)
        meant = f"did you mean {near[0]!r}?" if near else f"there are: {', '.join(kinds)}"
        raise ValueError(f"do = {do!r}: there is no such step; {meant}")
    try:
        return msgspec.convert(raw, kinds[do])
    except msgspec.ValidationError as problem:
        fields = ", ".join(kinds[do].__struct_fields__)
        words = f"takes {fields}" if fields else "takes nothing else"
        raise ValueError(f"do = {do!r}: {problem}; {do} {words}") from problem


def _check(drill: Drill) -> None:
    """What would be found out when all runs, or never. Raises `ValueError`."""
    if not any(isinstance(step, Steady) for step in drill.steps):
        raise ValueError("steps: expected a steady state before and after the fault")
    if drill.load.rate <= 0 or drill.load.terminals <= 0:
        raise ValueError("load: expected a rate and a number of terminals above 0")
    if drill.longest_s <= 0:
        raise ValueError("longest_s: expected seconds above 0")
    _check_names("limits", drill.overrides.limits, NodeLimits)
    _check_names("timings", drill.overrides.timings, Timings)
    try:
        topology = find_topology(drill.topology)
        if drill.begins_as:
            as_before(topology, find_topology(drill.begins_as))
    except (ClusterError, TopologyError) as problem:
        raise ValueError(f"topology: {problem}") from problem
    for step, absent in lacking(drill, topology):
        raise ValueError(f"{in_file_words(step)}: {absent} (in {drill.topology})")


def lacking(drill: Drill, topology: Topology) -> Iterator[tuple[Step | Fault, str]]:
    """What the steps of a drill speak of and this topology does not have."""
    for step in drill.steps:
        if absent := _absent(step, topology):
            yield step, absent


def _absent(step: Step | Fault, topology: Topology) -> str:
    """What this step speaks of and the topology does not have, whichever site is active."""
    sites = [site.name for site in topology.sites]
    match step:
        case Rate(times=times) if times <= 0:
            return "times: expected a number above 0"
        case Frozen(place=site) | Await(active=site):
            known = not site or site in sites
            return "" if known else f"no site is called {site!r}; there are: {', '.join(sites)}"
        case Fault():
            found = [missing(step.targets, topology, site) for site in sites]
            return (
                step.unsupported(topology)
                or step.missing(topology)
                or (found[0] if all(found) else "")
            )
    return ""


def _check_names(
    table: str, given: dict[str, int | float] | dict[str, int], kind: type[msgspec.Struct]
) -> None:
    try:
        msgspec.convert(given, kind)
    except msgspec.ValidationError as problem:
        names = ", ".join(kind.__struct_fields__)
        raise ValueError(f"overrides.{table}: {problem}; expected some of {names}") from problem


def find(name: str, topology: str = "") -> Drill:
    """A drill of the catalogue, or of a file, to be played on `topology` if not on its own. Raises
    `DrillError` naming what there is."""
    return load(path_of(name), topology)


def path_of(name: str) -> Path:
    """Where this drill is written. Raises `DrillError` naming what there is."""
    path = FOLDER / f"{name}.toml"
    if path.exists():
        return path
    if Path(name).suffix == ".toml":
        return Path(name)
    known = [each.stem for each in _files()]
    near = difflib.get_close_matches(name, known, n=1)
    meant = f" (did you mean {near[0]!r}?)" if near else ""
    raise DrillError(f"no drill is called {name!r}{meant}; there are: {', '.join(known)}")


def catalogue() -> tuple[Drill, ...]:
    """All drills of the catalogue, by name."""
    return tuple(load(path) for path in _files())


def _files() -> list[Path]:
    return sorted(FOLDER.glob("*.toml"))
