"""Splits the evidence of one drill into a measurement per scenario, without I/O."""

import math
from collections.abc import Iterable, Iterator, Sequence
from statistics import fmean
from typing import Final

import msgspec

from deploy.topology import Topology
from loadtest.checkers import Verdict
from loadtest.client.history import History
from loadtest.drills.steps.leadership import ETCD_LEADER_NOTE
from loadtest.drills.verdict.record import DrillEvidence
from loadtest.drills.verdict.summary import list_failed_steps
from loadtest.evidence.downtime import (
    DowntimeEnd,
    downtime_horizon,
    ended_by,
    ends_in_outage,
    longest_downtime,
)
from loadtest.evidence.events import (
    AnyEvent,
    CapacityMeasured,
    Healed,
    Injected,
    Noted,
    Observed,
    OperatorCommand,
    ServicesProbed,
    Steady,
)
from loadtest.evidence.latency import FaultLatency, Latency, around_faults, latency_between
from loadtest.evidence.metrics import longest_wait, measure
from loadtest.evidence.payments import Payment, payments_of
from loadtest.evidence.repairs import DowntimeParts, split_downtime
from loadtest.evidence.saturation import Bottleneck
from loadtest.evidence.usage import Limit, summarise_usage
from loadtest.review.scenarios import CAPACITY, STEADY, Scenario
from loadtest.runs.machine_load import MAX_IDLE_SHARE
from loadtest.verdicts.checks import Status
from loadtest.verdicts.metrics import Metric
from loadtest.verdicts.undelayed import UndelayedRun

MAX_LATENCY_BUSY_SHARE: Final = 0.5
"""Above this share of its processor time, latency says more about the machine than the design."""

_FORCED: Final = "--allow-data-loss"
_ORDINARY_MS: Final = 2_000.0
_RECOVERED_MS: Final = 1_000.0  # every scenario holds its fault this long after a recovery
_IN_FLIGHT_MS: Final = 200.0  # a payment scheduled this long before a fault may be delayed by it


class SteadyState(msgspec.Struct, frozen=True, tag="steady"):
    """Latency without a fault, and the share of the machine's processor time in use meanwhile.

    `p99_delay_ms` is the part of the p99 that the machine or the generator was measured to cause.
    Results of formats 1 to 5 have no `busy_share`, and those of formats 1 to 6 no delay.
    """

    latency: Latency
    busy_share: float | None = None
    p99_delay_ms: float = 0.0

    @property
    def is_saturated(self) -> bool:
        """Whether the machine was less than half idle."""
        return (self.busy_share or 0.0) > MAX_LATENCY_BUSY_SHARE


class Capacity(msgspec.Struct, frozen=True, tag="capacity"):
    """The requests/s that a saturated leader served while every node had `node_cpu` cores.

    It is a `lower_bound` unless the leader used its share. `bottleneck` then names the limit, and
    so does `limited_by` if that limit was the test's. The leader used `leader_cores`, and
    `idle_cores` without any load.

    Results of formats 1 to 8 have neither a share nor a `bottleneck`. Their `rate` is the highest
    that a rising load sustained, with all nodes competing for the machine.
    """

    rate: float
    lower_bound: bool = False
    limited_by: Limit | None = None
    node_cpu: float | None = None
    bottleneck: Bottleneck | None = None
    leader_cores: float | None = None
    idle_cores: float | None = None

    @classmethod
    def of(cls, measured: CapacityMeasured) -> Capacity:
        """Take the figure of a drill's step, from its saturation if it has one."""
        saturation = measured.saturation
        if saturation is None:
            return cls(measured.rate, measured.lower_bound, measured.limited_by)
        is_bound = not saturation.is_conclusive
        bottleneck = (saturation.bottleneck or Bottleneck.UNKNOWN) if is_bound else None
        return cls(
            saturation.rate,
            lower_bound=is_bound,
            limited_by=bottleneck.limit if bottleneck else None,
            node_cpu=saturation.node_cpu,
            bottleneck=bottleneck,
            leader_cores=saturation.leader_cores,
            idle_cores=saturation.idle_cores,
        )


