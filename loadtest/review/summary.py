"""Aggregates runs into the review's tables, without I/O. This is the schema of review.json."""

import enum
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final, Literal

from msgspec import UNSET, UnsetType

from deploy.topology import Topology
from loadtest.evidence.metrics import Spread
from loadtest.evidence.ruling import Ruling
from loadtest.evidence.usage import Limit
from loadtest.reports.model import DowntimeEnd
from loadtest.review.observations import (
    AcquirerImpact,
    Capacity,
    Impact,
    Run,
    SteadyState,
    find_latest_node_cpu,
)
from loadtest.review.plan import Plan
from loadtest.review.scenarios import CAPACITY, SCENARIOS, SLOW_STANDBY, STEADY, Scenario
from loadtest.review.variants import Variant

NOISE_MS: Final = 300.0
"""Downtimes differ only if their ranges are further apart than this."""

MAX_DOWNTIME_MS: Final = 5_000.0
MAX_WAIT_MS: Final = 10_000.0
MAX_ADDED_LATENCY_MS: Final = 200.0
"""A failure is tolerated only within these three limits, in every run."""

_SEVERITY: Final = list(DowntimeEnd)


@dataclass(frozen=True, slots=True)
class AcquirerOutcome:
    """The spreads of `AcquirerImpact`. Unless `books_checked`, some runs' charges are unknown."""

    in_flight: Spread | None
    without_sale: Spread | None
    without_sale_minor: Spread | None
    failover_declines: Spread
    books_checked: bool

    @classmethod
    def of(cls, impacts: Sequence[AcquirerImpact]) -> AcquirerOutcome:
        """Aggregate one failure scenario's acquirer metrics over its repeated runs."""
        return cls(
            in_flight=Spread.of_known(each.in_flight for each in impacts),
            without_sale=Spread.of_known(each.without_sale for each in impacts),
            without_sale_minor=Spread.of_known(each.without_sale_minor for each in impacts),
            failover_declines=Spread.of([each.failover_declines for each in impacts]),
            books_checked=all(each.without_sale is not None for each in impacts),
        )

    @property
    def most_without_sale(self) -> float:
        """The most charges without a sale that any run is known to have left."""
        return self.without_sale.greatest if self.without_sale else 0


