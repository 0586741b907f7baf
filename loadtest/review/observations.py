"""Splits the evidence of one drill into a measurement per scenario, without I/O."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final, TypeVar

import msgspec

from deploy.topology import Topology
from loadtest.checkers import Verdict
from loadtest.drills.record import DrillEvidence
from loadtest.evidence.events import (
    AnyEvent,
    Injected,
    Observed,
    OperatorCommand,
    ServicesProbed,
    Steady,
)
from loadtest.evidence.latency import FaultLatency, Latency, latency_between
from loadtest.evidence.metrics import longest_downtime, payments_of
from loadtest.reports.compare import OUTAGE_MS
from loadtest.reports.model import DowntimeEnd
from loadtest.review.scenarios import CAPACITY, STEADY, STEADY_STATE_S, Scenario

_FORCED: Final = "--allow-data-loss"
_ORDINARY_MS: Final = 2_000.0
_E = TypeVar("_E")


class SteadyState(msgspec.Struct, frozen=True, tag="steady"):
    """Latency without a fault."""

    latency: Latency


class Capacity(msgspec.Struct, frozen=True, tag="capacity"):
    """The highest throughput with acceptable latency, in requests/s."""

    rate: float


class Impact(msgspec.Struct, frozen=True, tag="impact"):
    """The effect of one failure. `services` were available just before its repair.

    `pause_ms` is the downtime before the repair, less the ordinary wait for a response.
    """

    downtime_ms: float
    pause_ms: float
    ended_by: DowntimeEnd
    lost: int
    duplicates: int
    services: int
    site_failover: bool
    latency: FaultLatency


Observation = SteadyState | Capacity | Impact


class Run(msgspec.Struct, frozen=True):
    """The results from one cluster, by scenario.

    `rate` is the planned load and `actual_rate` the one sustained. `evidence` names the evidence
    directory. `problem` says why scenarios are missing. `violations` lists the failed checkers.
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


def observe(evidence: DrillEvidence, batch: Sequence[Scenario]) -> dict[str, Observation]:
    """Measures each scenario that ran to its end. Nothing counts without the checkers' verdicts."""
    verdict = evidence.verdict
    verdicts = {finding.verdict for finding in verdict.findings}
    if verdict.figures is None or not verdicts or Verdict.UNKNOWN in verdicts:
        return {}
    found: dict[str, Observation] = {}
    if STEADY in batch and (start_ms := verdict.course.steady_ms) is not None:
        end_ms = start_ms + 1000 * STEADY_STATE_S
        finished = (each for each in payments_of(evidence.history) if each.ended_ms <= end_ms)
        if latency := latency_between(finished, start_ms, end_ms):
            found[STEADY.name] = SteadyState(latency)
    if CAPACITY in batch and verdict.course.carried and verdict.course.carried[0].rate:
        found[CAPACITY.name] = Capacity(verdict.course.carried[0].rate)
    return found | dict(_impacts(evidence, batch, verdict.figures.stopped_ms))


def violations(evidence: DrillEvidence) -> tuple[str, ...]:
    """The failed checkers. After a forced failover, only those that data loss cannot explain."""
    failed = [each.checker for each in evidence.verdict.findings if each.verdict is Verdict.FAIL]
    if _was_forced(evidence.events):
        return tuple(each for each in failed if each in ("divergence", "double_effect"))
    return tuple(failed)


def _impacts(
    evidence: DrillEvidence, batch: Sequence[Scenario], stopped_ms: float
) -> Iterator[tuple[str, Impact]]:
    bounds = [*(each.at_ms for each in _only(Injected, evidence.events)), stopped_ms]
    first = 0
    for scenario in (each for each in batch if each.faults):
        following = first + len(scenario.faults)
        if following >= len(bounds):
            return
        events = [e for e in evidence.events if bounds[first] <= e.at_ms < bounds[following]]
        if _is_complete(events):
            yield scenario.name, _impact(evidence, events, bounds[following])
        first = following


def _is_complete(events: Sequence[AnyEvent]) -> bool:
    """Whether the faults took effect and the cluster returned to a steady state."""
    if any(each.took_effect is False for each in _only(Observed, events)):
        return False
    probes = _only(ServicesProbed, events)
    return bool(probes) and any(each.at_ms > probes[0].at_ms for each in _only(Steady, events))


def _impact(evidence: DrillEvidence, events: Sequence[AnyEvent], end_ms: float) -> Impact:
    fault, probe = _only(Injected, events)[-1], _only(ServicesProbed, events)[0]
    # A probe that an earlier outage left unanswered would turn idle time into downtime.
    since_ms = events[0].at_ms - _ORDINARY_MS
    payments = [each for each in payments_of(evidence.history) if each.due_ms >= since_ms]
    ordinary_ms, _ = longest_downtime(payments, fault.at_ms - _ORDINARY_MS, fault.at_ms)
    failover_ms, start_ms = longest_downtime(payments, fault.at_ms, probe.at_ms)
    downtime_ms, _ = longest_downtime(payments, fault.at_ms, end_ms)
    ended_by = DowntimeEnd.ITSELF
    if failover_ms >= max(OUTAGE_MS, probe.at_ms - start_ms):  # the repair follows the probe
        ended_by = DowntimeEnd.REPAIR
    elif any(0 <= e.at_ms - start_ms <= failover_ms for e in _only(OperatorCommand, events)):
        ended_by = DowntimeEnd.OPERATORS
    # Ledgers are checked once per cluster. A loss is charged to the forced failover if there was
    # one, and otherwise to every failure of the run.
    affected = {each.checker: each.affected for each in evidence.verdict.findings}
    cleared = _was_forced(evidence.events) and not _was_forced(events)
    return Impact(
        downtime_ms=downtime_ms,
        pause_ms=max(0.0, failover_ms - ordinary_ms),
        ended_by=ended_by,
        lost=0 if cleared else affected["lost_approval"],
        duplicates=affected["double_effect"],
        services=len(probe.offered),
        site_failover=_site_at(evidence, fault.at_ms) != _site_at(evidence, probe.at_ms),
        latency=evidence.verdict.latencies[fault.id],
    )


def _site_at(evidence: DrillEvidence, at_ms: float) -> str:
    """The site of the latest elected leader."""
    for entry in reversed(evidence.journal):
        if entry.event == "takeover" and entry.at_ms <= at_ms:
            return evidence.topology.site_of(entry.who)
    return evidence.topology.active_site


def _was_forced(events: Sequence[AnyEvent]) -> bool:
    return any(_FORCED in each.command for each in _only(OperatorCommand, events))


def _only(kind: type[_E], events: Sequence[AnyEvent]) -> list[_E]:
    return [each for each in events if isinstance(each, kind)]
