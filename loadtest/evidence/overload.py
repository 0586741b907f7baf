"""The result of an overload experiment, as benchmarks and drills record it."""

from dataclasses import dataclass
from typing import Final

_MIN_OFFERED_SHARE: Final = 0.99
"""A generator that drops arrivals also reads responses late, which looks like a slow cluster."""


@dataclass(frozen=True, slots=True)
class OverloadResult:
    """Goodput, load shedding and recovery time measured in an overload experiment.

    Rates are per second: `target` arrivals were due, `offered` were sent, and `calls` includes
    their retries. `shed` and `timed_out` count calls. `leader_changes` counts new epochs.
    `recovery_s` is None if the cluster did not recover.
    """

    peak: float
    target: float
    offered: float
    calls: float
    goodput: float
    p99_ms: float | None
    shed: int
    timed_out: int
    leader_memory_mib: float
    leader_changes: int
    recovery_s: float | None

    @property
    def goodput_ratio(self) -> float:
        """Goodput under overload relative to the peak."""
        return self.goodput / self.peak

    @property
    def inconclusive(self) -> str:
        """Why the experiment did not produce the intended overload; empty if it did."""
        if self.offered < _MIN_OFFERED_SHARE * self.target:
            return f"the generator sent only {self.offered:,.0f} of {self.target:,.0f} requests/s"
        if not self.shed and not self.timed_out:
            return "the cluster was not overloaded: no request was shed or timed out"
        return ""

    def __str__(self) -> str:
        recovery = "none" if self.recovery_s is None else f"{self.recovery_s:.2f} s"
        return (
            f"peak {self.peak:,.0f}/s, offered {self.offered:,.0f}/s, "
            f"goodput {self.goodput:,.0f}/s ({self.goodput_ratio:.0%} of peak), "
            f"{self.shed:,} shed, {self.timed_out:,} timed out, "
            f"leader memory {self.leader_memory_mib:.0f} MiB, "
            f"leader changes {self.leader_changes}, recovery {recovery}"
        )
