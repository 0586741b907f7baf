"""Measures whether a run reached its rate, and whether a replay was approved in full."""

import math
from collections.abc import Iterator, Sequence
from itertools import groupby, pairwise
from typing import Final, NamedTuple

from loadtest.client.history import History, Result
from loadtest.evidence.backlog import Backlog
from loadtest.evidence.events import (
    AnyEvent,
    CapacityMeasured,
    Injected,
    RateChanged,
    Steady,
)
from loadtest.evidence.metrics import Figures
from loadtest.evidence.outcomes import DECLINED_BY_SYSTEM
from loadtest.evidence.payments import SLOW_MS
from loadtest.evidence.replay_rows import SETUP_PREFIX
from loadtest.evidence.requests import sort_by_wait
from loadtest.load.peak_period import find_busiest
from loadtest.load.replay.compiler import Totals, add_to
from loadtest.load.schedule import Profile
from loadtest.verdicts.checks import MeasuredCheck, compare
from loadtest.verdicts.metrics import Metric

_PEAK_SPANS_MS: Final = (5_000, 60_000, math.inf)
_MAX_PEAKS: Final = 10  # each costs a comparison for every request
_FINAL_MS: Final = 5_000.0


class RatePeriod(NamedTuple):
    """A time whose requests must be served within `grace_ms` of its end.

    A history does not say when an unsent request was due, so each may be one of this period's,
    unless a later fault explains them.
    """

    from_ms: float
    to_ms: float
    counts_unsent: bool = True
    grace_ms: float = SLOW_MS


def list_profile_periods(history: History, figures: Figures, profile: Profile) -> list[RatePeriod]:
    """Return each time at a load test's highest rate. A file also gets several of its busiest."""
    top = max(share for _, _, share in profile.intervals)
    periods = []
    for is_peak, group in groupby(profile.intervals, lambda interval: interval[2] == top):
        if is_peak and (peak := list(group)):
            (start_s, _, _), (_, end_s, _) = peak[0], peak[-1]
            periods.append(
                RatePeriod(figures.began_ms + 1000 * start_s, figures.began_ms + 1000 * end_s)
            )
    periods = sorted(periods, key=lambda period: period.from_ms - period.to_ms)[:_MAX_PEAKS]
    if profile.name in ("replay", "table") and (rows := sort_by_wait(history, figures.began_ms)):
        starts_ms = history.scratch.sort((row.due_ms for row in rows), float)
        periods += [RatePeriod(*find_busiest(starts_ms, span_ms)) for span_ms in _PEAK_SPANS_MS]
    return periods


def list_drill_periods(events: Sequence[AnyEvent], figures: Figures) -> list[RatePeriod]:
    """Return the time from a drill's first steady state, and from each change of its rate.

    Each ends with the next change or fault. After a fault, the step `steady` checks the rate, and
    a capacity test checks its own peaks.
    """
    if any(isinstance(event, CapacityMeasured) for event in events):
        return []
    first = next((event for event in events if isinstance(event, Steady | Injected)), None)
    changes = [e for e in events if e is first or isinstance(e, RateChanged | Injected)]
    has_faults = any(isinstance(event, Injected) for event in changes)
    periods = []
    for start, end in pairwise([*changes, None]):
        if start is None or isinstance(start, Injected):
            continue
        to_ms = figures.stopped_ms if end is None else end.at_ms
        if isinstance(end, Injected):  # it catches the requests that are in flight
            to_ms -= SLOW_MS
        if to_ms - start.at_ms >= SLOW_MS:
            periods.append(RatePeriod(start.at_ms, to_ms, counts_unsent=not has_faults))
    return periods


def list_final_period(figures: Figures, backlog: Backlog | None) -> list[RatePeriod]:
    """If the load ended in a backlog, return the later half of that, but at most its last seconds.

    A system that has stopped or lost capacity towards the end is hidden by the time before.
    In the earlier half, a latency that has only risen would look like a lower rate.
    """
    if backlog is None or backlog.final_from_ms is None:
        return []
    to_ms = figures.stopped_ms
    from_ms = max(to_ms - _FINAL_MS, (backlog.final_from_ms + to_ms) / 2)
    return [RatePeriod(from_ms, to_ms, counts_unsent=False, grace_ms=0.0)]


def measure_served_share(
    history: History, figures: Figures, periods: Sequence[RatePeriod]
) -> float | None:
    """Return the lowest share of a period's requests that were served without a backlog.

    A backlog that is worked off after the period does not count. A decline does, and so does a
    refusal that the run asked for, because the limit on errors judges them. The requests that were
    in flight at its start count too, so that a long but constant latency is no backlog.
    """
    if not periods:
        return None
    due = [figures.unsent if period.counts_unsent else 0 for period in periods]
    served = [0] * len(periods)
    for row in sort_by_wait(history, figures.began_ms):
        is_served = row.is_answered or row.is_intended_refusal or row.code == DECLINED_BY_SYSTEM
        for number, (from_ms, to_ms, _, grace_ms) in enumerate(periods):
            if row.due_ms <= to_ms:
                due[number] += row.due_ms >= from_ms
                served[number] += is_served and from_ms <= row.heard_ms <= to_ms + grace_ms
    return min([1.0, *(part / whole for part, whole in zip(served, due, strict=True) if whole)])


def add_up_approvals(history: History) -> Totals:
    """Return the count and amount of approved customer transactions per service and type."""
    totals: Totals = {}
    for intent, last in history.customer_calls():
        request = intent.request
        if last and last.result is Result.OK and not request.terminal.startswith(SETUP_PREFIX):
            add_to(totals, request.service, request.type, request.amount_minor)
    return dict(sorted(totals.items()))


def with_unserved(approved: Totals, expected: Totals, unserved: int) -> Totals:
    """Return a replay's totals with what is missing, if that many requests were not served."""
    missing = {label: each[0] - approved.get(label, (0, 0))[0] for label, each in expected.items()}
    short = {label: expected[label] for label, count in missing.items() if count > 0}
    return approved | short if sum(missing[label] for label in short) <= unserved else approved


def check_totals(approved: Totals, expected: Totals) -> Iterator[MeasuredCheck]:
    """Yield checks that the approved counts and amounts match the replayed traffic file."""
    for label in expected | approved:
        got, wanted = approved.get(label, (0, 0)), expected.get(label, (0, 0))
        detail = f"{got[0]:,} of {wanted[0]:,} approved, amount {got[1]:,} of {wanted[1]:,}"
        difference = abs(got[0] - wanted[0]) + abs(got[1] - wanted[1])
        yield compare(Metric.REPLAY_DIFFERENCE, difference, 0, label, detail)