@dataclass(frozen=True, slots=True)
class Outcome:
    """One failure on one topology. A value without a spread is the worst of all runs.

    If the operator `forced` a failover, `waiting` is the outcome of waiting for the repair instead.
    `etcd_leader_hit` has an item for each run that recorded where etcd's leader was. `worst_runs`
    counts the runs that ended as `ended_by` says, `site_failovers` those with a site failover, and
    `forced_runs` those in which it was forced. `failure_ms` and `repair_ms` are the parts of
    `downtime_ms`, from the runs that recorded them. Designs are compared by `before_repair_ms`,
    which is `downtime_ms` without any pause that the repair caused.
    """

    runs: int
    downtime_ms: Spread
    ended_by: DowntimeEnd
    lost: Spread
    duplicates: int
    services: int
    site_failover: bool
    longest_wait_ms: Spread | None = None
    failed_check: str = ""
    ledgers_checked: bool = True
    acquirers: AcquirerOutcome | UnsetType = UNSET
    forced: bool = False
    waiting: Outcome | None = None
    added_latency_ms: Spread | None = None
    etcd_leader_hit: tuple[bool, ...] = ()
    worst_runs: int = 0
    site_failovers: int = 0
    forced_runs: int = 0
    failure_ms: Spread | None = None
    repair_ms: Spread | None = None
    before_repair_ms: Spread = field(kw_only=True)

    @classmethod
    def of(cls, impacts: Sequence[Impact], waiting: Sequence[Impact] = ()) -> Outcome:
        """Aggregate one failure scenario's downtime and losses over its repeated runs."""
        at_acquirers = [each.acquirers for each in impacts if each.acquirers is not UNSET]
        parts = [each.downtime_parts for each in impacts if each.downtime_parts]
        ended_by = max((each.ended_by for each in impacts), key=_SEVERITY.index)
        return cls(
            runs=len(impacts),
            downtime_ms=Spread.of([each.downtime_ms for each in impacts]),
            ended_by=ended_by,
            lost=Spread.of([each.lost for each in impacts]),
            duplicates=max(each.duplicates for each in impacts),
            services=min(each.services for each in impacts),
            site_failover=any(each.site_failover for each in impacts),
            longest_wait_ms=Spread.of_known(each.longest_wait_ms for each in impacts),
            failed_check=next(filter(None, (each.failed_check for each in impacts)), ""),
            ledgers_checked=all(each.ledgers_checked for each in impacts),
            acquirers=AcquirerOutcome.of(at_acquirers) if at_acquirers else UNSET,
            forced=any(each.forced for each in impacts),
            waiting=cls.of(waiting) if waiting else None,
            added_latency_ms=Spread.of_known(each.added_latency_ms for each in impacts),
            etcd_leader_hit=tuple(hit for e in impacts if (hit := e.etcd_leader_hit) is not None),
            worst_runs=sum(each.ended_by is ended_by for each in impacts),
            site_failovers=sum(each.site_failover for each in impacts),
            forced_runs=sum(each.forced for each in impacts),
            failure_ms=Spread.of_known(each.failure_ms for each in parts),
            repair_ms=Spread.of_known(each.repair_ms for each in parts),
            before_repair_ms=Spread.of([each.before_repair_ms for each in impacts]),
        )

    @property
    def safe(self) -> bool:
        """Whether the cluster eventually recovered, with no payment lost, duplicated or unsold."""
        if self.acquirers is not UNSET and self.acquirers.most_without_sale:
            return False
        return self.recovered and not (self.lost.greatest or self.duplicates)

    @property
    def recovered(self) -> bool:
        """Whether the cluster eventually recovered, and failed no check."""
        return self.ended_by is not DowntimeEnd.NEVER and not self.failed_check

    @property
    def stopped_safely(self) -> bool:
        """Whether the cluster lost payments, if any, only because an operator chose to force it."""
        if self.forced:
            return self.recovered and (self.waiting is None or self.waiting.safe)
        return self.safe

    @property
    def is_within_limits(self) -> bool:
        """Whether downtime, longest wait and added latency were acceptable in every run."""
        limits = (
            (self.downtime_ms, MAX_DOWNTIME_MS),
            (self.longest_wait_ms, MAX_WAIT_MS),
            (self.added_latency_ms, MAX_ADDED_LATENCY_MS),
        )
        return all(spread is None or spread.greatest <= limit for spread, limit in limits)

    @property
    def is_still_slow(self) -> bool:
        """Whether, in any run, latency had not returned to normal by the time of the repair."""
        added_ms = self.added_latency_ms
        return added_ms is not None and added_ms.greatest > MAX_ADDED_LATENCY_MS

    @property
    def resumed_safely(self) -> bool:
        """Whether payments resumed by themselves, however late, and none was harmed."""
        return self.ended_by is DowntimeEnd.ITSELF and self.services > 0 and self.safe

    @property
    def tolerated(self) -> bool:
        """Whether payments resumed by themselves within the limits, and none was harmed."""
        return self.resumed_safely and self.is_within_limits


class Origin(enum.StrEnum):
    """Where the figures of one scenario on one topology come from."""

    OWN = "own"
    PUBLISHED = "published"
    ESTIMATED = "estimated"  # published, and adjusted to another round trip or topology


@dataclass(frozen=True, slots=True)
class UnusedRuns:
    """The `count` of own runs of the topology `name` that `--published` cannot use.

    They were measured with the value `own` of `setting`, and the review has `wanted`. Both are
    None if the difference is elsewhere in the topology.
    """

    name: str
    count: int
    setting: Literal["rate", "latency_rate", "rtt_ms", "settled", "topology"]
    own: float | None = None
    wanted: float | None = None


