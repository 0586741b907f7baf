"""Adds up the payment counts in the nodes' logs, in total and per interval."""

import math
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Final

from deploy.incident.model import Incident
from node.payment_counts import EVENT, INTERVAL_MS, PaymentCounts

_MAX_INTERVALS: Final = 120
_LATE_MS: Final = 1000  # a line is written just after its interval has ended


@dataclass(frozen=True, slots=True)
class Impact:
    """The payments of an incident. `intervals` has those with a count, by their start time."""

    total: PaymentCounts
    interval_ms: int
    intervals: dict[int, PaymentCounts]

    def to_document(self) -> dict[str, Any]:
        """Return the impact as it appears in `incident.json`."""
        intervals = [{"at_ms": at_ms, **each._asdict()} for at_ms, each in self.intervals.items()]
        return {**self.total._asdict(), "interval_ms": self.interval_ms, "intervals": intervals}


def measure_impact(incident: Incident) -> Impact | None:
    """Sum the counts of all nodes. Return None if no log has any, which does not mean zero."""
    span_ms = incident.until_ms - incident.since_ms
    interval_ms = INTERVAL_MS * max(1, math.ceil(span_ms / INTERVAL_MS / _MAX_INTERVALS))
    found = defaultdict(list)
    for entry in incident.entries:
        if entry.event == EVENT and (counts := PaymentCounts.parse(entry.message)):
            at_ms = max(incident.since_ms, entry.at_ms - _LATE_MS)
            found[at_ms - at_ms % interval_ms].append(counts)
    intervals = {at_ms: _sum_counts(each) for at_ms, each in sorted(found.items())}
    return Impact(_sum_counts(intervals.values()), interval_ms, intervals) if found else None


def _sum_counts(counts: Iterable[PaymentCounts]) -> PaymentCounts:
    """Add up counts field by field."""
    return PaymentCounts(*map(sum, zip(*counts, strict=True)))
