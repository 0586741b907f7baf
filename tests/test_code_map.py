"""The tables and reading orders in docs/code-map.md. Run this module to write the tables."""

import ast
import re

import pytest

from deploy.state import PROJECT
from loadtest.reports.markdown import Markers, markdown
from tests.extension_contract import EXTENSIONS

PAGE = PROJECT / "docs/code-map.md"
CORE_MARKERS = Markers(
    "<!-- code map: made by `python -m tests.test_code_map` -->", "<!-- code map: end -->"
)
EXTENSION_MARKERS = Markers(
    "<!-- extensions: made by `python -m tests.test_code_map` -->", "<!-- extensions: end -->"
)
TOP_LEVEL = ("node", "coordinator", "deploy", "loadtest")
CORE = {
    "elect, replicate and fail over": (
        "coordinator/election node/replication node/embedded coordinator/monitor"
    ),
    "take payments": "node/api node/ledger node/acquirers",
    "store and transfer them": "node/storage node/transport node/postgres",
    "detect and repair faults": "node/health node/rebuild",
    "support every process": "coordinator/etcd coordinator/runtime coordinator/tls",
    "describe a cluster": "deploy/topology deploy/inputs",
    "start it": "deploy/local deploy/tls",
    "operate it": "deploy/clusters deploy/operations deploy/monitoring deploy/web",
    "stand in for a card company": "deploy/acquirer",
    "run a drill or a load test": "loadtest/drills loadtest/gate loadtest/runs",
    "send load": "loadtest/client loadtest/load loadtest/stress",
    "judge a run": "loadtest/evidence loadtest/checkers loadtest/verdicts loadtest/reports",
    "run a command": "deploy/cli loadtest/cli",
}
EXTENSION_PATHS = [module.replace(".", "/") for module in EXTENSIONS]


def job_of(path):
    """Return the first sentence of a docstring, without its references to the manual."""
    file = path / "__init__.py" if path.is_dir() else path
    docstring = ast.get_docstring(ast.parse(file.read_text())) or ""
    first = docstring.partition("\n")[0].partition(". ")[0].removesuffix(".")
    return re.sub(r" \(docs/[^)]*\)", "", first)


def link_and_job(name):
    path = name if (PROJECT / name).is_dir() else f"{name}.py"
    return [f"[{path}](../{path})", job_of(PROJECT / path)]


def core_lines():
    rows = []
    for group, names in CORE.items():
        for position, name in enumerate(names.split()):
            rows.append(["" if position else group, *link_and_job(name)])
    return markdown(["to", "package", "its job"], rows)


def extension_lines():
    return markdown(["extension", "its job"], [link_and_job(name) for name in EXTENSION_PATHS])


def find_missing_names(text):
    """Return the functions that a line names in backquotes, and no file linked so far defines."""
    missing, source = [], ""
    for line in text.splitlines():
        for path in re.findall(r"\]\(\.\./(\S+?\.py)\)", line):
            source += (PROJECT / path).read_text()
        for name in re.findall(r"`(?:\w+\.)?(\w+)`", line):
            if not re.search(rf"(def|class) {name}\b", source):
                missing.append(name)
    return missing


def test_map_lists_every_subpackage_once():
    found = [
        str(path.parent.relative_to(PROJECT))
        for top in TOP_LEVEL
        for path in (PROJECT / top).glob("*/__init__.py")
    ]
    extensions = [name for name in EXTENSION_PATHS if name.count("/") == 1]
    assert sorted(" ".join(CORE.values()).split() + extensions) == sorted(found)


def test_every_package_states_its_job():
    packages = [path.parent for top in TOP_LEVEL for path in (PROJECT / top).rglob("__init__.py")]
    assert [each for each in packages if not job_of(each)] == []


def test_map_in_the_manual_matches_the_docstrings():
    page = PAGE.read_text()
    assert CORE_MARKERS.fill(page, core_lines()) == page
    assert EXTENSION_MARKERS.fill(page, extension_lines()) == page


def test_reading_orders_name_only_files_and_functions_that_exist():
    orders, heading, _ = PAGE.read_text().partition("\n## Packages\n")
    assert heading
    assert find_missing_names(orders) == []


def test_check_of_reading_orders_finds_a_missing_function_or_file():
    line = "[leader](../node/replication/leader.py) has `propose` and `no_such_function`."
    assert find_missing_names(line) == ["no_such_function"]
    with pytest.raises(FileNotFoundError):
        find_missing_names("[gone](../node/no_such_file.py)")


if __name__ == "__main__":
    CORE_MARKERS.update(PAGE, core_lines())
    EXTENSION_MARKERS.update(PAGE, extension_lines())
