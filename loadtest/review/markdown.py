"""The review as Markdown, for the manual."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from deploy.bilingual import BilingualText
from loadtest.availability.estimate import Estimate
from loadtest.reports.markdown import escape_markdown, markdown
from loadtest.review import overview, tables, words
from loadtest.review.cells import Table
from loadtest.review.conclusion import conclusion
from loadtest.review.decision import Decision
from loadtest.review.summary import Review
from loadtest.review.words import text


def whole(review: Review, estimates: Mapping[str, Estimate], decision: Decision) -> list[str]:
    """Format the review's conclusion, and each of its tables under a third-level heading."""
    first, *others = conclusion(review, estimates, decision)
    lines = [f"**{escape_markdown(first.en)}**", "", *_paragraphs(others), *_conditions(review)]
    for table in (overview.designs(review, estimates, decision), overview.changes(decision)):
        if table.rows:
            lines += [*_section(table), *_paragraphs(table.background)]
    details = tables.measured(review) + tables.variants(review)
    for table in details + tables.alternatives(review, estimates):
        lines += _section(table)
    return [*lines, words.conditions(review).en, ""] if review.runs else lines


def _conditions(review: Review) -> list[str]:
    """Format the review's provenance and warnings as paragraphs."""
    provenance = escape_markdown(f"{words.provenance(review).en}.")
    return [provenance, "", *_paragraphs(words.warnings(review))]


def _section(table: Table) -> list[str]:
    """Format a table under its heading."""
    return [f"### {text(table.key).en}", "", *_table(table)]


def _table(table: Table) -> list[str]:
    """Format a table and its notes."""
    heads = [escape_markdown(each.en) for each in (table.corner, *table.heads)]
    rows = [[escape_markdown(str(each)) for each in (row.label, *row.cells)] for row in table.rows]
    return [*markdown(heads, rows), "", *_paragraphs(table.notes)]


def _paragraphs(texts: Iterable[BilingualText]) -> list[str]:
    """Format each text as a paragraph."""
    return [line for each in texts for line in (escape_markdown(each.en), "")]
