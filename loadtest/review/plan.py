"""A review's settings, and the runs that are still missing."""

import shlex
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from deploy.topology import DEFAULT, Topology, check, find, with_test_acquirers
from deploy.topology.acquirers import simulate_all
from deploy.topology.derived import OLD_SYSTEM, resized
from loadtest.drills.control.operator_policy import OperatorPolicy
from loadtest.drills.definition.built_in_topologies import is_unchanged_built_in
from loadtest.review.combinations import Coverage, plan_runs
from loadtest.review.observations import Impact, Run, find_latest_node_cpu
from loadtest.review.scenarios import (
    CAPACITY,
    LOSSY_SWITCH,
    SCENARIOS,
    SITE_DURING_MAINTENANCE,
    STEADY,
    Scenario,
    batches,
)
from loadtest.review.variants import ONE_SITE_APPROVALS, Variant, variants

DEFAULT_RATE: Final = 50.0
DEFAULT_LATENCY_RATE: Final = 30.0
"""At this rate, two sites of three nodes and the load leave two cores more than half idle."""


class ReviewError(ValueError):
    """Invalid review settings, or a review directory that cannot be used."""


@dataclass(frozen=True, slots=True)
class Job:
    """A batch of scenarios to run on one new cluster. If it `waits`, no operator fails over."""

    name: str
    topology: Topology
    seed: int
    batch: tuple[Scenario, ...]
    waits: bool = False


