"""The delay that the machine and the load generator were measured to add to a run.

Only delay that was in a request's way counts. While payments complete, that is the share of their
time in which the threads that serve them were ready to run but had no core. It does not apply to
the time that a request waited for a disk, a link or a timer (`response_floors`).

In a *silence*, when none completes, the cluster mostly waits for a timer, and its busy threads
serve retries. Only a few waits of one server thread, or one pause of the generator, can then have
prolonged it. The same holds for a request that others have long overtaken. That is why a cluster
gains little from a busy machine if it is frozen or dead, for all payments or for some.

`loadtest.runs.core_waits` measures both. Evidence before format 11 has only sums of waits, which
stand in for them, so that it keeps its verdicts.
"""

import math
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from deploy.downtime import OUTAGE_MS
from loadtest.client.history import (
    SETTLED,
    CoreWait,
    History,
    MachineSample,
    ResultRecord,
    once_per_history,
)
from loadtest.evidence.payments import SLOW_MS
from loadtest.evidence.response_floors import LOOP_TURNS, ResponseFloors
from loadtest.evidence.usage import Limit

_SILENCE_MS: Final = 250.0
_OVERTAKEN_FACTOR: Final = 3


class Delay(NamedTuple):
    """The parts of a time that are due to waits for a core, and to the generator's event loop."""

    machine_ms: float
    generator_ms: float


class _Timeline:
    """Sums waits, each of which is known only to have ended in one sampling interval."""

    def __init__(self, waits: Iterable[CoreWait], length_ms: Callable[[CoreWait], float]) -> None:
        """Take the waits in order. One that outlasts its interval absorbs those that it covers."""
        self._starts_ms = array("d")
        self._ends_ms = array("d")
        self._sums_ms = array("d", [0.0])
        for each in waits:
            sum_ms = self._sums_ms[-1] + length_ms(each)
            start_ms = each.at_ms - max(each.span_ms, each.longest_ms)
            while self._starts_ms and self._starts_ms[-1] >= start_ms:
                del self._starts_ms[-1], self._ends_ms[-1], self._sums_ms[-1]
            self._starts_ms.append(max(start_ms, self._ends_ms[-1]) if self._ends_ms else start_ms)
            self._ends_ms.append(each.at_ms)
            self._sums_ms.append(sum_ms)

    def between(self, from_ms: float, to_ms: float) -> float:
        """Return the waits in a period, with their share of an interval that it covers in part."""
        if to_ms <= from_ms:
            return 0.0
        return min(self._sum_until(to_ms) - self._sum_until(from_ms), to_ms - from_ms)

    def _sum_until(self, at_ms: float) -> float:
        place = bisect_right(self._ends_ms, at_ms)
        sum_ms = self._sums_ms[place]
        if place < len(self._ends_ms) and (start_ms := self._starts_ms[place]) < at_ms:
            share = (at_ms - start_ms) / (self._ends_ms[place] - start_ms)
            sum_ms += share * (self._sums_ms[place + 1] - sum_ms)
        return sum_ms


