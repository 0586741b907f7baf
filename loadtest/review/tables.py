"""The review's tables, shared by the page and the Markdown output. Every cell has a link."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from loadtest.availability.estimate import Estimate
from loadtest.availability.labels import format_duration
from loadtest.evidence.metrics import Spread
from loadtest.reports.compare import seconds
from loadtest.reports.markdown import escape_markdown, markdown
from loadtest.reports.model import DowntimeEnd
from loadtest.reports.words import BilingualText, same
from loadtest.review import words
from loadtest.review.scenarios import (
    CAPACITY,
    DURING_MAINTENANCE,
    DURING_OUTAGE,
    LEADER,
    LEADER_HANGS,
    SCENARIOS,
    SITE,
    SITE_DURING_OUTAGE,
    SITE_HANGS,
    STEADY,
    SWITCH,
    Scenario,
)
from loadtest.review.summary import Attribution, Benefit, Outcome, Review, System
from loadtest.review.words import text
from loadtest.review.yearly import anchor

_SUMMARY: Final = (
    "tolerated",
    "worst_rto",
    "worst_rpo",
    "tolerated_rto",
    "tolerated_wait",
    "yearly",
    "copies",
    "servers",
    "p50_ms",
    "p99_ms",
    "capacity",
)
_HEADLINE: Final = (
    LEADER,
    LEADER_HANGS,
    SWITCH,
    SITE,
    SITE_HANGS,
    DURING_MAINTENANCE,
    DURING_OUTAGE,
    SITE_DURING_OUTAGE,
)


@dataclass(frozen=True, slots=True)
class Cell:
    """A figure, and the id of its evidence or assumption. `bad` highlights it.

    `extent` is the range around `value`.
    """

    value: BilingualText
    source: str
    details: tuple[BilingualText, ...] = ()
    bad: bool = False
    extent: str = ""

    def __str__(self) -> str:
        return ", ".join([self.value.en + self.extent, *(each.en for each in self.details)])


@dataclass(frozen=True, slots=True)
class Row:
    """A table row. Only attribution tables have a `benefit`."""

    title: BilingualText
    cells: Sequence[Cell]
    benefit: Benefit | None = None


def summary(review: Review, estimates: Mapping[str, Estimate]) -> Iterator[Row]:
    """Benefit and cost of each column."""
    columns = [_summary_cells(review.systems[name], estimates[name]) for name in review.columns]
    for key, *cells in zip(_SUMMARY, *columns, strict=True):
        yield Row(text(key), cells)


def failures(review: Review) -> Iterator[Row]:
    """RTO and RPO of each failure in each column."""
    for name in review.failures:
        yield Row(
            SCENARIOS[name].title, [_failure(review.systems[c], name) for c in review.columns]
        )


def attribution(
    review: Review, change: Attribution, estimates: Mapping[str, Estimate]
) -> Iterator[Row]:
    """The design without and with one change."""
    pair = review.systems[change.without], review.systems[review.design]
    for name, benefit in change.benefits.items():
        yield Row(SCENARIOS[name].title, [_failure(each, name) for each in pair], benefit)
    yield Row(text("yearly"), [_yearly(estimates[each.name]) for each in pair])
    if all(each.p50_ms for each in pair):
        yield Row(text("p50_ms"), [_cost(each, STEADY, each.p50_ms, " ms") for each in pair])


def as_markdown(review: Review, estimates: Mapping[str, Estimate]) -> list[str]:
    """The answer and all tables, for the terminal and docs/review.md."""
    names = [escape_markdown(name) for name in review.columns]
    lines = [f"**{escape_markdown(words.headline(review.systems[review.design]).en)}**", ""]
    for warning in words.warnings(review):
        lines += [escape_markdown(warning.en), ""]
    for head, rows in (("metric", summary(review, estimates)), ("failure", failures(review))):
        lines += [*markdown([text(head).en, *names], [_plain(row) for row in rows]), ""]
    for change in review.attribution:
        heads = [text(key).en for key in (change.change, "without", "with", "buys")]
        body = [
            [*_plain(row), text(row.benefit).en if row.benefit else ""]
            for row in attribution(review, change, estimates)
        ]
        lines += [*markdown(heads, body), ""]
    return [*lines, words.conditions(review).en, ""] if review.runs else lines


def headline(review: Review, estimates: Mapping[str, Estimate]) -> list[str]:
    """The README's table: the first column, the design without its third node, and the design."""
    pairs = (each.without for each in review.attribution if each.change == "third_node")
    names = list(dict.fromkeys((review.columns[0], *pairs, review.design)))
    systems = [review.systems[name] for name in names]
    rows = [
        Row(s.title, [_failure(each, s.name) for each in systems])
        for s in _HEADLINE
        if s.name in review.failures
    ]
    rows += [
        Row(text("yearly"), [replace(_yearly(estimates[name]), details=()) for name in names]),
        Row(text("p50_ms"), [_cost(each, STEADY, each.p50_ms, " ms") for each in systems]),
    ]
    return markdown([text("failures").en, *map(escape_markdown, names)], list(map(_plain, rows)))


