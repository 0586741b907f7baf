"""The rows of a drill verdict's table."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from loadtest.evidence.thresholds import is_at_most

_LABELS: Final = {
    "time terminals could not settle": "downtime (RTO)",
    "approvals lost": "lost payments (RPO)",
    "double effects": "duplicate charges",
    "results unknown at the deadline": "timeouts",
    "results unknown at the end": "unknown outcomes at the end",
    "payments not served": "requests without a response",
    "answered": "responses",
    "p50 / p99 from the intended start": "latency p50 / p99",
    "longest wait while disturbed": "max latency during faults",
    "from the repair to the next settlement": "recovery time after repair",
    "services still offered": "services available",
    "carries": "capacity",
}


@dataclass(frozen=True, slots=True)
class Row:
    """One metric in a verdict's table, with its threshold (`limit`) and whether that was met.

    `what` identifies the row in JSON and in sealed evidence, so it must not be reworded; display
    `label` instead. `good` is None if there is no threshold.
    """

    what: str
    what_ja: str
    value: str
    limit: str = ""
    good: bool | None = None

    @property
    def label(self) -> str:
        """The verdict row's English name for display."""
        return row_label(self.what)


def row_label(what: str) -> str:
    """Return the English display name for a verdict row's identifier."""
    metric, comma, state = what.partition(", ")
    return _LABELS.get(metric, metric) + comma + state


def check_limit(
    value: float | None, limit: float | None, unit: str = ""
) -> tuple[str, bool | None]:
    """Return (`limit` as text, whether `value` is at most `limit`); ("", None) without a limit."""
    if limit is None:
        return "", None
    return f"<= {limit:,.0f}{unit}" if limit else "0", is_at_most(value, limit)