class AcquirerImpact(msgspec.Struct, frozen=True):
    """What one failure did to the payments that acquirers decide.

    `without_sale` counts the charges for which the ledger has no sale, and `without_sale_minor` is
    their sum in yen. Both are None if the books could not be compared.
    """

    in_flight: int | None
    without_sale: int | None
    without_sale_minor: int | None
    failover_declines: int


class Impact(msgspec.Struct, frozen=True, tag="impact"):
    """The effect of one failure. `services` were available just before its repair.

    `pause_ms` is the downtime before the repair, less the ordinary wait for a response.
    `longest_wait_ms` is None in results of format 1. `failed_check` says which check the cluster
    failed after the fault. Unless `ledgers_checked`, `lost` and `duplicates` are lower bounds.
    `acquirers` is set only if the topology has some. `forced`: the operator forced a failover.
    `added_latency_ms` is the rise in mean latency that remained just before the repair.
    `etcd_leader_hit`: etcd's leader was in the site of the fault. `downtime_parts` splits
    `downtime_ms` between the failure and its repair. These three are None if not recorded.
    `delay_ms` is the part of `downtime_ms` that the machine or the generator was measured to cause.
    """

    downtime_ms: float
    pause_ms: float
    ended_by: DowntimeEnd
    lost: int
    duplicates: int
    services: int
    site_failover: bool
    latency: FaultLatency
    longest_wait_ms: float | None = None
    failed_check: str = ""
    ledgers_checked: bool = True
    acquirers: AcquirerImpact | msgspec.UnsetType = msgspec.UNSET
    forced: bool = False
    added_latency_ms: float | None = None
    etcd_leader_hit: bool | None = None
    downtime_parts: DowntimeParts | None = None
    delay_ms: float = 0.0

    @property
    def before_repair_ms(self) -> float:
        """The downtime without a pause that the repair caused, if the two were told apart."""
        parts = self.downtime_parts  # its `failure_ms` also covers a fault that sets the scene
        return min(self.downtime_ms, parts.failure_ms) if parts else self.downtime_ms

    def lengthen(self, added_ms: float) -> Impact:
        """Add a time, which may be negative, to the downtime and the longest wait."""
        if parts := self.downtime_parts:
            parts = DowntimeParts(max(0.0, parts.failure_ms + added_ms), parts.repair_ms)
        return msgspec.structs.replace(
            self,
            downtime_parts=parts,
            downtime_ms=max(0.0, self.downtime_ms + added_ms),
            pause_ms=max(0.0, self.pause_ms + added_ms),
            longest_wait_ms=self.longest_wait_ms and max(0.0, self.longest_wait_ms + added_ms),
        )


Observation = SteadyState | Capacity | Impact


class Run(msgspec.Struct, frozen=True):
    """The results from one cluster, by scenario.

    `rate` is the planned load and `actual_rate` the one sustained. `evidence` names the evidence
    directory. `problem` says why scenarios are missing. `violations` lists the failed checkers, and
    `failed_checks` the step checks that would fail a drill. `busy_share` is the largest share
    of the processors that other programs used before, during or after the run. Older results lack
    it, `date` and `version`. `limited_by` is the limit that cost a verdict or a result, if one did.
    `settled` is the number of preloaded payments. The steady scenario runs at `latency_rate`.
    In a run that `waits`, the operator waited for the repair instead of forcing a failover.
    """

    name: str
    topology: Topology
    seed: int
    rate: float
    machine: str
    observations: dict[str, Observation] = {}
    actual_rate: float = 0.0
    evidence: str = ""
    seal: str = ""
    problem: str = ""
    violations: tuple[str, ...] = ()
    failed_checks: str = ""
    waits: bool = False
    date: str = ""
    version: str = ""
    busy_share: float | None = None
    limited_by: Limit | None = None
    settled: int = 0
    latency_rate: float | None = None

    @property
    def planned_rate(self) -> float:
        """The requests per second that this run was meant to send."""
        return self.latency_rate or self.rate

    @property
    def capacity(self) -> Capacity | None:
        """The result of the scenario `capacity`, if this run has one."""
        found = self.observations.get(CAPACITY.name)
        return found if isinstance(found, Capacity) else None

    def without(self, scenario: Scenario) -> Run:
        """Return this run without its result of one scenario."""
        kept = {name: each for name, each in self.observations.items() if name != scenario.name}
        return msgspec.structs.replace(self, observations=kept)

    @property
    def was_busy(self) -> bool:
        """Whether other programs ran on the machine before, during or after this run."""
        return (self.busy_share or 0.0) > MAX_IDLE_SHARE

    @property
    def was_reduced(self) -> bool:
        """Whether this run has results, but at less than the planned load."""
        return bool(self.observations) and 0 < self.actual_rate < self.planned_rate

    @property
    def is_starved(self) -> bool:
        """Whether this run is incomplete, and the machine was too busy or slow for it."""
        is_short_of_cpu = self.was_busy or self.limited_by in (Limit.GENERATOR, Limit.MACHINE)
        return bool(self.problem) and is_short_of_cpu


