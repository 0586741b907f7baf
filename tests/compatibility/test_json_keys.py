"""JSON output keeps the keys of every release.

With `KESSAI_JSON_KEYS=FILE`, the test also writes the current keys to that file, for a new release.
"""

import json
import os
from pathlib import Path

import msgspec
import pytest

from coordinator.records import EventRecord
from deploy.cli import status_json
from loadtest.bench.output import as_json
from loadtest.bench.rounds import Results
from loadtest.cli.drill.execution import runs_as_json
from loadtest.drills.runner import DrillResult
from loadtest.drills.verdict import record
from loadtest.drills.verdict.result import RunResult, to_load_document
from loadtest.evidence import bundle
from loadtest.runs.seal import VERDICT
from tests.compatibility.command_line import kessai
from tests.compatibility.releases import RELEASES, lines, unpack
from tests.deploy.cli.test_site_cli import audited
from tests.deploy.fakes import FakeReplica, serving
from tests.deploy.operations.test_status import both, seen
from tests.loadtest.bench.test_bench import comparison
from tests.loadtest.conftest import cli_harness, fake_api  # noqa: F401
from tests.loadtest.verdicts import archives

KEYED_BY_NAME = (
    *("status .nodes", ".rounds", "review .availability", ".review.systems", ".decision.designs"),
    *(".*.failures", ".*.origins", ".runs.observations", ".cost.items", ".attribution.benefits"),
)
DATA_AS_KEYS = ("exempt", "files", "pairs", "refused_why", "rules", "totals", "unknown_resolved")


def key_paths(value, path):
    """Yield the dotted path of every key in a JSON value."""
    if isinstance(value, list):
        for item in value:
            yield from key_paths(item, path)
    elif isinstance(value, dict):
        for key, item in value.items():
            below = f"{path}.{'*' if path.endswith(KEYED_BY_NAME) else key}"
            yield below
            if key not in DATA_AS_KEYS:
                yield from key_paths(item, below)


def current_output(folder):
    """Return the current JSON output of the commands under test, by command name."""
    evidence = record.read(unpack("a6be0eb", "evidence", folder / "evidence"))
    kessai("report", evidence.folder, "--out", folder / "report.html")
    run = DrillResult(evidence.verdict, evidence.folder)
    statuses = both() | dict.fromkeys(("a1", "a2", "a3"))
    outage = seen(statuses, reports=(), etcd=(False, True, False))
    with serving(FakeReplica("a1"), FakeReplica("a2")) as endpoints:
        audit = audited(endpoints, "--json").stdout
    return {
        "audit": audit,
        "bench": json.dumps(as_json(Results([comparison(64, {"echo": [9], "cluster": [7]})]))),
        "drill list": kessai("drill", "list", "--json").stdout,
        "drill run": runs_as_json(evidence.drill, [run], run.verdict.ruling),
        "events": EventRecord(1000, "a1", "a", "evicted", 5, 40, "timeout").to_json(),
        "report": (folder / "report.json").read_bytes(),
        "review": kessai("review", "--published", "--json", "--out", folder / "review").stdout,
        "sim": kessai("sim", "--seeds", 1, "--jobs", 1, "--json").stdout,
        "sim --seed": kessai("sim", "--seed", 1, "--json").stdout,
        "status": status_json.document(seen(both())),
        "outage status": status_json.document(outage),
        "verify": kessai("verify", evidence.folder, "--json").stdout,
        **own_system_output(archives.unpack(7, folder)),
    }


def own_system_output(folder):
    """Return the JSON output of a drill and a load test of a user's own system."""
    evidence = record.read(folder / "own-lost")
    run = DrillResult(evidence.verdict, evidence.folder)
    load = bundle.read_json(folder / "own-load" / VERDICT, RunResult)
    return {
        "drill run --system": runs_as_json(evidence.drill, [run], run.verdict.ruling),
        "load --system": msgspec.json.encode(to_load_document(load)),
    }


@pytest.mark.soak(ci=True)
def test_json_output_keeps_every_released_key(cli_harness, tmp_path):  # noqa: F811
    output = {"pay": cli_harness.run("pay", "--json").stdout, **current_output(tmp_path)}
    current = {
        path for name, text in output.items() for path in key_paths(json.loads(text), f"{name} ")
    }
    if target := os.environ.get("KESSAI_JSON_KEYS"):
        Path(target).write_text("".join(f"{path}\n" for path in sorted(current)), "utf-8")
    for release in RELEASES:
        lost = lines(release, "json-keys.txt") - lines(release, "removed.txt") - current
        assert not lost, "\n".join([release, *sorted(lost)])
