"""Payment latency before, during and after each fault of a drill."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from loadtest.evidence.events import AnyEvent, Healed, Injected, Operated, Steady
from loadtest.evidence.metrics import quantile
from loadtest.evidence.payments import Payment

_OPERATION_MS: Final = 2_000.0
"""The duration assigned to an operation that needs no healing, such as a handover."""


@dataclass(frozen=True, slots=True)
class Latency:
    """Latency percentiles and their sample size."""

    p50_ms: float
    p99_ms: float
    payments: int

    def __str__(self) -> str:
        return f"{self.p50_ms:,.0f} / {self.p99_ms:,.0f} ms"


@dataclass(frozen=True, slots=True)
class FaultLatency:
    """Latency around one fault. A period in which no payment completed is None.

    `before` starts at the previous steady state, fault or repair. `during` ends at the repair, and
    `after` at the next fault or the end of the load.
    """

    fault: str
    targets: tuple[str, ...]
    before: Latency | None
    during: Latency | None
    after: Latency | None

    @property
    def periods(self) -> tuple[Latency | None, ...]:
        """The latencies before, during and after the fault."""
        return self.before, self.during, self.after


def latency_between(payments: Iterable[Payment], from_ms: float, to_ms: float) -> Latency | None:
    """Return p50 and p99 latency of the payments due in an interval; None if none completed.

    Payments that timed out and were reversed are included.
    """
    due = [each for each in payments if from_ms <= each.due_ms < to_ms]
    if not any(each.completed for each in due):
        return None
    waits = [each.latency_ms for each in due if each.has_waited]
    return Latency(quantile(waits, 0.50), quantile(waits, 0.99), len(waits))


def around_faults(
    payments: Sequence[Payment], events: Sequence[AnyEvent], stopped_ms: float
) -> Iterator[FaultLatency]:
    """Yield the payment latency before, during and after each injected fault."""
    faults = [each for each in events if isinstance(each, Injected)]
    changes = [each.at_ms for each in events if isinstance(each, Steady | Injected | Healed)]
    for fault in faults:
        start_ms = max((at for at in changes if at < fault.at_ms), default=0.0)
        repaired_ms = _repaired_at(fault, events, stopped_ms)
        end_ms = min((e.at_ms for e in faults if e.at_ms >= repaired_ms), default=stopped_ms)
        # A payment in flight when the fault strikes is delayed by it.
        finished = [each for each in payments if each.ended_ms <= fault.at_ms]
        exposed = [each for each in payments if each.ended_ms > fault.at_ms]
        yield FaultLatency(
            fault.fault,
            fault.targets,
            before=latency_between(finished, start_ms, fault.at_ms),
            during=latency_between(exposed, start_ms, repaired_ms),
            after=latency_between(
                (each for each in payments if each.ended_ms <= end_ms or end_ms == stopped_ms),
                repaired_ms,
                end_ms,
            ),
        )


def _repaired_at(fault: Injected, events: Sequence[AnyEvent], stopped_ms: float) -> float:
    """Return when a fault's last target was repaired, or the end of the load if never."""
    if not fault.lasts:
        ends_ms = (e.at_ms for e in events if isinstance(e, Operated) and e.id == fault.id)
        return next(ends_ms, fault.at_ms + _OPERATION_MS)
    repairs = {
        each.target: each.at_ms
        for each in reversed(events)  # keep the first: a `busy` step shares the next fault's id
        if isinstance(each, Healed) and each.id == fault.id and each.at_ms >= fault.at_ms
    }
    return max(repairs.get(target, stopped_ms) for target in fault.targets)
