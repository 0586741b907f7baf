"""Decides whether a missed threshold is the cluster's, or can be explained by something else.

These rules are part of the evidence format, because verdicts depend on them (docs/load.md).
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Final, TypeVar

import msgspec

from loadtest.client.history import History, Intent, ResultRecord
from loadtest.evidence.attribution import AttributedRequest, Cause, attribute
from loadtest.evidence.books import AcquirerBooks
from loadtest.evidence.metrics import Figures
from loadtest.evidence.usage import Limit

FIRST_FORMAT: Final = 5
"""The first evidence format whose verdicts use these rules."""

LIMITING_SHARE: Final = 0.25
"""Something limited a run if it caused this share of the latency."""

BEHIND_MS: Final = 20.0
"""A generator that adds less to the mean request has kept its schedule, whatever the share."""

_LEAST_MS: Final = 0.01  # a latency of 0 would read as "no data"
_Record = TypeVar("_Record", Intent, ResultRecord)


def find_limit(requests: Iterable[AttributedRequest], *, terminals: bool = False) -> Limit | None:
    """Return what limited these requests, or None if it was the cluster or nothing.

    Too few terminals count only with `terminals`: otherwise their number is part of the workload.
    """
    totals: Counter[Cause] = Counter()
    count = 0
    for request in requests:
        totals.update(request.causes)
        count += 1
    outside = {Limit.MACHINE: totals[Cause.MACHINE]}
    for limit in (Limit.GENERATOR, Limit.TERMINALS) if terminals else (Limit.GENERATOR,):
        if totals[Cause(limit)] >= BEHIND_MS * count:
            outside[limit] = totals[Cause(limit)]
    if sum(outside.values()) <= LIMITING_SHARE * totals.total():
        return None
    return max(outside, key=outside.__getitem__)


@dataclass(frozen=True, slots=True)
class Interference:
    """What the generator and other programs did to a run.

    `history` is the run's without the delays that they caused. `source` caused the most delay, and
    `is_limiting` says whether that held the whole run back.
    """

    history: History
    source: Limit
    is_limiting: bool

    @classmethod
    def find(cls, history: History, acquirers: Sequence[AcquirerBooks] = ()) -> Interference:
        """Attribute a run's latency, and move each scheduled start past the outside delay."""
        delays_ms: dict[str, float] = {}
        machine_ms = 0.0
        for request in attribute(history, acquirers):
            causes = request.causes
            machine_ms += causes.get(Cause.MACHINE, 0.0)
            outside_ms = causes.get(Cause.MACHINE, 0.0) + causes.get(Cause.GENERATOR, 0.0)
            delays_ms[request.record.ask] = max(0, min(outside_ms, request.latency_ms - _LEAST_MS))

        def shift(record: _Record) -> _Record:
            """Return the record as if its request had been due that much later."""
            intended_ms = record.intended_ms + delays_ms.get(record.ask, 0.0)
            return msgspec.structs.replace(record, intended_ms=intended_ms)

        shifted = replace(
            history,
            intents=tuple(map(shift, history.intents)),
            heard=tuple(map(shift, history.heard)),
        )
        limit = find_limit(attribute(history, acquirers))
        larger = Limit.MACHINE if 2 * machine_ms > sum(delays_ms.values()) else Limit.GENERATOR
        return cls(shifted, limit or larger, limit is not None)

    def excuse(self, figures: Figures) -> Figures:
        """Return the best that the cluster may have done, given the figures of `history`.

        A run that was held back says nothing about throughput, or about what it left undone.
        """
        if not self.is_limiting:
            return figures
        return replace(
            figures,
            failed=0,
            unknown_resolved={},
            unknown_at_end=0,
            unserved=0,
            longest_gap_ms=0.0 if figures.downtime_ongoing else figures.longest_gap_ms,
            downtime_ongoing=False,
            payments_per_s=math.inf,
        )