def observe(evidence: DrillEvidence, batch: Sequence[Scenario]) -> dict[str, Observation]:
    """Extract each scenario's downtime, latency or capacity from a review drill's evidence.

    A success does not count without the checkers' verdicts. A failure does, because a cluster that
    never recovers may have no ledger to read.
    """
    verdict = evidence.verdict
    if not _ledgers_checked(evidence):
        failed = _measure_impacts(evidence, batch) if verdict.course.broken else ()
        return {name: impact for name, impact in failed if impact.failed_check}
    found: dict[str, Observation] = {}
    if STEADY in batch and (start_ms := verdict.course.steady_ms) is not None:
        end_ms = measure(evidence.history).stopped_ms
        usage = summarise_usage(evidence.history, start_ms, end_ms)
        if latency := latency_between(payments_of(evidence.history), start_ms, end_ms):
            undelayed = payments_of(UndelayedRun(evidence.history).history)
            best = latency_between(undelayed, start_ms, end_ms) or latency
            delay_ms = max(0.0, latency.p99_ms - best.p99_ms)
            found[STEADY.name] = SteadyState(latency, usage.busy_share if usage else None, delay_ms)
    if CAPACITY in batch and verdict.course.carried:
        capacity = Capacity.of(verdict.course.carried[0])
        if capacity.rate:
            found[CAPACITY.name] = capacity
    return found | dict(_measure_impacts(evidence, batch))


def violations(evidence: DrillEvidence) -> tuple[str, ...]:
    """Return the names of the consistency checkers that failed in a drill.

    After a forced failover, only failures that data loss cannot explain count.
    """
    failed = [each.checker for each in evidence.verdict.findings if each.verdict is Verdict.FAIL]
    if _was_forced(evidence.events):
        return tuple(each for each in failed if each in ("divergence", "double_effect"))
    return tuple(failed)


def failed_checks(evidence: DrillEvidence) -> str:
    """Return the message of a drill's failed step checks, or "" if none failed.

    Checks after a fault that had no effect are ignored, and so are excused ones.
    """
    if _are_checks_excused(evidence):
        return ""
    starts = [each.at_ms for each in _events_of_type(Injected, evidence.events)]
    ineffective = [
        e.at_ms for e in _events_of_type(Observed, evidence.events) if e.took_effect is False
    ]
    first_ms = min(ineffective, default=None)
    if first_ms is None:
        return "; ".join(list_failed_steps(evidence.events))
    until_ms = max((at_ms for at_ms in starts if at_ms <= first_ms), default=first_ms)
    return "; ".join(list_failed_steps([each for each in evidence.events if each.at_ms < until_ms]))


def _are_checks_excused(evidence: DrillEvidence) -> bool:
    """Whether measured delay explains every step that failed in a drill."""
    checks = evidence.verdict.measured_checks
    return any(e.metric is Metric.FAILED_STEPS and e.status is Status.DELAYED for e in checks)