@dataclass(frozen=True, slots=True)
class System:
    """The results of one topology. Unmeasured costs are None; `not_measured` names failures.

    `capacity` is only a lower bound if `capacity_limits` is not empty. It lists what limited the
    runs, with None for a limit that was not the test's or was not recorded; each run has its own
    `bottleneck`. `origins` has an entry for each scenario with a result.
    """

    name: str
    topology: Topology
    servers: int
    p50_ms: Spread | None
    p99_ms: Spread | None
    capacity: Spread | None
    capacity_limits: tuple[Limit | None, ...]
    failures: dict[str, Outcome]
    not_measured: tuple[str, ...]
    not_applicable: dict[str, str]
    runs: tuple[Run, ...]
    origins: dict[str, Origin] = field(default_factory=dict)

    @property
    def is_latency_saturated(self) -> bool:
        """Whether the machine was less than half idle in any measurement of latency."""
        return any(each.is_saturated for each in samples(self.runs, STEADY, SteadyState))

    @property
    def unplanned(self) -> dict[str, Outcome]:
        """The outcomes that count as failures: all but the planned handover."""
        return {name: each for name, each in self.failures.items() if not SCENARIOS[name].planned}

    @property
    def tolerated(self) -> int:
        """Return the number of failure scenarios that this system tolerated."""
        return sum(each.tolerated for each in self.unplanned.values())

    @property
    def acquirer_outcomes(self) -> dict[str, AcquirerOutcome]:
        """The acquirer metrics of each measured failure; empty without acquirers."""
        return {k: v.acquirers for k, v in self.failures.items() if v.acquirers is not UNSET}


class Benefit(enum.StrEnum):
    """What a change buys in one failure, most valuable first."""

    NO_LOSS = "no_loss"
    NO_OUTAGE = "no_outage"
    NO_OPERATOR = "no_operator"
    WITHIN_LIMITS = "within_limits"
    NO_SITE_FAILOVER = "no_site_failover"
    FASTER = "faster"
    FASTER_ONCE = "faster_once"
    UNKNOWN = "unknown"
    NOTHING = "nothing"
    SLOWER_ONCE = "slower_once"
    WORSE = "worse"


@dataclass(frozen=True, slots=True)
class Attribution:
    """What one change buys, by failure, against the system `without` it."""

    change: str
    without: str
    base: str
    benefits: dict[str, Benefit]


