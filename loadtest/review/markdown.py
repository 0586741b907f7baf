"""The review as Markdown, for a committee's papers and for the manual."""

import re
from collections.abc import Iterable, Mapping

from deploy.bilingual import BilingualText
from loadtest.availability.estimate import Estimate
from loadtest.reports.markdown import escape_markdown, markdown
from loadtest.review import overview, words
from loadtest.review.cells import ENGLISH, Language, Table
from loadtest.review.conclusion import conclusion
from loadtest.review.decision import Decision
from loadtest.review.summary import Review
from loadtest.review.words import text


def first_page(
    review: Review,
    estimates: Mapping[str, Estimate],
    decision: Decision,
    language: Language = ENGLISH,
) -> list[str]:
    """Format the conclusion, and the decision's tables under third-level headings."""
    first, *others = conclusion(review, estimates, decision)
    lines = [f"**{escape_markdown(language(first))}**", "", *_paragraphs(others, language)]
    lines += conditions(review, language)
    for table in overview.list_tables(review, estimates, decision):
        lines += [*section(table, language), *_paragraphs(table.background, language)]
    return lines


def conditions(
    review: Review, language: Language = ENGLISH, *, with_versions: bool = True
) -> list[str]:
    """Format the review's provenance and warnings as paragraphs."""
    provenance = text("sentence", words.provenance(review, with_versions=with_versions))
    return _paragraphs([provenance, *words.warnings(review)], language)


def section(table: Table, language: Language = ENGLISH) -> list[str]:
    """Format a table under its heading."""
    return [f"### {language(text(table.key))}", "", *format_table(table, language)]


def format_table(table: Table, language: Language = ENGLISH) -> list[str]:
    """Format a table and its notes."""
    heads = [language(table.corner)]
    for head in table.heads:
        heads.append("; ".join(map(language, (head, *table.captions.get(head.en, ())))))
    rows = [
        [row.describe(language), *(cell.describe(language) for cell in row.cells)]
        for row in table.rows
    ]
    heads, *rows = (list(map(escape_markdown, cells)) for cells in (heads, *rows))
    return [*markdown(heads, rows), "", *_paragraphs(table.notes, language)]


def _paragraphs(texts: Iterable[BilingualText], language: Language) -> list[str]:
    """Format each text as a paragraph, even if it starts like a heading or a list."""
    escaped = (escape_markdown(language(each)).lstrip() for each in texts)
    plain = (re.sub(r"^(\d*)([#+.)|=-])", r"\1\\\2", each) for each in escaped)
    return [line for each in plain for line in (each, "")]