def _ledgers_checked(evidence: DrillEvidence) -> bool:
    """Whether the drill has metrics and every checker reached a definite verdict."""
    verdicts = {finding.verdict for finding in evidence.verdict.findings}
    return bool(evidence.verdict.figures and verdicts) and Verdict.UNKNOWN not in verdicts


def _measure_impacts(
    evidence: DrillEvidence, batch: Sequence[Scenario]
) -> Iterator[tuple[str, Impact]]:
    """Yield (scenario name, its downtime and losses) for each failure that a drill measured."""
    starts = [each.at_ms for each in _events_of_type(Injected, evidence.events)]
    first = 0
    for scenario in (each for each in batch if each.faults):
        if first >= len(starts):
            return
        following = first + len(scenario.faults)
        end_ms = starts[following] if following < len(starts) else math.inf
        events = [each for each in evidence.events if starts[first] <= each.at_ms < end_ms]
        is_excused = _are_checks_excused(evidence) and list_failed_steps(events)
        if _has_result(events) and not is_excused:
            yield scenario.name, _measure_impact(evidence, events, end_ms)
        first = following


def _has_result(events: Sequence[AnyEvent]) -> bool:
    """Whether the events show effective faults followed by a recovery or a failed check."""
    if any(each.took_effect is False for each in _events_of_type(Observed, events)):
        return False
    if list_failed_steps(events):
        return True
    probes = _events_of_type(ServicesProbed, events)
    return bool(probes) and any(
        each.at_ms > probes[0].at_ms for each in _events_of_type(Steady, events)
    )


def _measure_impact(evidence: DrillEvidence, events: Sequence[AnyEvent], end_ms: float) -> Impact:
    """Compute the downtime, latency and lost payments of one injected failure, up to `end_ms`."""
    history, fault = evidence.history, _events_of_type(Injected, events)[-1]
    stopped_ms, everything = measure(history).stopped_ms, payments_of(history)
    # A probe that an earlier outage left unanswered would turn idle time into downtime.
    payments = [each for each in everything if each.due_ms >= events[0].at_ms - _ORDINARY_MS]
    failed_steps = list_failed_steps(events)
    unrecovered = failed_steps and end_ms == math.inf and ends_in_outage(payments, stopped_ms)
    if end_ms == math.inf:
        end_ms = downtime_horizon(history, payments, stopped_ms)
    probe = next(
        iter(_events_of_type(ServicesProbed, events)), ServicesProbed((), (), at_ms=end_ms)
    )
    ordinary_ms, _ = longest_downtime(payments, fault.at_ms - _ORDINARY_MS, fault.at_ms)
    failover_ms, _ = longest_downtime(payments, fault.at_ms, probe.at_ms)
    # The probe precedes the repair, so an outage that is cut off there would never reach it.
    repairs = (each.began_ms for each in _events_of_type(Healed, events) if each.began_ms)
    repair_ms = min((each for each in repairs if each >= probe.at_ms), default=probe.at_ms)
    lasted_ms, start_ms = longest_downtime(payments, fault.at_ms, repair_ms)
    downtime_ms, down_at_ms = longest_downtime(payments, fault.at_ms, end_ms)
    # Ledgers are checked once per cluster. A loss is charged to the forced failover if there was
    # one, and otherwise to every failure of the run.
    affected = {each.checker: each.affected for each in evidence.verdict.findings}
    cleared = _was_forced(evidence.events) and not _was_forced(events)
    latencies = evidence.verdict.latencies or tuple(
        around_faults(everything, evidence.events, stopped_ms)
    )
    return Impact(
        downtime_ms=downtime_ms,
        pause_ms=max(0.0, failover_ms - ordinary_ms),
        ended_by=DowntimeEnd.NEVER if unrecovered else ended_by(start_ms, lasted_ms, events),
        lost=0 if cleared else affected.get("lost_approval", 0),
        duplicates=affected.get("double_effect", 0),
        services=len(probe.offered),
        site_failover=_site_at(evidence, fault.at_ms) != _site_at(evidence, probe.at_ms),
        latency=latencies[fault.id],
        longest_wait_ms=longest_wait(history, fault.at_ms - _IN_FLIGHT_MS, end_ms - _IN_FLIGHT_MS),
        failed_check="; ".join(failed_steps),
        ledgers_checked=_ledgers_checked(evidence),
        acquirers=_measure_acquirers(evidence),
        forced=_was_forced(events),
        added_latency_ms=_added_latency_ms(payments, fault.at_ms, probe.at_ms),
        downtime_parts=split_downtime(payments, events, end_ms),
        etcd_leader_hit=_was_etcd_leader_hit(evidence, fault),
        delay_ms=_measure_delay_ms(history, (down_at_ms, downtime_ms), fault.at_ms, end_ms),
    )


