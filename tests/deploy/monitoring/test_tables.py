"""The manual's tables of alarms and alerts. Run this module to write them."""

import tomllib
from pathlib import PurePosixPath

import pytest

from deploy.operations.alarms.types import ALARM_TYPES
from deploy.state import PROJECT
from loadtest.reports.markdown import Markers, markdown
from tests.deploy.monitoring.test_monitoring import ALERTS

MARKERS = Markers(
    "<!-- table: made by `python -m tests.deploy.monitoring.test_tables` -->", "<!-- table: end -->"
)
EXAMPLES = tomllib.loads((PROJECT / "tests/deploy/operations/alarm_examples.toml").read_text())


def alarm_table():
    assert EXAMPLES.keys() == ALARM_TYPES.keys()
    rows = []
    for code, each in sorted(ALARM_TYPES.items(), key=lambda item: (item[1].severity, item[0])):
        advisory = "yes" if each.advisory else "no"
        runbook = f"[{each.runbook}]({each.runbook}.md)"
        rows.append((f"`{code}`", each.severity, advisory, EXAMPLES[code], runbook))
    return markdown(("code", "severity", "advisory", "message", "runbook"), rows)


def alert_table():
    rows = []
    for name, rule in ALERTS.items():
        severity = runbook = "the alarm's"
        if "labels" in rule:
            severity = rule["labels"]["severity"]
            path = rule["annotations"]["runbook_url"].partition("}}/")[2]
            path = path.removeprefix("monitoring.md")
            runbook = f"[{'below' if path.startswith('#') else PurePosixPath(path).stem}]({path})"
        rows.append((f"`{name}`", severity, rule["annotations"]["description"], runbook))
    return markdown(("alert", "severity", "condition", "runbook"), rows)


TABLES = {"docs/operations/reading-status.md": alarm_table, "docs/monitoring.md": alert_table}


@pytest.mark.parametrize("page", TABLES)
def test_table_in_the_manual_matches_its_source(page):
    text = (PROJECT / page).read_text()
    assert MARKERS.fill(text, TABLES[page]()) == text


@pytest.mark.parametrize("code", ALARM_TYPES)
def test_runbook_names_the_alarm_code_so_that_a_search_finds_it(code):
    page = PROJECT / f"docs/operations/{ALARM_TYPES[code].runbook}.md"
    assert f"`{code}`" in page.read_text()


if __name__ == "__main__":
    for page, table in TABLES.items():
        MARKERS.update(PROJECT / page, table())
