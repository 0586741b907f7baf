"""Chooses the headline figures of a drill's page. One that cannot apply is left out."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from deploy.bilingual import BilingualText
from loadtest.client.services import OFFERED
from loadtest.evidence.ruling import Ruling
from loadtest.reports.compare import count, seconds
from loadtest.reports.model import DrillReport
from loadtest.reports.words import word
from loadtest.verdicts.harms import count_harms


class Tile(NamedTuple):
    """A figure, with its limit if it has one."""

    label: BilingualText
    value: str
    limit: str = ""
    is_bad: bool = False


def list_tiles(report: DrillReport) -> Iterator[Tile]:
    """Yield a drill's tiles."""
    outcome, limit_ms = report.outcome, report.gap_limit_ms
    is_judged = report.ruling is not Ruling.INCONCLUSIVE
    has_faults = report.timeline is not None and bool(report.timeline.faults)
    if limit_ms or has_faults:
        is_missed = bool(is_judged and limit_ms and (outcome.worst_ms or 0.0) > limit_ms)
        label = word("outage" if outcome.outage_ms else "gap")
        yield Tile(
            label, seconds(outcome.worst_ms), seconds(limit_ms) if limit_ms else "", is_missed
        )
    if outcome.affected is not None:
        yield Tile(word("customers_affected"), count(outcome.affected))
    for number, harm in enumerate(count_harms(report.findings, report.losses)):
        if harm.count or number < 2:  # lost payments and duplicate charges come first
            label = BilingualText(harm.label.en[0].upper() + harm.label.en[1:], harm.label.ja)
            yield Tile(label, count(harm.count), "0", bool(harm.count))
    is_open = is_judged and bool(outcome.unknown)
    yield Tile(word("unknown_at_end"), count(outcome.unknown), "0", is_open)
    if outcome.p99_ms is not None and (has_faults or not report.situations):
        yield Tile(word("p99"), f"{outcome.p99_ms:,.0f} ms")  # `retries` delays payments itself
    if outcome.services is not None:
        is_reduced = is_judged and outcome.services != len(OFFERED)
        yield Tile(word("services"), f"{outcome.services} / {len(OFFERED)}", "", is_reduced)