def _measure_delay_ms(
    history: History, longest: tuple[float, float], from_ms: float, to_ms: float
) -> float:
    """Return how much shorter the longest downtime would have been without measured delay.

    `longest` has its start and length. As in a drill's verdict, another outage may then be longer.
    """
    run = UndelayedRun(history)
    start_ms, length_ms = longest
    shortened_ms = length_ms - sum(run.delay.of_period(start_ms, start_ms + length_ms))
    remaining_ms, _ = longest_downtime(payments_of(run.history), from_ms, to_ms)
    return max(0.0, length_ms - max(shortened_ms, remaining_ms))


def _added_latency_ms(
    payments: Sequence[Payment], fault_ms: float, repair_ms: float
) -> float | None:
    """Return how much higher mean latency was before a repair than before its fault, if known."""
    completed = [each for each in payments if each.completed]
    before = [e.latency_ms for e in completed if fault_ms - _ORDINARY_MS <= e.ended_ms < fault_ms]
    after = [e.latency_ms for e in completed if repair_ms - _RECOVERED_MS <= e.due_ms < repair_ms]
    return fmean(after) - fmean(before) if before and after else None


def _was_etcd_leader_hit(evidence: DrillEvidence, fault: Injected) -> bool | None:
    """Whether etcd's leader was in the active site just before a fault; None if not recorded."""
    leader = ""
    for event in (each for each in evidence.events if each.at_ms < fault.at_ms):
        if isinstance(event, Injected):
            leader = ""  # that note was about an earlier fault
        elif isinstance(event, Noted) and event.what == ETCD_LEADER_NOTE:
            leader = event.detail
    return leader in evidence.topology.at(_site_at(evidence, fault.at_ms)) if leader else None


def _measure_acquirers(evidence: DrillEvidence) -> AcquirerImpact | msgspec.UnsetType:
    """Return the acquirer metrics of a drill with a single scenario; unset without acquirers."""
    if (metrics := evidence.verdict.acquirers) is None:
        return msgspec.UNSET
    charges = metrics.without_sale
    return AcquirerImpact(
        in_flight=metrics.out_at_fault,
        without_sale=None if charges is None else len(charges),
        without_sale_minor=None if charges is None else metrics.without_sale_minor,
        failover_declines=metrics.failover_declines,
    )


def _site_at(evidence: DrillEvidence, at_ms: float) -> str:
    """Return the site of the leader that was last elected at or before `at_ms`."""
    for entry in reversed(evidence.process_logs):
        if entry.event == "takeover" and entry.at_ms <= at_ms:
            return evidence.topology.site_of(entry.who)
    return evidence.topology.active_site


def _was_forced(events: Sequence[AnyEvent]) -> bool:
    """Whether the operator ran a forced failover during these events."""
    return any(_FORCED in each.command for each in _events_of_type(OperatorCommand, events))


def _events_of_type[E](kind: type[E], events: Sequence[AnyEvent]) -> list[E]:
    """Return the drill events that are instances of one event class."""
    return [each for each in events if isinstance(each, kind)]


def find_latest_node_cpu(runs: Sequence[Run]) -> float | None:
    """Return the share of a core in the last of these runs that has a capacity, if it had one."""
    return next((run.capacity.node_cpu for run in reversed(runs) if run.capacity), None)


def list_releases(runs: Iterable[Run]) -> list[str]:
    """Name the releases that measured these runs, as in "Kessai 0.5.0"."""
    return sorted({f"Kessai {run.version}" for run in runs if run.observations and run.version})
