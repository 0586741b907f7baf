"""Finds the busiest period of a load, from its profile or from the requests of a replay."""

from collections.abc import Sequence
from itertools import groupby
from typing import Final

from loadtest.client.history import History
from loadtest.evidence.metrics import Figures
from loadtest.evidence.requests import sort_by_wait
from loadtest.load.schedule import Profile
from loadtest.load.table_clock import TableClock
from loadtest.verdicts.peak import PeakMeter

# In less time, a rate mostly shows on which side of the period's edges a few responses fell.
_SHORTEST_S: Final = 1.0
_LONGEST_REPLAY_PEAK_S: Final = 5.0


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
    planned = count_planned(profile, from_s, until_s)
    clock = TableClock.of(profile)
    time_of_day = f"{clock.label(period[0])}–{clock.label(period[1])}" if clock else ""
    return PeakMeter(figures.began_ms, from_s, until_s, planned, figures.unsent, time_of_day)


def count_planned(profile: Profile, from_s: float, until_s: float) -> float:
    """Return the number of requests that a profile is expected to send in a period."""
    at_peak_s = sum(
        share * max(0.0, min(end_s, until_s) - max(start_s, from_s))
        for start_s, end_s, share in profile.intervals
    )
    return profile.rate * at_peak_s


def _find_planned_peak(profile: Profile) -> tuple[float, float]:
    """Return the longest stretch at the highest rate. A short one takes in busy neighbours."""
    intervals, shape = profile.intervals, profile.shape
    highest = max(shape)
    runs = groupby(range(len(shape)), key=shape.__getitem__)
    stretches = [list(rows) for share, rows in runs if share == highest]
    # Rounding lets the first of several equally long ones win.
    rows = max(stretches, key=lambda rows: round(intervals[rows[-1]][1] - intervals[rows[0]][0], 6))
    first, last = rows[0], rows[-1]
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
