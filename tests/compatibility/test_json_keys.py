"""JSON output has the keys that docs/cli.md shows."""

import json
import re

import msgspec
import pytest

from coordinator.records import EventRecord
from deploy.cli import status_json
from deploy.state import PROJECT
from loadtest.cli.drill.execution import runs_as_json
from loadtest.drills.runner import DrillResult
from loadtest.drills.verdict import record
from loadtest.drills.verdict.result import RunResult, to_load_document
from loadtest.evidence import bundle
from loadtest.runs.seal import VERDICT
from tests.compatibility.command_line import kessai
from tests.deploy.cli.test_site_cli import audited
from tests.deploy.fakes import FakeReplica, serving
from tests.deploy.operations.test_status import both, seen
from tests.loadtest.conftest import cli_harness, fake_api  # noqa: F401
from tests.loadtest.verdicts import archives


def list_shown_keys():
    """Return each command and key of the manual's table."""
    page = (PROJECT / "docs/cli.md").read_text("utf-8")
    table = page.split("| command | keys | meaning |")[1].split("\n\n")[0]
    rows = re.findall(r"^\| `(.+?)` \| (.+?) \|", table, re.MULTILINE)
    return {(command, key) for command, keys in rows for key in re.findall(r"`(.+?)`", keys)}


def key_paths(value, prefix=""):
    """Yield the dotted path of every key in a JSON value."""
    if isinstance(value, list):
        for item in value:
            yield from key_paths(item, prefix)
    elif isinstance(value, dict):
        for key, item in value.items():
            yield prefix + key
            yield from key_paths(item, f"{prefix}{key}.")


@pytest.mark.soak(ci=True)
def test_json_output_has_every_key_that_the_manual_shows(cli_harness, tmp_path):  # noqa: F811
    folder = archives.unpack(7, tmp_path)
    drill = record.read(folder / "own-lost")
    run = DrillResult(drill.verdict, drill.folder)
    load = bundle.read_json(folder / "own-load" / VERDICT, RunResult)
    with serving(FakeReplica("a1"), FakeReplica("a2")) as endpoints:
        audit = audited(endpoints, "--json").stdout
    output = {
        "audit": audit,
        "drill run": runs_as_json(drill.drill, [run], run.verdict.ruling),
        "events": EventRecord(1000, "a1", "a", "evicted", 5, 40, "timeout").to_json(),
        "load": msgspec.json.encode(to_load_document(load)),
        "pay": cli_harness.run("pay", "--json").stdout,
        "status": status_json.document(seen(both(), etcd=(True, False, True))),
        "verify": kessai("verify", drill.folder, "--json").stdout,
    }
    printed = {(name, key) for name, text in output.items() for key in key_paths(json.loads(text))}
    shown = list_shown_keys()
    assert {command for command, _ in shown} == output.keys()
    assert shown - printed == set()
