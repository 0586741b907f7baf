"""The table in docs/code-map.md. Run this module to write it."""

import ast
import re

from deploy.state import PROJECT
from loadtest.reports.markdown import Markers, markdown

PAGE = PROJECT / "docs/code-map.md"
MARKERS = Markers(
    "<!-- code map: made by `python -m tests.test_code_map` -->", "<!-- code map: end -->"
)
GROUPS = {
    "loadtest": {
        "send load": "client load stress",
        "run a test": "drills gate runs own_system bench examples",
        "judge it": "evidence checkers verdicts reports",
        "choose a design": "review availability compare",
        "verify the protocol": "verification",
        "run a command": "cli",
        "keep old scripts working": "compat",
    },
    "deploy": {
        "describe a cluster": "topology inputs",
        "start it": "local hosts tls",
        "operate it": "cli clusters operations backup monitoring web incident",
        "run the back office": "merchants sales reconciliation",
        "stand in for a card company": "acquirer",
    },
    "node": {
        "take payments": "api ledger acquirers",
        "store and replicate them": "embedded replication transport storage postgres",
        "detect and repair faults": "health rebuild",
    },
    "coordinator": {
        "choose a leader and a site": "election monitor",
        "support every process": "etcd runtime tls",
    },
}


def job_of(package):
    """Return the first sentence of a package's docstring, without its references to the manual."""
    docstring = ast.get_docstring(ast.parse((package / "__init__.py").read_text())) or ""
    first = docstring.partition("\n")[0].partition(". ")[0].removesuffix(".")
    return re.sub(r" \(docs/[^)]*\)", "", first)


def table_lines():
    rows = []
    for top, groups in GROUPS.items():
        for group, names in groups.items():
            for position, name in enumerate(names.split()):
                link = f"[{top}/{name}](../{top}/{name})"
                rows.append(["" if position else group, link, job_of(PROJECT / top / name)])
    return markdown(["to", "package", "its job"], rows)


def test_map_lists_every_subpackage_once():
    for top, groups in GROUPS.items():
        found = [path.parent.name for path in (PROJECT / top).glob("*/__init__.py")]
        assert sorted(" ".join(groups.values()).split()) == sorted(found)


def test_every_package_states_its_job():
    packages = [path.parent for top in GROUPS for path in (PROJECT / top).rglob("__init__.py")]
    assert [each for each in packages if not job_of(each)] == []


def test_map_in_the_manual_matches_the_docstrings():
    assert MARKERS.fill(PAGE.read_text(), table_lines()) == PAGE.read_text()


if __name__ == "__main__":
    MARKERS.update(PAGE, table_lines())