class MeasuredDelay:
    """Says how much of any period of a run was measured delay."""

    def __init__(self, history: History) -> None:
        sampled = (wait for sample in history.machine for wait in sample.waits or ())
        waits = history.scratch.store(sampled, CoreWait)
        self.longest = _Timeline(waits, lambda each: each.longest_ms)
        self._floors: ResponseFloors | None = None
        if waits and waits[0].in_path_ms is not None:
            self._in_path = _Timeline(waits, lambda each: each.in_path_ms or 0)
            self._in_silence = _Timeline(waits, lambda each: each.in_silence_ms or 0)
            self._floors = ResponseFloors(history, self._in_path.between)
        else:
            self._in_path = _Timeline(waits, lambda each: each.total_ms)
            self._in_silence = self.longest
        self._pauses = sorted((each.at_ms, each.at_ms + each.for_ms) for each in history.stalls)
        self._longest_pause_ms = max((each.for_ms for each in history.stalls), default=0.0)
        self._silences: list[tuple[float, float]] = []
        self._quickest_ms: dict[int, float] = {}  # of the transactions sent in each second
        last_ms = -math.inf
        for each in history.heard:
            if each.result in SETTLED:
                if each.heard_ms - last_ms >= _SILENCE_MS:
                    self._silences.append((last_ms, each.heard_ms))
                last_ms = each.heard_ms
                second, took_ms = int(each.sent_ms // 1000), each.heard_ms - each.sent_ms
                if took_ms < self._quickest_ms.get(second, math.inf):
                    self._quickest_ms[second] = took_ms
        self._silences.append((last_ms, math.inf))

    def of_wait(self, from_ms: float, to_ms: float) -> Delay:
        """Return the delay in a wait for the cluster to get work done, such as to catch up."""
        return self._add_pause(from_ms, to_ms, self.longest.between(from_ms, to_ms))

    def of_silence(self, from_ms: float, to_ms: float, max_machine_ms: float = math.inf) -> Delay:
        """Return the delay in a wait for the cluster to resume, such as by electing a leader."""
        machine_ms = min(max_machine_ms, self._in_silence.between(from_ms, to_ms))
        return self._add_pause(from_ms, to_ms, machine_ms)

    def _add_pause(self, from_ms: float, to_ms: float, machine_ms: float) -> Delay:
        """Add what the generator's longest pause in a period exceeds the machine's delay by."""
        first = bisect_left(self._pauses, (from_ms - self._longest_pause_ms,))
        pauses = self._pauses[first : bisect_left(self._pauses, (to_ms,))]
        pause_ms = max((min(to_ms, end) - max(from_ms, start) for start, end in pauses), default=0)
        return Delay(machine_ms, max(0.0, pause_ms - machine_ms))

    def of_outage(self, from_ms: float, to_ms: float) -> Delay:
        """Return the delay in a time without progress.

        The retries of an outage can themselves use up a machine or its quota. Waits for a core
        therefore explain at most half of it, or `OUTAGE_MS` if that is more.
        """
        return self.of_silence(from_ms, to_ms, max(OUTAGE_MS, (to_ms - from_ms) / 2))

    def of_downtime(self, from_ms: float, to_ms: float, lag_ms: float) -> Delay:
        """Return the delay in a run's downtime, which for a cluster is a silence at any length."""
        if self._floors and self._floors.has_commits:
            return self.of_outage(from_ms, to_ms)
        return self.of_period(from_ms, to_ms, lag_ms)

    def of_period(self, from_ms: float, to_ms: float, lag_ms: float = 0.0) -> Delay:
        """Return the delay in a period in which a request was waiting.

        `lag_ms` is what the generator's event loop can have added outside silences.
        """
        machine_ms = paused_ms = unexplained_ms = 0.0
        silences = self._list_silences(from_ms, to_ms) if to_ms - from_ms >= _SILENCE_MS else ()
        for start_ms, end_ms in (*silences, (to_ms, to_ms)):
            waited_ms = self._in_path.between(from_ms, start_ms)
            machine_ms += waited_ms
            unexplained_ms += start_ms - from_ms - waited_ms
            if end_ms > start_ms:
                silent = self.of_outage(start_ms, end_ms)
                machine_ms += silent.machine_ms
                paused_ms += silent.generator_ms
            from_ms = end_ms
        return Delay(machine_ms, paused_ms + max(0.0, min(lag_ms, unexplained_ms)))

    def of_response(self, record: ResultRecord) -> Delay:
        """Return the delay between a request's first attempt and this result."""
        delay = self._estimate_for_response(record)
        if self._floors and record.stages:
            delay = _keep_floors(delay, record, self._floors)
        held_ms = record.exchange.blocked_ms + record.exchange.queued_ms if record.exchange else 0.0
        if held_ms <= delay.generator_ms:
            return delay
        # Unlike pauses, blocks add up even in a silence, as the client itself is making them.
        rest_ms = record.heard_ms - record.sent_ms - delay.machine_ms
        return Delay(delay.machine_ms, min(held_ms, rest_ms))

    def _estimate_for_response(self, record: ResultRecord) -> Delay:
        node = record.stages
        in_node_ms = node.queue_ms + node.commit_ms + node.apply_ms if node else 0.0
        lag_ms = min(LOOP_TURNS * record.lag_ms, record.heard_ms - record.sent_ms - in_node_ms)
        if record.heard_ms - record.sent_ms <= SLOW_MS:
            return self.of_period(record.sent_ms, record.heard_ms, lag_ms)
        second = int(record.sent_ms // 1000)
        queue_ms = max(self._quickest_ms.get(second + step, 0.0) for step in (-1, 0, 1))
        overtaken_ms = min(record.heard_ms, record.sent_ms + SLOW_MS + _OVERTAKEN_FACTOR * queue_ms)
        queued = self.of_period(record.sent_ms, overtaken_ms, lag_ms)
        stuck = self.of_silence(overtaken_ms, record.heard_ms, (record.heard_ms - overtaken_ms) / 2)
        split = Delay(
            queued.machine_ms + stuck.machine_ms, queued.generator_ms + stuck.generator_ms
        )
        return min(split, self.of_period(record.sent_ms, record.heard_ms, lag_ms), key=sum)

    def _list_silences(self, from_ms: float, to_ms: float) -> Iterator[tuple[float, float]]:
        """Yield the parts of a period in which nothing completed for `_SILENCE_MS` or more."""
        first = max(0, bisect_left(self._silences, (from_ms,)) - 1)
        for start_ms, end_ms in self._silences[first : bisect_left(self._silences, (to_ms,))]:
            if min(to_ms, end_ms) - max(from_ms, start_ms) >= _SILENCE_MS:
                yield max(from_ms, start_ms), min(to_ms, end_ms)


def _keep_floors(delay: Delay, record: ResultRecord, floors: ResponseFloors) -> Delay:
    """Apply a period's delay only to the time in which a request can have needed a core."""
    took_ms = record.heard_ms - record.sent_ms
    backlog_ms = floors.find_backlog_ms(record)
    working_ms = took_ms - backlog_ms - floors.find_fixed_ms(record)
    if working_ms <= 0:
        return Delay(backlog_ms, 0.0)
    machine_ms = delay.machine_ms * working_ms / took_ms
    return Delay(backlog_ms + machine_ms, min(delay.generator_ms, working_ms - machine_ms))


def name_source(delay: Delay, samples: Sequence[MachineSample]) -> Limit:
    """Name the main source of a delay. A generator that is short of cores is the machine's case."""
    others_cores = sum((e.others_share + e.throttled_share) * e.cores for e in samples)
    is_shared = others_cores > sum(each.generator_cores for each in samples)
    is_machine = delay.machine_ms > (0.0 if is_shared else delay.generator_ms)
    return Limit.MACHINE if is_machine else Limit.GENERATOR


@once_per_history
def measure_delays(history: History) -> tuple[MeasuredDelay, Sequence[tuple[float, float]]]:
    """Return a run's delay, and the `Delay` of each of its results in turn."""
    measured = MeasuredDelay(history)
    delays = map(measured.of_response, history.heard)
    return measured, history.scratch.store(delays, tuple[float, float])