class Plan(msgspec.Struct, frozen=True):
    """What a review covers. `design` is the one of `topologies` from which others are derived.

    `sources` are their files or built-in names. `rtt_ms`, if set, replaces that of every topology
    with two sites. `crashes_only` leaves out the silent failures, the slow disks and the loss of
    the active site during a standby outage. `chosen_scenarios`, if set, takes the place of both
    that and `quick` in selecting scenarios. `acquirers` adds test acquirers to each topology that
    has none. `settled` is the number of payments with which every ledger is preloaded. Latency is
    measured at `latency_rate`, and everything else at `rate`.

    A review that began in formats 1 to 4 keeps their `earlier_procedure`: operators fail over only
    where failover is manual, and `quick` leaves out two scenarios. `later_scenarios` did not exist
    when the review began. It is complete without them, until the user chooses one by name.
    With `combinations`, it also runs what the combinations of the design's changes cannot borrow.
    A review that began in format 8 keeps the `earlier_combinations` that it planned.
    """

    topologies: dict[str, Topology] = {}
    sources: dict[str, str] = {}
    design: str = ""
    nodes: tuple[int, ...] = ()
    rtt_ms: float | None = None
    rate: float = DEFAULT_RATE
    repeat: int = 3
    quick: bool = False
    attribution: bool = True
    crashes_only: bool = False
    chosen_scenarios: tuple[str, ...] = ()
    earlier_procedure: bool = False
    acquirers: bool | msgspec.UnsetType = msgspec.UNSET
    settled: int = 0
    later_scenarios: tuple[str, ...] = ()
    latency_rate: float = DEFAULT_LATENCY_RATE
    combinations: bool = True
    earlier_combinations: bool = False

    def with_topologies(self, sources: Sequence[str], design: str | None) -> Plan:
        """Return a copy with topologies added from built-in names or files, and `design` chosen.

        Raises `ReviewError`, `TopologyError`.
        """
        if not self.topologies:
            sources = sources or (OLD_SYSTEM, design or DEFAULT.stem)
            design = design or sources[-1]
        if design and design not in (*self.topologies, *map(_topology_name, sources)):
            sources = (*sources, design)
        added: dict[str, Topology] = {}
        for source in sources:
            _add_topology(added, _topology_name(source), find(source))
        chosen = _topology_name(design) if design else self.design
        files = self.sources | {_topology_name(each): each for each in sources}
        plan = replace(self, topologies=self.topologies | added, sources=files, design=chosen)
        for name, topology in plan.columns().items():
            if topology.postgres and topology.postgres.dsn:
                raise ReviewError(f"{name}: a review starts its own database; remove postgres.dsn")
            if topology.postgres and plan.settled:
                raise ReviewError(f"{name}: --settled needs the embedded engine")
            if topology.external_etcd:
                raise ReviewError(f"{name}: a review starts its own etcd; use [[etcd]] members")
        for name, topology in plan.all_topologies().items():
            check(topology, Path(name))
        return plan

    def command(self) -> str:
        """Return the `kessai review` command line that has these topologies and options."""
        words = ["kessai", "review", *self.sources.values(), "--design", self.design]
        flags = {
            "--quick": self.quick,
            "--no-attribution": not self.attribution,
            "--crashes-only": self.crashes_only,
            "--acquirers": bool(self.acquirers),
        }
        words += [flag for flag, is_set in flags.items() if is_set]
        if self.chosen_scenarios:
            words += ["--scenario", ",".join(self.chosen_scenarios)]
        if self.settled:
            words += ["--settled", str(self.settled)]
        if self.nodes:
            words += ["--nodes", ",".join(map(str, self.nodes))]
        if self.rtt_ms is not None:
            words += ["--rtt-ms", f"{self.rtt_ms:g}"]
        if self.latency_rate != self.rate:
            words += ["--latency-rate", f"{self.latency_rate:g}"]
        return shlex.join([*words, "--repeat", str(self.repeat), "--rate", f"{self.rate:g}"])

    def columns(self) -> dict[str, Topology]:
        """Return the topologies to compare side by side, by name, with `--nodes` sizes added."""
        columns: dict[str, Topology] = {}
        for name, given in self.topologies.items():
            keep = self.rtt_ms is None or len(given.sites) == 1
            topology = self._fit_acquirers(given if keep else replace(given, rtt_ms=self.rtt_ms))
            counts = self.nodes if name == self.design else ()
            family = [(name, topology), *(resized(name, topology, count) for count in counts)]
            for member in sorted(family, key=lambda each: len(each[1].nodes)):
                _add_topology(columns, *member)
        return columns

    def _fit_acquirers(self, topology: Topology) -> Topology:
        """Simulate real acquirers. With `acquirers`, add the design's or the standard ones."""
        if topology.acquirers or self.acquirers:
            wanted = topology.acquirers or self.topologies[self.design].acquirers
            return with_test_acquirers(topology, simulate_all(wanted))
        return topology

    @property
    def has_acquirers(self) -> bool:
        """Whether any topology runs with acquirers."""
        return bool(self.acquirers) or any(each.acquirers for each in self.topologies.values())

    @property
    def is_design_built_in(self) -> bool:
        """Whether the design is a built-in topology that neither an edit nor an option changes."""
        is_as_given = self.columns()[self.design] == self.topologies[self.design]
        return is_as_given and is_unchanged_built_in(self.sources.get(self.design, self.design))

    def variants(self) -> tuple[Variant, ...]:
        """Return copies of the proposed topology, each without one feature such as a third node."""
        found = variants(self.design, self.columns()[self.design]) if self.attribution else ()
        if self.earlier_procedure:
            found = (each for each in found if each.change != ONE_SITE_APPROVALS)
        return tuple(each for each in found if any(map(self._includes_scenario, each.scenarios)))

    def further_runs(self) -> tuple[Coverage, ...]:
        """Return what to run on combinations of the design's changes, so that all can be judged.

        They start from the first topology. Other columns cover nothing, so that adding one leaves
        the plan of these runs as it is. If a column has the name of a different combination, as an
        edited choice does, that combination gets a number.
        """
        present = next(iter(self.topologies))
        if not (self.combinations and self.attribution) or present == self.design:
            return ()
        columns, every = self.columns(), tuple(SCENARIOS.values())
        design = columns[self.design]
        sizes = [(self.design, design), *(resized(self.design, design, n) for n in self.nodes)]
        others = [Coverage(name, topology, every) for name, topology in sizes]
        weakened = list(variants(self.design, design))  # whichever scenarios are chosen
        others += [Coverage(each.name, each.topology, each.scenarios) for each in weakened]
        changes = tuple(each.change for each in weakened)
        first, is_earlier = Coverage(present, columns[present], every), self.earlier_combinations
        return tuple(
            each
            if columns.get(each.name, each.topology) == each.topology
            else Coverage(f"{each.name}-0", each.topology, each.scenarios)
            for each in plan_runs(first, design, changes, (*others,), is_earlier=is_earlier)
            if any(map(self._includes_scenario, each.scenarios))
        )

    def all_topologies(self) -> dict[str, Topology]:
        """Return all topologies to run drills on, by name: columns, variants and combinations."""
        topologies = self.columns()
        for each in self._list_partly_run():
            _add_topology(topologies, each.name, each.topology)
        return topologies

    def scenarios(self, name: str) -> tuple[Scenario, ...]:
        """Return the failures and load tests to run on the topology `name`, after user filters."""
        wanted = tuple(SCENARIOS.values())
        if name not in self.columns():
            wanted = next(each.scenarios for each in self._list_partly_run() if each.name == name)
        return tuple(filter(self._includes_scenario, wanted))

    def _list_partly_run(self) -> Iterator[Variant | Coverage]:
        """Yield the topologies that run only some scenarios."""
        yield from self.variants()
        yield from self.further_runs()

    def _includes_scenario(self, scenario: Scenario) -> bool:
        """Whether the user's options, such as `--scenario`, select this review scenario."""
        if self.chosen_scenarios:
            return scenario.name in self.chosen_scenarios
        if scenario.name in self.later_scenarios:
            return False
        is_slow = scenario in (LOSSY_SWITCH, SITE_DURING_MAINTENANCE)
        if is_slow and self.quick and self.earlier_procedure:
            return False
        return scenario.basic or not self.crashes_only

    def operator_policy(self, job: Job) -> OperatorPolicy:
        """Return what the scripted operator does in a job, which is the same on every topology."""
        if self.earlier_procedure:
            return OperatorPolicy.RUNBOOK
        return OperatorPolicy.WAIT if job.waits else OperatorPolicy.FAIL_OVER

    def current(self, runs: Sequence[Run]) -> list[Run]:
        """Return the `runs` that used the topology, rates and preloaded ledger now configured.

        Capacities at different shares of a core are not comparable, so only those at the latest
        share are kept. The others count as missing.
        """
        topologies = self.all_topologies()
        matching = [
            self._without_other_latency(run)
            for run in runs
            if run.topology == topologies.get(run.name)
            and (run.rate, run.settled) == (self.rate, self.settled)
            and run.latency_rate in (None, self.latency_rate)
        ]
        node_cpu = find_latest_node_cpu(matching)
        return [
            run.without(CAPACITY) if run.capacity and run.capacity.node_cpu != node_cpu else run
            for run in matching
        ]

    def _without_other_latency(self, run: Run) -> Run:
        """Drop a latency that a run of formats 1 to 5 took at another rate, beside its failures."""
        if STEADY.name not in run.observations or run.planned_rate == self.latency_rate:
            return run
        return run.without(STEADY)

    def latency_rate_of(self, job: Job) -> float | None:
        """Return the rate of a job that measures latency; None for any other job."""
        return self.latency_rate if STEADY in job.batch else None

    def missing(self, runs: Sequence[Run]) -> Iterator[Job]:
        """Yield a job per batch of scenarios that has no result in `runs` yet, seed by seed.

        Every topology runs once before any is repeated. A failure that ended in a forced failover
        needs a second job, in which the operator waits.
        """
        results = [(r, *each) for r in self.current(runs) for each in r.observations.items()]
        done = {(r.name, r.seed, scenario) for r, scenario, _ in results if not r.waits}
        waited = {(r.name, r.seed, scenario) for r, scenario, _ in results if r.waits}
        forced = {
            (r.name, r.seed, scenario)
            for r, scenario, result in results
            if isinstance(result, Impact) and result.forced and not self.earlier_procedure
        }
        for seed in range(1, self.repeat + 1):
            for name, topology in self.all_topologies().items():
                wanted = [
                    each
                    for each in self.scenarios(name)
                    if (name, seed, each.name) not in done and not each.unsupported(topology)
                ]
                yield from (Job(name, topology, seed, each) for each in batches(wanted, topology))
                for each in self.scenarios(name):
                    if (name, seed, each.name) in forced - waited:
                        yield Job(name, topology, seed, (each,), waits=True)


def _topology_name(source: str) -> str:
    """Return the short name of a topology given as a built-in name or a file."""
    path = Path(source)
    return path.stem if path.suffix.lower() == ".toml" else path.name


def _add_topology(topologies: dict[str, Topology], name: str, topology: Topology) -> None:
    """Add a topology by name. Raises `ReviewError` if a different one has that name."""
    if topologies.setdefault(name, topology) != topology:
        raise ReviewError(f"two different topologies would be named {name!r}; rename the file")
