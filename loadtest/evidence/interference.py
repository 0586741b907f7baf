"""How evidence format 5 decided whether a missed threshold was the cluster's.

It is kept to verify that evidence. Later formats allow only for `loadtest.evidence.delay`.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Final, TypeVar

import msgspec

from loadtest.client.history import History, Intent, Result, ResultRecord
from loadtest.evidence.attribution import AttributedRequest, Cause, attribute, split_response_time
from loadtest.evidence.books import AcquirerBooks
from loadtest.evidence.metrics import Figures
from loadtest.evidence.usage import Limit, crowded_by

FIRST_FORMAT: Final = 5
"""The evidence format whose verdicts use these rules."""

LIMITING_SHARE: Final = 0.25
"""Something limited a run if it caused this share of the latency."""

BEHIND_MS: Final = 20.0
"""A generator that adds less to the mean request has kept its schedule, whatever the share."""

UNANSWERED_MS: Final = 5_000.0
"""A request that got no response for this long, beyond the generator's lag, is never excused."""

_SAMPLE_MS: Final = 1_000.0  # a sample of the machine covers the second before it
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

    `history` is the `recorded` one without the delays that they caused. `source` caused the most
    delay, and `is_limiting` says whether that held the run back.
    """

    history: History
    source: Limit
    is_limiting: bool
    recorded: History

    @classmethod
    def find(
        cls, history: History, acquirers: Sequence[AcquirerBooks] = (), from_ms: float = -math.inf
    ) -> Interference:
        """Attribute a run's latency, and move each scheduled start past the outside delay.

        The requests that were due from `from_ms` decide whether the run was held back.
        """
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
            times = {"intended_ms": intended_ms}
            if isinstance(record, ResultRecord):  # an acquirer's latency counts from sending
                times["sent_ms"] = max(record.sent_ms, intended_ms)
            return msgspec.structs.replace(record, **times)

        shifted = replace(
            history,
            intents=tuple(map(shift, history.intents)),
            heard=tuple(map(shift, history.heard)),
        )
        requests = attribute(history, acquirers)
        limit = find_limit(each for each in requests if each.record.intended_ms >= from_ms)
        larger = Limit.MACHINE if 2 * machine_ms > sum(delays_ms.values()) else Limit.GENERATOR
        return cls(shifted, limit or larger, limit is not None, history)

    def measure_best(self, measure: Callable[[History], Figures]) -> Figures:
        """Return the best figures that the cluster may have had without the interference.

        A run that was held back says nothing about throughput or about what it left undone. Nor
        does it about latency, because late requests reach the cluster in bursts.
        """
        best = measure(self._without_undone(self.history))
        if self.is_limiting and best.payments:
            best = replace(best, p50_ms=0.0, p95_ms=0.0, p99_ms=0.0, longest_wait_ms=_LEAST_MS)
            best = replace(best, payments_per_s=math.inf)
            if self._is_downtime_crowded(best):
                best = replace(best, longest_gap_ms=0.0)
        return replace(
            best,
            # Moved starts would hide that the last payments were the ones that failed.
            downtime_ongoing=measure(self._without_undone(self.recorded)).downtime_ongoing,
        )

    def _is_downtime_crowded(self, figures: Figures) -> bool:
        """Whether the longest downtime is under `UNANSWERED_MS`, and met a crowded machine.

        Moved starts may not shorten it: crowding slows a failover's commit as a slow disk would.
        """
        from_ms = figures.longest_gap_at_ms
        to_ms = from_ms + figures.longest_gap_ms + _SAMPLE_MS
        samples = (each for each in self.recorded.machine if from_ms < each.at_ms <= to_ms)
        return figures.longest_gap_ms < UNANSWERED_MS and any(map(crowded_by, samples))

    def _without_undone(self, history: History) -> History:
        """Leave out what a run that was held back never sent, or had no time to get answered."""
        if not self.is_limiting:
            return history
        undone = {each.ask for each in self.recorded.heard if each.result is Result.UNKNOWN}
        undone -= {each.ask for each in self.recorded.heard if _is_clusters_error(each)}
        return replace(
            history,
            intents=tuple(each for each in history.intents if each.ask not in undone),
            heard=tuple(each for each in history.heard if each.ask not in undone),
            unsent=(),
        )


def _is_clusters_error(record: ResultRecord) -> bool:
    """Whether the cluster refused a request, or left it unanswered for `UNANSWERED_MS`."""
    if record.result is Result.UNKNOWN:
        return split_response_time(record).retry_ms >= UNANSWERED_MS
    return record.result is Result.REFUSED
