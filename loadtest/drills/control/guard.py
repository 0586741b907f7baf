"""The conditions that abort a drill on a system that it did not start."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

from deploy.clusters.clock import Clock
from loadtest.evidence.events import EventLog, Healed, Injected
from loadtest.load.plan import Progress
from loadtest.runs.watch import DrillFailed, StepCheckFailed

_LOCK_POLL_MS: Final = 2000.0


@dataclass(frozen=True, slots=True)
class SafetyLimits:
    """The longest outage before a drill aborts, and the longest fault before it is repaired."""

    abort_after_s: float = 30.0
    repair_after_s: float = 120.0


class AbortGuard:
    """Raises `DrillFailed` from the steps' waits, so it never interrupts an injection."""

    def __init__(
        self,
        clock: Clock,
        log: EventLog,
        limits: SafetyLimits,
        lock_lost: Callable[[], bool] = lambda: False,
        allowed_outage_s: float = 0.0,
    ) -> None:
        self._allowed_outage_s = allowed_outage_s
        self._clock = clock
        self._log = log
        self._limits = limits
        self._lock_lost = lock_lost
        self._next_poll_ms = 0.0
        self._served_at_s = self._outage_s = 0.0

    def observe(self, second: Progress) -> None:
        """Update how long no request has been answered, given the last second's load statistics.

        Called on the load generator's thread.
        """
        idle = not (second.waiting or second.refused or self._outage_s)
        if second.rate or second.undecided or idle:
            self._served_at_s = second.at_s
        self._outage_s = second.at_s - self._served_at_s

    @contextmanager
    def armed(self) -> Iterator[None]:
        """Within the block, run `check` before each sleep, and once more at the end."""
        self._clock.before_sleep = self.check
        try:
            yield
            self.check(poll_lock=True)
        finally:
            self._clock.before_sleep = None

    def check(self, *, poll_lock: bool = False) -> None:
        """Raise if an outage or a fault has lasted too long, or the drill's lock was lost.

        Only an outage after an injected fault, and beyond what the drill allows, fails the system
        with `StepCheckFailed`. The rest raise `DrillFailed`.
        """
        if self._outage_s >= self._limits.abort_after_s:
            injected = any(isinstance(each, Injected) for each in self._log.events)
            reason = f"no request was served for {self._outage_s:.0f} s (--abort-after)"
            if self._outage_s < self._allowed_outage_s:
                raise DrillFailed(
                    f"{reason}, which ended the drill within its downtime limit of "
                    f"{self._allowed_outage_s:g} s"
                )
            raise StepCheckFailed(reason) if injected else DrillFailed(reason)
        if self._oldest_fault_s() >= self._limits.repair_after_s:
            raise DrillFailed(
                f"a fault reached its limit of {self._limits.repair_after_s:g} s before the drill "
                "healed it: raise --repair-after"
            )
        if poll_lock or self._clock.now_ms() >= self._next_poll_ms:
            if self._lock_lost():
                raise DrillFailed("stopped by `kessai drill stop`, or the drill's lock expired")
            self._next_poll_ms = self._clock.now_ms() + _LOCK_POLL_MS

    def _oldest_fault_s(self) -> float:
        """Return the seconds since the oldest still-active fault was injected; 0 if none is."""
        since_ms: dict[tuple[int, str], float] = {}
        for event in self._log.events:
            if isinstance(event, Injected) and event.lasts:
                since_ms |= {(event.id, name): event.at_ms for name in event.targets}
            elif isinstance(event, Healed):
                since_ms.pop((event.id, event.target), None)
        now_ms = self._clock.now_ms()
        return (now_ms - min(since_ms.values(), default=now_ms)) / 1000