@dataclass(frozen=True, slots=True)
class Review:
    """`systems` holds the `columns`, variants and `combinations`. `missing` counts measurements.

    `derived` names the sizes and variants of the design. The time limits count in every system's
    tolerated failures, but decide the ruling only if the design `is_built_in` and unchanged.
    `published_rtt_ms`, the round trip of the published runs, is set only with `--published`.
    The `estimated_columns` have figures from similar published topologies. The `combinations` of
    the design's changes ran only the scenarios that they cannot borrow.

    Every capacity was measured with `capacity_node_cpu` cores for each node. That is None if there
    is no capacity, or if an earlier release measured them without equal shares.
    """

    design: str
    rate: float
    columns: tuple[str, ...]
    failures: tuple[str, ...]
    systems: dict[str, System]
    attribution: tuple[Attribution, ...]
    missing: int
    crashes_only: bool = False
    chosen_scenarios: tuple[str, ...] = ()
    derived: tuple[str, ...] = ()
    earlier_procedure: bool = False
    is_built_in: bool = True
    later_scenarios: tuple[str, ...] = ()
    latency_rate: float = 0.0
    published_rtt_ms: float | None = None
    unused_runs: tuple[UnusedRuns, ...] = ()
    estimated_columns: tuple[str, ...] = ()
    combinations: tuple[str, ...] = ()
    capacity_node_cpu: float | None = None
    # These began with format 9. They have their own key, so that a stored review keeps its JSON.
    newer_scenarios: tuple[str, ...] = ()

    @property
    def runs(self) -> list[Run]:
        """Return the runs of all systems in one list, ordered by system."""
        return [run for system in self.systems.values() for run in system.runs]

    @property
    def has_acquirers(self) -> bool:
        """Whether any column runs with acquirers."""
        return any(self.systems[name].topology.acquirers for name in self.columns)

    @property
    def violated(self) -> bool:
        """Whether a consistency check failed in any run."""
        return any(run.violations for run in self.runs)

    @property
    def check_failed(self) -> bool:
        """Whether any run broke ledger consistency, or the proposed topology failed a step."""
        return self.violated or any(run.failed_checks for run in self.systems[self.design].runs)

    @property
    def ruling(self) -> Ruling:
        """Return PASS if the reviewed topology survived every applicable failure as required.

        Where an outage is expected, it is enough that the design stopped safely.
        """
        as_required = all(
            self._is_as_required(name, outcome)
            for name, outcome in self.systems[self.design].failures.items()
        )
        if not as_required or self.check_failed:
            return Ruling.FAIL
        is_conclusive = self.systems[self.design].unplanned and not self.missing
        return Ruling.PASS if is_conclusive else Ruling.INCONCLUSIVE

    def _is_as_required(self, scenario: str, outcome: Outcome) -> bool:
        """Whether the design's outcome in a scenario allows a pass."""
        if SCENARIOS[scenario].outage_expected:
            return outcome.stopped_safely
        has_limits = self.is_built_in and not SCENARIOS[scenario].delay_expected
        return outcome.tolerated if has_limits else outcome.resumed_safely


def summarise(plan: Plan, runs: Sequence[Run]) -> Review:
    """Aggregate the runs that match the plan into a `Review`."""
    runs = plan.current(runs)
    systems = {
        name: summarise_system(
            name, topology, plan.scenarios(name), [r for r in runs if r.name == name]
        )
        for name, topology in plan.all_topologies().items()
    }
    design = systems[plan.design]
    failures = tuple(each.name for each in plan.scenarios(plan.design) if each.faults)
    is_partial = any(name not in plan.later_scenarios for name in left_out(plan))
    combinations = tuple(e.name for e in plan.further_runs() if e.name not in plan.columns())
    newer = tuple(name for name in plan.later_scenarios if name == SLOW_STANDBY.name)
    return Review(
        design=plan.design,
        rate=plan.rate,
        columns=tuple(plan.columns()),
        failures=failures,
        systems=systems,
        attribution=tuple(
            _attribute_benefits(v, design, systems[v.name], failures) for v in plan.variants()
        ),
        missing=sum(len(job.batch) for job in plan.missing(runs)),
        crashes_only=plan.crashes_only and not plan.chosen_scenarios,
        chosen_scenarios=plan.chosen_scenarios if is_partial else (),
        derived=tuple(name for name in systems if name not in (*plan.topologies, *combinations)),
        earlier_procedure=plan.earlier_procedure,
        is_built_in=plan.is_design_built_in,
        later_scenarios=tuple(name for name in plan.later_scenarios if name not in newer),
        newer_scenarios=newer,
        latency_rate=plan.latency_rate,
        combinations=combinations,
        capacity_node_cpu=find_latest_node_cpu(runs),
    )


def left_out(plan: Plan) -> list[str]:
    """Name the scenarios that a decision needs and the plan lacks. No target needs `capacity`."""
    covered = (*plan.scenarios(plan.design), CAPACITY)
    return [name for name, each in SCENARIOS.items() if each not in covered]


def samples[T](
    runs: Sequence[Run], scenario: Scenario, kind: type[T], *, waits: bool = False
) -> list[T]:
    """Return one scenario's measurements of the type `kind`, from the runs that wait or do not."""
    found = (run.observations.get(scenario.name) for run in runs if run.waits == waits)
    return [each for each in found if isinstance(each, kind)]