def _plain(row: Row) -> list[str]:
    return [row.title.en, *map(str, row.cells)]


def _summary_cells(system: System, estimate: Estimate) -> Iterator[Cell]:
    yield from worst_cases(system)
    tolerated = {name: each for name, each in system.failures.items() if each.tolerated}
    yield _longest(system, {name: each.downtime_ms for name, each in tolerated.items()})
    yield _longest(system, {name: each.longest_wait_ms for name, each in tolerated.items()})
    yield _yearly(estimate)
    yield Cell(same(str(system.topology.copies_min)), anchor(system.name, "topology"))
    yield Cell(same(str(system.servers)), anchor(system.name, "topology"))
    yield _cost(system, STEADY, system.p50_ms, " ms")
    yield _cost(system, STEADY, system.p99_ms, " ms")
    yield _cost(system, CAPACITY, system.capacity, "/s")


def _longest(system: System, times_ms: Mapping[str, Spread | None]) -> Cell:
    """The longest time in any run, and its scenario."""
    known = [(each.greatest, name) for name, each in times_ms.items() if each]
    if not known:
        return Cell(text("not_measured"), anchor(system.name, "evidence"))
    longest_ms, name = max(known)
    return Cell(same(seconds(longest_ms)), anchor(system.name, name), (SCENARIOS[name].title,))


def worst_cases(system: System) -> list[Cell]:
    """Failures tolerated, worst downtime and worst loss."""
    found, everything = system.failures, anchor(system.name, "evidence")
    if not found:
        return [Cell(text("not_measured"), everything)] * 3
    slowest = max(
        found,
        key=lambda n: (
            found[n].ended_by is DowntimeEnd.NEVER,
            found[n].ended_by is DowntimeEnd.REPAIR,
            found[n].downtime_ms.greatest,
        ),
    )
    lost, lossiest = max((each.lost.greatest, name) for name, each in found.items())
    lag_s = max(site.batch_every_ms for site in system.topology.sites) / 1000
    worst = found[slowest]
    worst = replace(worst, downtime_ms=Spread.of([worst.downtime_ms.greatest]))
    unchecked = not all(each.ledgers_checked for each in found.values())
    loss_details = (text("assumed_lag", lag_s),) if lag_s else ()
    cells = [
        Cell(text("count_of", system.tolerated, system.applicable), everything),
        Cell(
            words.downtime(worst),
            anchor(system.name, slowest),
            _assumed(system, worst),
            not worst.tolerated,
        ),
        Cell(
            same(f"{lost:,.0f}"),
            anchor(system.name, lossiest) if lost else everything,
            details=loss_details + ((text("loss_unknown"),) if unchecked else ()),
            bad=lost > 0 or unchecked,
        ),
    ]
    gaps = (text("unmeasured", len(system.not_measured)),) if system.not_measured else ()
    return [replace(cell, details=cell.details + gaps) for cell in cells]


def _assumed(system: System, outcome: Outcome) -> tuple[BilingualText, ...]:
    """The part of a downtime that is the scripted operator's delay."""
    manual = outcome.ended_by is DowntimeEnd.OPERATORS
    return (text("assumed_response", system.topology.operators.decide_s),) if manual else ()


def _failure(system: System, name: str) -> Cell:
    if name in system.not_applicable:
        return Cell(text("not_applicable"), anchor(system.name, "topology"))
    if (outcome := system.failures.get(name)) is None:
        return Cell(text("not_measured"), anchor(system.name, "evidence"))
    details = (*_assumed(system, outcome), *words.consequences(outcome))
    value, extent = words.downtime(outcome), words.downtime_extent(outcome)
    return Cell(value, anchor(system.name, name), details, not outcome.tolerated, extent)


def _cost(system: System, scenario: Scenario, spread: Spread | None, unit: str) -> Cell:
    if spread is None:
        return Cell(text("not_measured"), anchor(system.name, "evidence"))
    value = same(f"{spread.median:,.0f}{unit}")
    return Cell(value, anchor(system.name, scenario.name), extent=words.extent(spread))


def _yearly(estimate: Estimate) -> Cell:
    common_s = estimate.unavoidable_s
    details = (text("unavoidable", format_duration(common_s)),) if common_s else ()
    return Cell(same(format_duration(estimate.downtime_s)), "availability", details)
