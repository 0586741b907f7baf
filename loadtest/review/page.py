"""Writes a review as a self-contained page and as JSON, and its decision as Markdown and CSV."""

from collections.abc import Mapping
from operator import attrgetter
from pathlib import Path
from typing import Final

import msgspec

from deploy.cli.language import is_japanese
from loadtest.availability.assumptions import Assumptions
from loadtest.availability.estimate import Estimate
from loadtest.availability.page import html_section
from loadtest.reports.page import both, environment
from loadtest.review import (
    change_table,
    chart,
    choice_file,
    combination_table,
    conclusion,
    cost_table,
    markdown,
    modelled,
    overview,
    spreadsheet,
    tables,
    words,
)
from loadtest.review.decision import Decision, decide
from loadtest.review.scenarios import SCENARIOS
from loadtest.review.store import REPORTS
from loadtest.review.summary import NOISE_MS, Outcome, Review
from loadtest.review.yearly import anchor

FORMAT: Final = 2
PAGE: Final = "review.html"
DOCUMENT: Final = "review.json"
MARKDOWN: Final = "decision.md"
SPREADSHEET: Final = "decision.csv"


def write(
    review: Review, assumptions: Assumptions, folder: Path
) -> tuple[dict[str, Estimate], Decision]:
    """Write a review's files; return its yearly estimates and decision. Raises `InputError`."""
    estimates = modelled.estimates(review, assumptions)
    decision = decide(review, estimates, assumptions)
    choice_path = choice_file.write(decision, folder)
    document = {
        "format": FORMAT,
        "kind": "kessai design review",
        "verdict": review.ruling,
        "warnings": [each.en for each in words.warnings(review)],
        "provenance": words.provenance(review).en,
        "review": review,
        "availability": estimates,
        "decision": decision,
        "choice_file": str(choice_path or ""),
    }
    (folder / DOCUMENT).write_bytes(msgspec.json.format(msgspec.json.encode(document), indent=2))
    html = _render_html(review, estimates, decision, assumptions, choice_path)
    (folder / PAGE).write_text(html, encoding="utf-8")
    language = attrgetter("ja" if is_japanese() else "en")
    lines = markdown.first_page(review, estimates, decision, language)
    (folder / MARKDOWN).write_text("\n".join(lines), encoding="utf-8")
    first_tables = overview.list_tables(review, estimates, decision)
    notes = [*conclusion.conclusion(review, estimates, decision), words.provenance(review)]
    notes += [*words.warnings(review), *(note for each in first_tables for note in each.notes)]
    changes = change_table.changes(review, decision, for_spreadsheet=True)
    costs = cost_table.costs(decision)
    whole = overview.designs(review, estimates, decision), changes, costs
    spreadsheet.write(folder / SPREADSHEET, whole, language, notes)
    return estimates, decision


def _render_html(
    review: Review,
    estimates: Mapping[str, Estimate],
    decision: Decision,
    assumptions: Assumptions,
    choice_path: Path | None,
) -> str:
    """Render the design review and its yearly availability estimates as an HTML page."""
    template = environment(Path(__file__).parent / "templates").get_template("review.html")
    return template.render(
        review=review,
        estimates=estimates,
        availability=html_section(list(estimates.values()), assumptions),
        decision=decision,
        scenarios=SCENARIOS,
        first_tables=overview.list_tables(review, estimates, decision),
        chosen_head=overview.head_of(decision, decision.subject).en,
        choice_path=choice_path,
        combinations=combination_table.combinations(decision),
        break_evens=change_table.break_evens(decision),
        tables=tables,
        words=words,
        t=lambda *arguments: both(words.text(*arguments)),
        anchor=anchor,
        conclusion=conclusion,
        bars=chart.bars(review),
        outcome_of=Outcome.of,
        reports=REPORTS,
        noise_ms=NOISE_MS,
    )