def benefit(present: Outcome | None, absent: Outcome | None) -> Benefit:
    """Return how a topology feature helps or hurts in a failure, from runs with and without it."""
    if present is None or absent is None:
        return Benefit.UNKNOWN
    gain, cost = _advantage(present, absent), _advantage(absent, present)
    if list(Benefit).index(gain) <= list(Benefit).index(cost):
        return gain
    return Benefit.SLOWER_ONCE if cost is Benefit.FASTER_ONCE else Benefit.WORSE


def _advantage(one: Outcome, other: Outcome) -> Benefit:
    """Return the main way in which `one` beats `other`, such as no data loss; else `NOTHING`."""
    if other.lost.greatest and not one.lost.greatest:
        return Benefit.NO_LOSS
    if _SEVERITY.index(one.ended_by) < _SEVERITY.index(other.ended_by):
        if one.ended_by is DowntimeEnd.OPERATORS:
            return Benefit.FASTER
        return Benefit.NO_OPERATOR if other.ended_by is DowntimeEnd.OPERATORS else Benefit.NO_OUTAGE
    if one.ended_by is not DowntimeEnd.ITSELF:  # the drill chose the duration
        return Benefit.NOTHING
    if other.failed_check and not one.failed_check:
        return Benefit.NO_OUTAGE
    if one.is_within_limits and not other.is_within_limits:
        return Benefit.WITHIN_LIMITS
    # A site failover in only some runs does not outweigh a shorter downtime in all of them.
    is_outweighed = other.site_failovers < other.runs and _is_faster(other, one)
    if other.site_failover and not one.site_failover and not is_outweighed:
        return Benefit.NO_SITE_FAILOVER
    if not _is_faster(one, other):
        return Benefit.NOTHING
    return Benefit.FASTER if min(one.runs, other.runs) > 1 else Benefit.FASTER_ONCE


def _is_faster(one: Outcome, other: Outcome) -> bool:
    """Whether every downtime of `one` is shorter than every one of `other`, beyond the noise."""
    return one.before_repair_ms.greatest + NOISE_MS < other.before_repair_ms.least


def _attribute_benefits(
    variant: Variant, design: System, without: System, failures: Sequence[str]
) -> Attribution:
    """Compare a topology with and without one feature, and return its benefit in each failure."""
    compared = {each.name for each in variant.scenarios} - design.not_applicable.keys()
    benefits = {
        name: benefit(design.failures.get(name), without.failures.get(name))
        for name in failures
        if name in compared
    }
    return Attribution(variant.change, variant.name, variant.base or design.name, benefits)


def summarise_system(
    name: str, topology: Topology, wanted: Sequence[Scenario], runs: list[Run]
) -> System:
    """Aggregate one topology's runs into its latency, capacity and failure outcomes."""
    latencies = [each.latency for each in samples(runs, STEADY, SteadyState)]
    capacities = samples(runs, CAPACITY, Capacity)
    failures = {
        each.name: Outcome.of(found, samples(runs, each, Impact, waits=True))
        for each in wanted
        if (found := samples(runs, each, Impact))
    }
    applicable = (s.name for s in wanted if s.faults and not s.unsupported(topology))
    return System(
        name=name,
        topology=topology,
        servers=len(topology.nodes),
        p50_ms=Spread.of_known([each.p50_ms for each in latencies]),
        p99_ms=Spread.of_known([each.p99_ms for each in latencies]),
        capacity=Spread.of_known([each.rate for each in capacities]),
        capacity_limits=tuple(dict.fromkeys(c.limited_by for c in capacities if c.lower_bound)),
        failures=failures,
        not_measured=tuple(each for each in applicable if each not in failures),
        not_applicable={s.name: why for s in wanted if (why := s.unsupported(topology))},
        runs=tuple(runs),
        origins={scenario: Origin.OWN for run in runs for scenario in run.observations},
    )
