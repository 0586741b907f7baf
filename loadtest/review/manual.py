"""Generates the manual's page of results from the published review."""

from __future__ import annotations

from typing import Final

from deploy.state import PROJECT
from loadtest.availability.assumptions import load_assumptions
from loadtest.reports.markdown import Markers
from loadtest.review import markdown, modelled, published
from loadtest.review.decision import decide
from loadtest.review.summary import summarise

PAGE: Final = PROJECT / "docs" / "results.md"
TABLES: Final = Markers("<!-- review: made by `kessai review --write` -->", "<!-- review: end -->")


def results() -> list[str]:
    """Format the published review with the built-in assumptions, and the command to repeat it."""
    plan, runs = published.load()
    review = summarise(plan, runs)
    assumptions = load_assumptions()
    estimates = modelled.estimates(review, assumptions)
    lines = markdown.whole(review, estimates, decide(review, estimates, assumptions))
    return ["", *lines, "```sh", f"./{plan.command()}", "```", ""]
