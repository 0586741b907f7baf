"""Finds the busiest period of a load whose rate varies, and measures what happened in it.

The mean of such a load says little: a day that peaks at 1,000 requests/s averages 442.
"""

from __future__ import annotations

from array import array
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from loadtest.client.history import History
from loadtest.evidence.metrics import Figures, quantile_of_sorted
from loadtest.evidence.requests import RequestRow, sort_by_wait
from loadtest.load.schedule import Profile
from loadtest.load.table_clock import TableClock
from loadtest.verdicts.metrics import PERCENTILES, Metric

# In less time, a rate mostly shows on which side of the period's edges a few responses fell.
_SHORTEST_S: Final = 1.0
_LONGEST_REPLAY_PEAK_S: Final = 5.0


@dataclass(frozen=True, slots=True, kw_only=True)
class LoadPeak:
    """The busiest period of a load, in seconds since it began.

    `served_per_s` counts the responses that arrived in it. `error_percent` and `latency` are those
    of the requests and payments that were due in it. `latency` is empty if none completed.
    `time_of_day`, such as "12:00–13:00", is empty unless the load follows a clock.
    """

    from_s: float
    until_s: float
    offered_per_s: float
    served_per_s: float
    error_percent: float
    latency: dict[Metric, float]
    time_of_day: str = ""


class PeakMeter:
    """Measures a period from all of a load's requests, which it must get shortest wait first."""

    def __init__(
        self, began_ms: float, from_s: float, until_s: float, min_offered: float, time_of_day: str
    ) -> None:
        self._time_of_day = time_of_day
        self._from_s, self._until_s = from_s, until_s
        self._from_ms, self._until_ms = began_ms + 1000 * from_s, began_ms + 1000 * until_s
        self._min_offered = min_offered
        self._sent = self._served = self._errors = 0
        self._waits_ms = array("d")

    def add(self, row: RequestRow) -> None:
        """Count a request, if it was due or served in the period."""
        if row.is_answered and not row.is_undecided:
            self._served += self._from_ms <= row.heard_ms < self._until_ms
        if self._from_ms <= row.due_ms < self._until_ms:
            self._sent += 1
            self._errors += row.is_error
            if row.is_payment and row.has_latency:
                self._waits_ms.append(row.wait_ms)

    def read(self) -> LoadPeak:
        """Return the figures of the requests that were added."""
        length_s = self._until_s - self._from_s
        offered = max(self._sent, self._min_offered)
        unsent = offered - self._sent
        latency = {
            metric: round(quantile_of_sorted(self._waits_ms, share), 3)
            for metric, share in PERCENTILES.items()
        }
        return LoadPeak(
            from_s=round(self._from_s, 3),
            until_s=round(self._until_s, 3),
            offered_per_s=round(offered / length_s, 3),
            served_per_s=round(self._served / length_s, 3),
            error_percent=round(100 * (self._errors + unsent) / max(1, offered), 3),
            latency=latency if self._waits_ms else {},
            time_of_day=self._time_of_day,
        )


def create_peak_meter(history: History, figures: Figures, profile: Profile) -> PeakMeter | None:
    """Return a meter for a load's peak; None if it has none, or ended before it.

    A ramp has none, because its result is the highest step that it sustained.
    """
    length_s = (figures.stopped_ms - figures.began_ms) / 1000
    if profile.name == "replay":
        period = _find_replay_peak(history, figures.began_ms, length_s)
    elif profile.name != "ramp" and len(set(profile.shape)) > 1:
        period = _find_planned_peak(profile)
    else:
        period = None
    if period is None or period[0] >= length_s:
        return None
    from_s, until_s = period[0], min(period[1], length_s)
    # An unsent request has no time. Without the plan, an overload would seem to lower the peak.
    planned = count_planned(profile, from_s, until_s) if figures.unsent else 0.0
    clock = TableClock.of(profile)
    time_of_day = f"{clock.label(period[0])}–{clock.label(period[1])}" if clock else ""
    return PeakMeter(figures.began_ms, from_s, until_s, planned, time_of_day)


def count_planned(profile: Profile, from_s: float, until_s: float) -> float:
    """Return the number of requests that a profile is expected to send in a period."""
    at_peak_s = sum(
        share * max(0.0, min(end_s, until_s) - max(start_s, from_s))
        for start_s, end_s, share in profile.intervals
    )
    return profile.rate * at_peak_s


def _find_planned_peak(profile: Profile) -> tuple[float, float]:
    """Return the first stretch at the highest rate. A short one takes in its busier neighbours."""
    intervals, shape = profile.intervals, profile.shape
    highest = max(shape)
    first = last = shape.index(highest)
    while last + 1 < len(shape) and shape[last + 1] == highest:
        last += 1
    while intervals[last][1] - intervals[first][0] < _SHORTEST_S:
        before = shape[first - 1] if first else 0.0
        after = shape[last + 1] if last + 1 < len(shape) else 0.0
        if max(before, after) < highest / 2:  # it would hide a spike
            break
        if after >= before:
            last += 1
        else:
            first -= 1
    return intervals[first][0], intervals[last][1]


def _find_replay_peak(
    history: History, began_ms: float, length_s: float
) -> tuple[float, float] | None:
    span_s = max(_SHORTEST_S, min(_LONGEST_REPLAY_PEAK_S, length_s / 10))
    due_ms = (row.due_ms for row in sort_by_wait(history, began_ms) if row.is_in_load)
    starts_ms = history.scratch.sort(due_ms, float)
    if not starts_ms or length_s < 2 * span_s:
        return None
    # The window ends on a request, and a period leaves out its own end.
    _, end_ms = find_busiest(starts_ms, 1000 * span_s - 1)
    until_s = max(span_s, (end_ms + 0.5 - began_ms) / 1000)
    return until_s - span_s, until_s


def find_busiest(times_ms: Sequence[float], span_ms: float) -> tuple[float, float]:
    """Return the start and end of the first `span_ms` window that contains the most timestamps.

    `times_ms` must be sorted.
    """
    trailing = enumerate(times_ms)
    first, first_ms = next(trailing)
    most = 0
    end_ms = first_ms
    for last, last_ms in enumerate(times_ms):
        while first_ms < last_ms - span_ms:
            first, first_ms = next(trailing)
        if last - first > most:
            most = last - first
            end_ms = last_ms
    return end_ms - span_ms, end_ms
