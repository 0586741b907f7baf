"""docs/evidence.md lists every checker. Run this module to regenerate its table."""

import inspect

from deploy.state import PROJECT
from loadtest.checkers import Checker, checkers
from loadtest.reports.markdown import Markers, markdown

COMMAND = "python -m tests.loadtest.checkers.test_manual"
PAGE = PROJECT / "docs/evidence.md"
MARKERS = Markers(f"<!-- checkers: made by `{COMMAND}` -->", "<!-- checkers: end -->")


def condition(checker: Checker) -> str:
    """Return when a checker runs, from the first sentence of the docstring of its `applies_to`."""
    if checker.applies_to is None:
        return "the run was on a Kessai cluster"
    docstring = inspect.getdoc(checker.applies_to) or ""
    assert docstring.startswith("Whether "), f"{checker.name}.applies_to must say when it applies"
    return docstring.removeprefix("Whether ").partition(".")[0]


def checker_table() -> list[str]:
    """List the checkers of every cluster first, and then the others by their condition."""
    ordered = sorted(
        checkers().values(),
        key=lambda checker: (checker.applies_to is not None, condition(checker), checker.name),
    )
    rows = [(f"`{each.name}`", each.question[0], condition(each)) for each in ordered]
    return markdown(("checker", "question", "runs if"), rows)


def test_table_of_checkers_matches_the_code() -> None:
    text = PAGE.read_text("utf-8")
    assert MARKERS.fill(text, checker_table()) == text, f"run {COMMAND}"


if __name__ == "__main__":
    MARKERS.update(PAGE, checker_table())
