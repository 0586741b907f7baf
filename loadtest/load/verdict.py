"""The verdict of `kessai load`: thresholds, and whether the requested rate was reached."""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from kessai_client.call import describe_resolution
from loadtest.client.history import SETTLED, History, Result, ResultRecord
from loadtest.evidence.metrics import MAX_REFUSED_PERCENT, SLOW_MS, Figures
from loadtest.evidence.ruling import Ruling
from loadtest.evidence.thresholds import bounded_downtime_ms, is_at_least, is_at_most
from loadtest.load.schedule import Profile

MIN_RATE_SHARE: Final = 0.9
RATE_CHECK: Final = "requested rate"
_UNDECIDED_CODES: Final = ("68", "91")
_PEAK_SPANS_MS: Final = (5_000, 60_000, math.inf)


@dataclass(frozen=True, slots=True)
class LoadThresholds:
    """The inclusive thresholds that the user gave; None selects the default."""

    max_p99_ms: float | None = None
    max_wait_ms: float | None = None
    max_gap_ms: float | None = None
    max_unknown: float | None = None
    max_refused: float | None = None
    max_refused_percent: float | None = None
    max_unsent: float | None = None
    max_p50_ms: float | None = None
    max_p95_ms: float | None = None
    max_error_percent: float | None = None
    max_regression_percent: float | None = None
    min_rate: float | None = None
    max_declined_percent: float | None = None


@dataclass(frozen=True, slots=True)
class Check:
    """One threshold check in a load test's verdict."""

    ruling: Ruling
    text: str

    @property
    def name(self) -> str:
        """Return the check's label, such as "p99", without the measured value."""
        return self.text.partition(": ")[0]


def error_percent(figures: Figures) -> float:
    """Return the percentage of requests that were refused, timed out or never sent.

    A timeout counts however it was resolved later.
    """
    refusal = describe_resolution(Result.REFUSED, None)
    both = sum(count for how, count in figures.unknown_resolved.items() if how.endswith(refusal))
    errors = figures.refused + figures.failed - both + figures.unsent
    return 100.0 * errors / max(1, figures.slots)


def declined_percent(figures: Figures) -> float:
    """Declined payments as a percentage of the completed ones."""
    return 100.0 * (figures.payments - figures.payments_approved) / max(1, figures.payments)


def is_undecided(last: ResultRecord) -> bool:
    """Whether a request was declined only because its acquirer was down, full or silent."""
    code = last.reply.response_code if last.reply else ""
    return last.result is Result.DECLINED and code in _UNDECIDED_CODES


def check_undecided(history: History, figures: Figures, limits: LoadThresholds) -> Iterator[Check]:
    """Yield a check of the requests that no acquirer decided, if there are any.

    They are errors, although the ledger stores them as declines.
    """
    undecided = sum(map(is_undecided, history.final().values()))
    if undecided and limits.max_declined_percent is None:
        limit = (
            MAX_REFUSED_PERCENT if limits.max_error_percent is None else limits.max_error_percent
        )
        percent = 100.0 * undecided / max(1, figures.slots)
        yield at_most("declined without an acquirer's decision", percent, limit, "%")


def served_share(history: History, figures: Figures, profile: Profile) -> float:
    """Return the fraction of the busiest period's requests that were answered without backlog.

    A backlog that is worked off after the peak, or after the run, does not count. A file has no
    single peak, so its share is the lowest of several periods.
    """
    final = history.final()
    intents = sorted(history.customers(), key=lambda each: each.intended_ms)
    due_ms = [each.intended_ms for each in intents]
    start_s, end_s, _ = max(profile.intervals, key=lambda interval: interval[2])
    periods = [(figures.began_ms + 1000 * start_s, figures.began_ms + 1000 * end_s)]
    if profile.name in ("replay", "table") and intents:
        periods += [_busiest(due_ms, span_ms) for span_ms in _PEAK_SPANS_MS]
    unsent, shares = sum(each.slots for each in history.unsent), []
    for from_ms, to_ms in periods:
        due = intents[bisect_left(due_ms, from_ms) : bisect_right(due_ms, to_ms)]
        served = sum(
            last.result in (*SETTLED, Result.READ) and last.heard_ms <= to_ms + SLOW_MS
            for each in due
            if (last := final.get(each.ask))
        )
        if due or unsent:
            shares.append(served / (len(due) + unsent))
    return min(shares, default=0.0)


