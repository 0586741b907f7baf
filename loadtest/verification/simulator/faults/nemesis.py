"""Schedules a plan's faults by time or protocol point, and reverts them afterwards.

Faults are injected only between steps. When the safety phase ends, injection stops, and the faults
that are still active stay until a later phase heals them.
"""

from collections import Counter
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import Final

from loadtest.verification.simulator.events import (
    EventKind,
    Observation,
    ProtocolPoint,
    SimEvent,
    host_of,
    points_reached,
)
from loadtest.verification.simulator.faults.injector import FaultInjector, resolve_target
from loadtest.verification.simulator.plan import At, Fault, FaultKind, Trigger
from loadtest.verification.simulator.world import World, disks, why_unavailable

CoveragePair = tuple[ProtocolPoint, FaultKind]
"""A protocol point and the kind of fault injected there."""

_DESTRUCTIVE: Final = (
    *(FaultKind.LOSE_DISK, FaultKind.LIE),
    *(FaultKind.CORRUPT_LOG, FaultKind.CORRUPT_LEDGER),
)
"""The faults that cost a replica its disk."""


@dataclass(slots=True, eq=False)
class _PendingFault:
    """A fault that fires after its protocol point is reached `left` more times."""

    fault: Fault
    trigger: Trigger
    left: int


@dataclass(frozen=True, slots=True)
class InjectedFault:
    """A record of when a fault fired and which hosts it affected.

    `names` is empty if no host matched or the fault would have made recovery impossible.
    """

    at_ms: float
    fault: Fault
    names: tuple[str, ...]


class FaultScheduler:
    """Injects each of a plan's faults when its time or trigger is reached.

    `injected` lists the faults that have fired, in order.
    """

    def __init__(self, world: World, faults: Iterable[Fault]) -> None:
        self.injected: list[InjectedFault] = []
        self._world = world
        self._injector = FaultInjector(world)
        self._waiting: list[_PendingFault] = []
        self._over = False
        for fault in faults:
            when = fault.when
            if isinstance(when, At):
                self._schedule_fault(when.ms, fault)
            else:
                self._waiting.append(_PendingFault(fault, when, when.nth))
        world.listeners = (*world.listeners, self.on_observation)

    @property
    def met(self) -> Counter[CoveragePair]:
        """Count the injected faults by (protocol moment that triggered them, kind of fault)."""
        return Counter(
            (each.fault.when.point, each.fault.what)
            for each in self.injected
            if each.names and isinstance(each.fault.when, Trigger)
        )

    def on_observation(self, observed: Observation) -> None:
        """Schedule the faults that this simulation event triggers, until the fault phase ends."""
        if isinstance(observed, SimEvent) and observed.kind is EventKind.PHASE:
            self._over = True
            self._waiting.clear()
        if not self._waiting:
            return
        passing = points_reached(observed)
        if not passing:
            return
        now = self._world.timeline.now
        for each in [each for each in self._waiting if each.trigger.point in passing]:
            each.left -= now >= each.trigger.since_ms
            if not each.left:
                self._waiting.remove(each)
                self._schedule_fault(now + each.trigger.after_ms, each.fault, host_of(observed))

    def _schedule_fault(self, at_ms: float, fault: Fault, triggering: str = "") -> None:
        """Inject `fault` at virtual time `at_ms`, unless the fault phase has ended by then."""

        def inject() -> None:
            """Inject the scheduled fault, unless the fault phase has ended."""
            if not self._over:
                self._inject(fault, triggering)

        self._world.timeline.at(at_ms, inject)

    def _inject(self, fault: Fault, triggering: str) -> None:
        """Resolve a fault's target, apply the fault and schedule its end."""
        world, timeline = self._world, self._world.timeline
        names = resolve_target(world, fault.target, fault.pick, triggering)
        if fault.what in _DESTRUCTIVE and self._is_fatal(names):
            names = ()
        self.injected.append(InjectedFault(timeline.now, fault, names))
        if not names:
            return
        heal = self._injector.inject(fault, names)

        def revert() -> None:
            """Heal the injected fault, unless the fault phase has ended."""
            if not self._over:
                heal()

        if fault.for_ms:
            timeline.after(fault.for_ms, revert)

    def _is_fatal(self, names: Collection[str]) -> bool:
        """Whether too few intact disks would remain to recover if these nodes lost theirs."""
        configuration = self._world.etcd.configuration
        surviving = {
            disk
            for disk in disks(self._world)
            if disk.node not in names and not self._world.nodes[disk.node].disk.ignored_fsync
        }
        return configuration is not None and bool(why_unavailable(configuration, surviving))
