"""A drill's metrics about acquirers, computed from its evidence (docs/evidence.md)."""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Final

import msgspec

from loadtest.checkers import acquirer_books
from loadtest.checkers.acquirer_books import WITHOUT_SALE, Discrepancy
from loadtest.client.history import Result, ResultRecord
from loadtest.evidence.books import AcquirerBooks, responsible_acquirer
from loadtest.evidence.events import (
    AnyEvent,
    CapacityMeasured,
    Healed,
    Injected,
    Steady,
)
from loadtest.evidence.latency import Latency, latency_between
from loadtest.evidence.ledger import Evidence, InsufficientEvidence
from loadtest.evidence.outcomes import is_undecided
from loadtest.evidence.payments import Payment

_RECOVERY_MS: Final = 5_000.0
"""How long after an acquirer's repair a link may still be reconnecting, or its breaker open."""

_CLOCK_STEP_MS: Final = 2.0  # the books have whole milliseconds

_ACQUIRER_STRESS: Final = ("cut-acquirer-line", "overload")
"""The faults that keep acquirers from deciding, although their target is not an acquirer."""

_Period = tuple[float, float]


@dataclass(frozen=True, slots=True)
class AcquirerLatency:
    """The latency of one acquirer's payments, from their first attempt. None: none completed.

    `overall` starts at the first steady state, and `before` ends at the first fault. `during` lasts
    from then until the last repair. `has_fault`: a fault targeted this acquirer.
    """

    name: str
    has_fault: bool
    overall: Latency | None
    before: Latency | None
    during: Latency | None

    @property
    def p99_ratio(self) -> float | None:
        """The p99 during the faults as a multiple of that before them, if both are known."""
        if self.before and self.during and self.before.p99_ms > 0:
            return self.during.p99_ms / self.before.p99_ms
        return None


@dataclass(frozen=True, slots=True)
class AcquirerMetrics:
    """What a drill did to the payments that acquirers decide.

    `out_at_fault` is None without a fault. `without_sale` lists the charges without a sale, and is
    None if no books could be compared. `unchecked` names the real acquirers.

    `approval_gap_ms` is any acquirer's longest time without an approval, from the first fault until
    the last repair. It is None without a fault or a payment, and in earlier evidence.
    """

    out_at_fault: int | None
    without_sale: tuple[Discrepancy, ...] | None
    failover_declines: int
    latencies: tuple[AcquirerLatency, ...]
    unchecked: tuple[str, ...] = ()
    approval_gap_ms: float | None = None

    @property
    def without_sale_minor(self) -> int:
        """The yen that customers were charged without a sale."""
        return sum(each.amount_minor for each in self.without_sale or ())


def measure_acquirers(
    evidence: Evidence, events: Sequence[AnyEvent], steady_ms: float | None
) -> AcquirerMetrics | None:
    """Compute the metrics of a drill with acquirers; None for one without."""
    if not evidence.acquirers:
        return None
    payments = _payments_by_acquirer(evidence)
    periods = list(_fault_periods(events))
    on_cluster = [start for target, (start, _) in periods if target not in payments]
    first_ms = min((start for _, (start, _) in periods), default=math.inf)
    repaired_ms = max((end for _, (_, end) in periods), default=math.inf)
    from_ms = -math.inf if steady_ms is None else steady_ms
    declines, latencies = 0, []
    for name, lines in payments.items():
        own = [period for target, period in periods if target == name]
        declines += sum(
            _is_failover_decline(each, min(on_cluster, default=math.inf), own) for each in lines
        )
        waits = [Payment(each.sent_ms, each.heard_ms, each.result) for each in lines]
        finished = [each for each in waits if each.ended_ms <= first_ms]
        exposed = [each for each in waits if each.ended_ms > first_ms]
        latencies.append(
            AcquirerLatency(
                name,
                has_fault=bool(own),
                overall=latency_between(waits, from_ms, math.inf),
                before=latency_between(finished, from_ms, first_ms),
                during=latency_between(exposed, from_ms, repaired_ms),
            )
        )
    return AcquirerMetrics(
        out_at_fault=_count_out(evidence, payments, first_ms) if periods else None,
        without_sale=_find_charges_without_sale(evidence),
        failover_declines=declines,
        latencies=tuple(latencies),
        unchecked=tuple(each.name for each in evidence.acquirers if not each.is_simulated),
        approval_gap_ms=max(
            (end - start for start, end in find_approval_gaps(evidence, events)), default=None
        ),
    )


def find_approval_gaps(evidence: Evidence, events: Sequence[AnyEvent]) -> Iterator[_Period]:
    """Yield each period without an approval by one acquirer, while faults and the load lasted.

    An acquirer to which the load sent nothing is left out.
    """
    payments = _payments_by_acquirer(evidence)
    periods = [period for _, period in _fault_periods(events)]
    sent = [each.sent_ms for lines in payments.values() for each in lines]
    if not periods or not sent:
        return
    from_ms = min(start for start, _ in periods)
    until_ms = min(max(end for _, end in periods), max(sent))
    if until_ms <= from_ms:
        return
    for lines in filter(None, payments.values()):
        approved = (each.heard_ms for each in lines if each.result is Result.OK)
        within = sorted(at for at in approved if from_ms < at < until_ms)
        yield from pairwise((from_ms, *within, until_ms))


