"""Generates the manual's page of results from the published reviews."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Final

from deploy.bilingual import same
from deploy.state import PROJECT
from loadtest.availability.assumptions import load_assumptions
from loadtest.reports.markdown import Markers
from loadtest.review import markdown, modelled, published, tables, words
from loadtest.review.cells import Table
from loadtest.review.decision import decide
from loadtest.review.summary import Review, summarise
from loadtest.review.yearly import anchor

PAGE: Final = PROJECT / "docs" / "results.md"
_REFERENCE_TABLES: Final = ("repairs", "ranges", "waits")


def fill(page: str) -> str:
    """Return the text of the page with every generated section renewed."""
    plan, runs = published.load()
    review = summarise(plan, runs)
    assumptions = load_assumptions()
    estimates = modelled.estimates(review, assumptions)
    main = markdown.first_page(review, estimates, decide(review, estimates, assumptions))
    reference: list[str] = []
    details = tables.measured(review) + tables.variants(review)
    for table in details + tables.alternatives(review, estimates):
        lines = markdown.section(_name_releases(review, table))
        (reference if table.key in _REFERENCE_TABLES else main).extend(lines)
    sections = {
        "review": main,
        "acquirers": _format_supplement(published.ACQUIRERS),
        "sizes": _format_supplement(published.SIZES),
        "reference": [
            *reference,
            words.conditions(review).en,
            "",
            *_format_command(plan.command()),
        ],
    }
    for name, lines in sections.items():
        begin = f"<!-- {name}: made by `kessai review --write` -->"
        page = Markers(begin, f"<!-- {name}: end -->").fill(page, ["", *lines])
    return page


def _name_releases(review: Review, table: Table) -> Table:
    """Add to each row's title the releases that measured it."""
    rows = []
    for row in table.rows:
        sources = {cell.source for cell in row.cells}
        releases = {
            f"Kessai {run.version}"
            for run in review.runs
            if any(anchor(run.name, scenario) in sources for scenario in run.observations)
        }
        rows.append(replace(row, title=words.joined([row.title, *map(same, sorted(releases))])))
    return replace(table, rows=rows)


def _format_supplement(path: Path) -> list[str]:
    """Format a review of a few scenarios, and the command to repeat it."""
    plan, runs = published.load(path)
    review = replace(summarise(plan, runs), chosen_scenarios=())
    lines = markdown.conditions(review)
    downtime = replace(tables.failures(review), corner=words.text("failures"), notes=())
    for table in (downtime, tables.acquirers(review)):
        if table.rows:
            lines += markdown.format_table(table)
    out = path.stem.removeprefix("published_")
    return [*lines, *_format_command(f"{plan.command()} --out {out}")]


def _format_command(command: str) -> list[str]:
    """Format a command as a block."""
    return ["```sh", f"./{command}", "```", ""]