def _busiest(times_ms: Sequence[float], span_ms: float) -> tuple[float, float]:
    """Return the start and end of the first `span_ms` window that contains the most timestamps.

    `times_ms` must be sorted.
    """
    last = max(range(len(times_ms)), key=lambda n: n - bisect_left(times_ms, times_ms[n] - span_ms))
    return times_ms[last] - span_ms, times_ms[last]


def check(figures: Figures, limits: LoadThresholds, served: float | None = None) -> list[Check]:
    """Check a load test's approvals, thresholds and achieved rate.

    `served` is the `served_share`, if the user asked for a specific rate.
    """
    approved = figures.payments_approved
    rate_missed = served is not None and not is_at_least(served, MIN_RATE_SHARE)
    # Without an outage, a backlog only shows that the rate is too high for generator or cluster.
    saturated = rate_missed and figures.longest_gap_ms <= SLOW_MS and not figures.downtime_ongoing
    checks = [
        Check(Ruling.PASS if approved else Ruling.FAIL, f"payments approved: {approved:,}"),
        *check_thresholds(figures, limits, Ruling.INCONCLUSIVE if saturated else Ruling.FAIL),
    ]
    if served is not None:
        text = f"{RATE_CHECK}: {served:.1%} served, minimum {MIN_RATE_SHARE:.0%}"
        checks.append(Check(Ruling.INCONCLUSIVE if rate_missed else Ruling.PASS, text))
    return checks


def check_thresholds(
    figures: Figures,
    limits: LoadThresholds,
    on_backlog: Ruling = Ruling.FAIL,
    *,
    defaults: bool = True,
) -> Iterator[Check]:
    """Yield a check of a load test's metrics for each threshold that is set.

    An error-rate threshold replaces the `defaults`.
    """
    for name, value, limit in (
        ("p50", figures.p50_ms, limits.max_p50_ms),
        ("p95", figures.p95_ms, limits.max_p95_ms),
        ("p99 from the intended start", figures.p99_ms, limits.max_p99_ms),
        ("max latency", figures.longest_wait_ms, limits.max_wait_ms),
        ("downtime", figures.longest_gap_ms, limits.max_gap_ms),
    ):
        if limit is None:
            continue
        if not figures.payments:
            yield Check(Ruling.FAIL, f"{name}: no payment completed")
        elif name == "downtime" and bounded_downtime_ms(figures) is None:
            yield Check(Ruling.FAIL, f"{name}: at least {value:,.0f} ms; payments did not resume")
        else:
            yield at_most(name, value, limit, " ms")
    if limits.max_declined_percent is not None:
        yield at_most("declined", declined_percent(figures), limits.max_declined_percent, "%")
    defaults = defaults and limits.max_error_percent is None
    if limits.max_error_percent is not None:
        yield at_most("error rate", error_percent(figures), limits.max_error_percent, "%")
    percent = limits.max_refused_percent
    if limits.max_refused is not None:
        yield at_most("refused", figures.refused, limits.max_refused)
    elif percent is None and defaults:
        percent = MAX_REFUSED_PERCENT
    if percent is not None:
        yield at_most("refused", figures.refused_percent, percent, "%")
    for name, value, limit in (
        ("results unknown at the end", figures.unknown_at_end, limits.max_unknown),
        ("requests never sent", figures.unserved - figures.unknown_at_end, limits.max_unsent),
    ):
        if limit is not None:
            yield at_most(name, value, limit)
        elif defaults:
            yield at_most(name, value, 0, missed=on_backlog)


def at_most(
    name: str, value: float, limit: float, unit: str = "", missed: Ruling = Ruling.FAIL
) -> Check:
    """Return a check that passes if `value` is at most `limit`."""
    text = f"{name}: {round(value, 2):,.10g}{unit}, limit {limit:,.10g}{unit}"
    return Check(Ruling.PASS if is_at_most(value, limit) else missed, text)
