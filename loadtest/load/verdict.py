"""The verdict of `kessai load`: thresholds, and whether the requested rate was reached."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from loadtest.client.history import SETTLED, History, Result
from loadtest.evidence.metrics import MAX_REFUSED_PERCENT, SLOW_MS, Figures
from loadtest.evidence.ruling import Ruling
from loadtest.load.schedule import Profile

MIN_RATE_SHARE: Final = 0.9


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


@dataclass(frozen=True, slots=True)
class Check:
    """One threshold check in a load test's verdict."""

    ruling: Ruling
    text: str


def served_share(history: History, figures: Figures, profile: Profile) -> float:
    """Of the requests due at the profile's highest rate, the share served at that rate.

    A backlog that is worked off after the peak, or after the run, does not count.
    """
    part_ms = 1000.0 * profile.duration_s / len(profile.shape)
    from_ms = figures.began_ms + part_ms * profile.shape.index(max(profile.shape))
    to_ms = from_ms + part_ms
    final = history.final()
    due = [final.get(i.ask) for i in history.customers() if from_ms <= i.intended_ms <= to_ms]
    served = sum(
        each.result in (*SETTLED, Result.READ) and each.heard_ms <= to_ms + SLOW_MS
        for each in due
        if each
    )
    return served / max(1, len(due) + sum(each.slots for each in history.unsent))


def check(figures: Figures, limits: LoadThresholds, served: float | None = None) -> list[Check]:
    """All checks. `served` is the `served_share`, if the user asked for a specific rate."""
    approved = figures.payments_approved
    rate_missed = served is not None and served < MIN_RATE_SHARE
    # Without an outage, a backlog only shows that the rate is too high for generator or cluster.
    saturated = rate_missed and figures.longest_gap_ms <= SLOW_MS
    checks = [
        Check(Ruling.PASS if approved else Ruling.FAIL, f"payments approved: {approved:,}"),
        *_thresholds(figures, limits, Ruling.INCONCLUSIVE if saturated else Ruling.FAIL),
    ]
    if served is not None:
        text = f"requested rate: {served:.1%} served, minimum {MIN_RATE_SHARE:.0%}"
        checks.append(Check(Ruling.INCONCLUSIVE if rate_missed else Ruling.PASS, text))
    return checks


def _thresholds(figures: Figures, limits: LoadThresholds, on_backlog: Ruling) -> Iterator[Check]:
    for name, value, limit in (
        ("p99 from the intended start", figures.p99_ms, limits.max_p99_ms),
        ("max latency", figures.longest_wait_ms, limits.max_wait_ms),
        ("downtime", figures.longest_gap_ms, limits.max_gap_ms),
    ):
        if limit is not None and figures.payments:
            yield _at_most(name, value, limit, " ms")
        elif limit is not None:
            yield Check(Ruling.FAIL, f"{name}: no payment completed")
    percent = limits.max_refused_percent
    if limits.max_refused is not None:
        yield _at_most("refused", figures.refused, limits.max_refused)
    elif percent is None:
        percent = MAX_REFUSED_PERCENT
    if percent is not None:
        yield _at_most("refused", figures.refused_percent, percent, "%")
    for name, value, limit in (
        ("results unknown at the end", figures.unknown_at_end, limits.max_unknown),
        ("requests never sent", figures.unserved - figures.unknown_at_end, limits.max_unsent),
    ):
        yield _at_most(name, value, limit or 0, missed=on_backlog if limit is None else Ruling.FAIL)


def _at_most(
    name: str, value: float, limit: float, unit: str = "", missed: Ruling = Ruling.FAIL
) -> Check:
    text = f"{name}: {round(value, 2):,.10g}{unit}, limit {limit:,.10g}{unit}"
    return Check(Ruling.PASS if value <= limit else missed, text)
