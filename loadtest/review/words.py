"""The review's English and Japanese text (`words.toml`), and the wording of its results."""

from __future__ import annotations

import tomllib
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

from loadtest.client.services import OFFERED
from loadtest.evidence.metrics import Spread
from loadtest.reports.compare import seconds
from loadtest.reports.model import DowntimeEnd
from loadtest.reports.words import BilingualText, same
from loadtest.review.observations import Capacity, Observation, SteadyState
from loadtest.review.summary import Outcome, Review, System
from loadtest.review.yearly import contradictions

_TABLE: Final = tomllib.loads(Path(__file__).with_suffix(".toml").read_text(encoding="utf-8"))
_OPEN_ENDED: Final = {DowntimeEnd.REPAIR: "until_repair", DowntimeEnd.NEVER: "never_recovered"}


def text(key: str, *values: object) -> BilingualText:
    """The text for `key` with its placeholders filled in."""
    return BilingualText(*(each.format(*values) for each in _TABLE[key]))


def joined(parts: Iterable[BilingualText]) -> BilingualText:
    """A comma-separated list."""
    parts = list(parts)
    return BilingualText(", ".join(p.en for p in parts), "、".join(p.ja for p in parts))


def extent(spread: Spread, unit: float = 1, digits: int = 0) -> str:
    """The range as a suffix for the median; empty if all runs round to the same value."""
    low, high = (f"{each / unit:,.{digits}f}" for each in (spread.least, spread.greatest))
    return f" ({low}–{high})" if low != high else ""


def downtime(outcome: Outcome) -> BilingualText:
    """The median downtime. One that lasts until the repair or longer has no meaningful duration."""
    if outcome.ended_by in _OPEN_ENDED:
        return text(_OPEN_ENDED[outcome.ended_by])
    return same(seconds(outcome.downtime_ms.median))


def downtime_extent(outcome: Outcome) -> str:
    """The range that goes with `downtime`."""
    return "" if outcome.ended_by in _OPEN_ENDED else extent(outcome.downtime_ms, 1000, 2)


def consequences(outcome: Outcome) -> Iterator[BilingualText]:
    """What a failure costs besides downtime."""
    if (wait := outcome.longest_wait_ms) and outcome.ended_by not in _OPEN_ENDED:
        yield text("longest_wait", seconds(wait.median) + extent(wait, 1000, 2))
    if outcome.ledgers_checked or outcome.lost.greatest:
        yield text("lost", f"{outcome.lost.median:,.0f}{extent(outcome.lost)}")
    if not outcome.ledgers_checked:
        yield text("loss_unknown")
    if outcome.failed_check:
        yield text("check_failed")
    if outcome.duplicates:
        yield text("duplicates", outcome.duplicates)
    if outcome.ended_by in _OPEN_ENDED:
        return
    if outcome.ended_by is DowntimeEnd.OPERATORS:
        yield text("manual_failover")
    elif outcome.site_failover:
        yield text("site_failover")
    if outcome.services < len(OFFERED):
        yield text("services", outcome.services, len(OFFERED))


def describe(result: Observation | Outcome) -> BilingualText:
    """A result in one line."""
    if isinstance(result, SteadyState):
        return same(f"p50 / p99: {result.latency}")
    if isinstance(result, Capacity):
        return text("requests_s", result.rate)
    outcome = result if isinstance(result, Outcome) else Outcome.of([result])
    median, spread = downtime(outcome), downtime_extent(outcome)
    return joined([BilingualText(median.en + spread, median.ja + spread), *consequences(outcome)])


def headline(system: System) -> BilingualText:
    """The review's answer for one topology."""
    if not system.failures:
        return text("no_headline", system.name)
    return text("headline", system.name, system.tolerated, system.applicable)


def warnings(review: Review) -> Iterator[BilingualText]:
    """What qualifies the answer."""
    if review.missing:
        yield text("incomplete", review.missing)
    if review.crashes_only:
        yield text("crashes_only")
    if failed := sum(bool(run.problem) for run in review.runs):
        yield text("failed_runs", failed)
    for run in review.runs:
        if run.violations:
            yield text("violation", run.name, ", ".join(run.violations))
        if run.failed_checks:
            yield text("failed_checks", run.name, run.failed_checks)
        if run.observations and run.actual_rate < run.rate:
            yield text("reduced", run.name, run.actual_rate)
    for system in review.systems.values():
        if names := ", ".join(contradictions(system)):
            yield text("contradicted", system.name, names)


def conditions(review: Review) -> BilingualText:
    """The load and the hardware."""
    return text("method_load", review.rate, "; ".join(sorted({r.machine for r in review.runs})))
