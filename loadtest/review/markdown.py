"""The review as Markdown, for the terminal, the manual and the README."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Final

from deploy.bilingual import BilingualText
from loadtest.availability import majority
from loadtest.availability.estimate import Estimate
from loadtest.reports.markdown import escape_markdown, markdown
from loadtest.reports.model import DowntimeEnd
from loadtest.review import overview, tables, words
from loadtest.review.decision import Decision
from loadtest.review.scenarios import LEADER, SITE, SITE_DURING_OUTAGE, STANDBY_OUTAGE_S, STEADY
from loadtest.review.summary import Review, System
from loadtest.review.tables import Cell, Row
from loadtest.review.words import text

_README_FAILURES: Final = (LEADER, SITE, SITE_DURING_OUTAGE)


def first_page(review: Review, estimates: Mapping[str, Estimate], decision: Decision) -> list[str]:
    """Format the review's conclusion, the decision table and what that table assumes."""
    lines = _conclusion(review, overview.conclusion(review, estimates, decision))
    lines += _table("median_and_range", review.columns, overview.rows(review, estimates, decision))
    return [*lines, *_bullets(note for _, note in overview.notes(review, estimates))]


def whole(review: Review, estimates: Mapping[str, Estimate], decision: Decision) -> list[str]:
    """Format the review's first page and all its other tables."""
    lines = first_page(review, estimates, decision)
    lines += _table("metric", review.columns, tables.summary(review, estimates))
    lines += _paragraphs(words.capacity_bounds(review))
    if review.failures:
        lines += _table("failure", review.columns, tables.failures(review))
        lines += acquirers(review) if review.has_acquirers else []
    sides = [text(key).en for key in ("without", "with")]
    for index, change in enumerate(review.attribution):
        body = [
            [*_row_as_text(row), text(row.benefit).en if row.benefit else ""]
            for row in tables.attribution(review, change, estimates)
        ]
        lines += [*markdown([text(change.change).en, *sides, text("buys").en], body), ""]
        if index == tables.reliable_servers_position(review):
            lines += _table("reliable_servers", sides, tables.reliable_servers(review, estimates))
    heads = [review.design, f"{majority.DEFAULT_NAME} ({text('modelled_only').en})"]
    lines += _table("majority", heads, tables.against_majority(review, estimates))
    return [*lines, words.conditions(review).en, ""] if review.runs else lines


def headline(review: Review, estimates: Mapping[str, Estimate]) -> list[str]:
    """Format the README's conclusion, its table with one figure in each cell, and their conditions.

    The table has the first column, the design without its third node, and the design.
    """
    pairs = (each.without for each in review.attribution if each.change == "third_node")
    names = list(dict.fromkeys((review.columns[0], *pairs, review.design)))
    systems, design = [review.systems[name] for name in names], review.systems[review.design]
    rows = [Row(text("tolerated"), list(map(overview.tolerated_cell, systems)))]
    rows += [
        Row(scenario.title, [_one_figure_cell(each, scenario.name) for each in systems])
        for scenario in _README_FAILURES
        if scenario.name in review.failures
    ]
    rows += [
        Row(text("availability"), [tables.yearly_downtime_cell(estimates[n]) for n in names]),
        Row(text("p50_ms"), [tables.cost_cell(e, STEADY, e.p50_ms, " ms") for e in systems]),
    ]
    notes = [note for _, note in overview.notes(review, estimates)]
    if assumptions := list(_headline_assumptions(systems)):
        notes.insert(0, words.paragraph(assumptions))
    worst = (*words.longest_downtime(design), *words.not_tolerated(design))
    conclusion = _conclusion(review, [words.headline(design), *worst])
    return [*conclusion, *_table("median_and_range", names, rows), *_bullets(notes)]


def acquirers(review: Review) -> list[str]:
    """Format the table of charges without a sale and of declines, by failure."""
    table = _table("acquirers", review.columns, tables.acquirers(review))
    return [*table, *_paragraphs(words.acquirer_settings(review))]


def acquirer_headline(review: Review) -> list[str]:
    """Format the README's table of the worst charges without a sale and declines."""
    rows = (
        replace(row, cells=[replace(cell, details=()) for cell in row.cells])
        for row in tables.worst_at_acquirers(review)
    )
    table = _table("acquirers", review.columns, rows)
    return [*table, *_paragraphs(words.acquirer_settings(review))]


def conditions(review: Review) -> list[str]:
    """Format the review's provenance and warnings as paragraphs."""
    provenance = escape_markdown(f"{words.provenance(review).en}.")
    return [provenance, "", *_paragraphs(words.warnings(review))]


def _one_figure_cell(system: System, name: str) -> Cell:
    """Build a failure's cell with only its downtime, or its loss if the operator had to choose."""
    cell, outcome = tables.failure_cell(system, name), system.failures.get(name)
    if outcome and outcome.worst_runs < outcome.runs:  # one figure cannot stand for all runs
        return cell
    if outcome and outcome.waiting and outcome.waiting.ended_by is DowntimeEnd.REPAIR:
        return Cell(text("stops_or_loses", words.median_and_extent(outcome.lost)), cell.source)
    is_plain = outcome is None or (outcome.ended_by is DowntimeEnd.ITSELF and outcome.safe)
    return replace(cell, details=()) if is_plain else cell


def _headline_assumptions(systems: Sequence[System]) -> Iterator[BilingualText]:
    """Yield the assumptions behind the README's cells, which have no room for them."""
    if any(each.waiting for system in systems for each in system.failures.values()):
        yield text("stops_or_loses_about", STANDBY_OUTAGE_S)
    for system in systems:
        if lag_ms := max(site.batch_every_ms for site in system.topology.sites):
            yield text("lag_of", system.name, lag_ms / 1000)
        if not system.topology.operators.network_failures:
            yield text("no_network_failover_of", system.name)
    losses = ((each.name, each.failures.get(SITE.name)) for each in systems)
    counts = [
        text("runs_of", name, sum(outcome.etcd_leader_hit), len(outcome.etcd_leader_hit))
        for name, outcome in losses
        if outcome and outcome.etcd_leader_hit and outcome.ended_by is DowntimeEnd.ITSELF
    ]
    if counts:
        yield text("etcd_leader_about", words.joined(counts))


def _conclusion(review: Review, sentences: Sequence[BilingualText]) -> list[str]:
    """Format the review's answer with its first sentence in bold, and then its conditions."""
    first, *others = (escape_markdown(each.en) for each in sentences)
    return [f"**{first}**", *others, "", *conditions(review)]


def _paragraphs(texts: Iterable[BilingualText]) -> list[str]:
    """Format each text as a paragraph."""
    return [line for each in texts for line in (escape_markdown(each.en), "")]


def _bullets(texts: Iterable[BilingualText]) -> list[str]:
    """Format the texts as a list, followed by a blank line."""
    return [*(f"- {escape_markdown(each.en)}" for each in texts), ""]


def _table(corner: str, heads: Sequence[str], rows: Iterable[Row]) -> list[str]:
    """Format a table, followed by a blank line. `corner` is the key of its first heading."""
    escaped = list(map(escape_markdown, [text(corner).en, *heads]))
    return [*markdown(escaped, list(map(_row_as_text, rows))), ""]


def _row_as_text(row: Row) -> list[str]:
    """Return a row's English title, with its target, and its cells."""
    title = f"{row.title.en}; {row.target.en}" if row.target else row.title.en
    return [escape_markdown(title), *map(str, row.cells)]