def list_provoked_periods(
    acquirers: Sequence[AcquirerBooks], events: Sequence[AnyEvent], *, counts_failover: bool
) -> dict[str, list[_Period]]:
    """Return, by acquirer, when a drill's own steps kept it from deciding payments.

    These are faults on that acquirer or its line, and deliberate overload. With `counts_failover`,
    the time after other faults is included, because its declines have a threshold of their own.
    """
    faults = list(_fault_periods(events))
    stress = [period for _, period in _fault_periods(events, _ACQUIRER_STRESS)]
    steady_ms = -math.inf
    for each in events:
        if isinstance(each, Steady):
            steady_ms = each.at_ms
        elif isinstance(each, CapacityMeasured):
            stress.append((steady_ms, each.at_ms))
    if counts_failover:
        names = {each.name for each in acquirers}
        stress += [(start, math.inf) for target, (start, _) in faults if target not in names]
    return {each.name: stress + list_own_faults(events, each.name) for each in acquirers}


def list_own_faults(events: Sequence[AnyEvent], acquirer: str) -> list[_Period]:
    """Return when a drill's faults on the acquirer itself were active."""
    return [period for target, period in _fault_periods(events) if target == acquirer]


def overlaps(sent_ms: float, heard_ms: float, faults: Sequence[_Period]) -> bool:
    """Whether a payment was in flight during one of these faults, or the recovery from it."""
    return any(start <= heard_ms and sent_ms <= end + _RECOVERY_MS for start, end in faults)


def _payments_by_acquirer(evidence: Evidence) -> dict[str, list[ResultRecord]]:
    """Return the final result of each new payment, by the acquirer that must decide it.

    A decline with a test card's code is included, although the ledger may have made it by itself.
    """
    history = evidence.history
    final, first = history.final(), {line.ask: line for line in reversed(history.heard)}
    payments: dict[str, list[ResultRecord]] = {each.name: [] for each in evidence.acquirers}
    for intent in history.intents:
        request, last = intent.request, final.get(intent.ask)
        name = responsible_acquirer(
            evidence.acquirers, request.service, request.type, request.brand
        )
        if name and last and not intent.again:
            # The retries after the load have their own first attempt.
            payments[name].append(msgspec.structs.replace(last, sent_ms=first[intent.ask].sent_ms))
    return payments


def _fault_periods(
    events: Sequence[AnyEvent], kinds: Sequence[str] = ()
) -> Iterator[tuple[str, _Period]]:
    """Yield the target, start and end of each fault, or of these `kinds`. It may have no end."""
    for number, fault in enumerate(events):
        if isinstance(fault, Injected) and (not kinds or fault.fault in kinds):
            repairs = [each for each in events[number:] if isinstance(each, Healed)]
            for target in fault.targets:
                own = (
                    each.at_ms for each in repairs if (each.id, each.target) == (fault.id, target)
                )
                yield target, (fault.at_ms, next(own, math.inf))


def _count_out(evidence: Evidence, payments: dict[str, list[ResultRecord]], at_ms: float) -> int:
    """Count the payments whose terminals awaited a result, and that their acquirers had booked.

    Without books, every payment that a terminal had sent counts.
    """
    history, count = evidence.history, 0
    requests = {intent.ask: intent.request for intent in history.intents}
    zero_ms = history.headers[0].unix_at_zero_ms if history.headers else 0.0
    for books in evidence.acquirers:
        # Not by RRN: a payment that a forced failover discards is retried under a new one.
        booked_ms = {
            (each.terminal, each.amount): time_ms
            for each in books.entries or ()
            if each.processed_at and not each.original_rrn
            if (time_ms := 1000 * each.processed_at.timestamp() - zero_ms) <= at_ms
        }
        for each in payments[books.name]:
            request = requests[each.ask]
            last_ms = booked_ms.get((request.terminal, request.amount_minor), -math.inf)
            is_booked = books.entries is None or last_ms >= each.sent_ms - _CLOCK_STEP_MS
            count += is_booked and each.sent_ms <= at_ms < each.heard_ms
    return count


def _is_failover_decline(
    payment: ResultRecord, cluster_fault_ms: float, acquirer_faults: Sequence[_Period]
) -> bool:
    """Whether a payment was given up after a fault in the cluster, while its acquirer had none."""
    if not is_undecided(payment):
        return False
    return payment.heard_ms >= cluster_fault_ms and not overlaps(
        payment.sent_ms, payment.heard_ms, acquirer_faults
    )


def _find_charges_without_sale(evidence: Evidence) -> tuple[Discrepancy, ...] | None:
    """Return each charge without a sale once, or None if the evidence cannot tell."""
    simulated = [each for each in evidence.acquirers if each.is_simulated]
    if not simulated or any(each.entries is None for each in simulated):
        return None
    try:
        found = acquirer_books.find_discrepancies(evidence)
    except InsufficientEvidence:
        return None
    return tuple({each.rrn: each for each in found if each.kind in WITHOUT_SALE}.values())
