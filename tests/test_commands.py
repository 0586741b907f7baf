"""Commands that scripts call: their confirmations, output and exit codes."""

import json
import tomllib
from contextlib import suppress
from unittest.mock import Mock

import psutil
import pytest

from coordinator.keyvalue import EtcdRequestError
from coordinator.records import EventRecord
from deploy.local.folder import Folder
from deploy.local.program import Program
from deploy.state import PROJECT
from loadtest.verification.model.instances import INSTANCES
from loadtest.verification.model.spin import SpinResult
from tests.compatibility.command_line import kessai
from tests.deploy.cli.test_site_cli import known, run
from tests.deploy.fakes import two_sites
from tests.deploy.operations.test_forced_promotion import node
from tests.deploy.operations.test_status import TWO


@pytest.fixture(autouse=True)
def clusters(tmp_path, monkeypatch):
    """Use a temporary clusters folder, and treat no cluster as shut down."""
    monkeypatch.setattr("deploy.cli.options.CLUSTERS", tmp_path / "clusters")
    monkeypatch.setattr("deploy.local.started.is_down", lambda *arguments: False)


def test_version_option_prints_the_project_version():
    project = tomllib.loads((PROJECT / "pyproject.toml").read_text("utf-8"))["project"]
    assert kessai("--version").output == f"kessai {project['version']}\n"


def test_confirming_data_loss_from_a_script_requires_the_right_site_name(etcd):
    promote = ("switch", "--to", "b", "--allow-data-loss")
    with two_sites(etcd, node, standby=()) as two:
        assert run(two, "switch", "--to", "b", "--confirm", "b").exit_code == 2
        assert run(two, *promote, "--confirm", "a", typed="b\n").exit_code == 1
        assert two.active_site() == "a"
        two.nodes["b1"].on_fence = lambda count: two.leads("b1", 99)
        assert run(two, *promote, "--confirm", "b").exit_code == 0
        assert two.active_site() == "b"


@pytest.mark.parametrize(
    ("more", "off"), [((), False), (("--confirm-off", "b"), False), (("--confirm-off", "a"), True)]
)
def test_confirming_data_loss_does_not_confirm_that_the_old_site_is_off(more, off, monkeypatch):
    """`--confirm` for a forced failover does not also assert that the old site is shut down."""
    answers = []

    def ask_whether_off(promotion):
        answers.append(promotion.confirmed("Is it off?", "a"))
        raise EtcdRequestError("stop here")

    monkeypatch.setattr("deploy.operations.forced_promotion.Promotion.run", ask_whether_off)
    with known(TWO) as option:
        kessai("site", "switch", *option, "--to", "b", "--allow-data-loss", "--confirm", "b", *more)
    assert answers == [off]


def test_events_follow_prints_each_event_once_across_an_outage(monkeypatch):
    a, b, c = (EventRecord(1000, "a1", "a", "evicted", 5, 40, why) for why in "abc")
    outage = EtcdRequestError("timeout")
    polls = Mock(side_effect=[[a, b], outage, outage, [a, b, c], [b, c], KeyboardInterrupt])
    monkeypatch.setattr("deploy.cli.logs.with_etcd", polls)
    monkeypatch.setattr("deploy.cli.logs._FOLLOW_INTERVAL_S", 0)
    with known(TWO) as option:
        result = kessai("events", *option, "-f", "-n", 1, "--json")
    assert [json.loads(line)["why"] for line in result.stdout.splitlines()] == ["b", "c"]
    assert result.stderr.count("etcd is unavailable") == 1


def test_lab_clean_removes_leftovers_and_keeps_a_run_in_progress(tmp_path, monkeypatch):
    """`kessai lab clean` removes a dead run's processes and data, but not a live run's data."""
    monkeypatch.setattr("deploy.cli.lab.RUNS", tmp_path)
    monkeypatch.setattr("deploy.cli.lab.AGED_LEDGERS", tmp_path / "aged-ledgers")
    killed, active = Folder(tmp_path / "killed"), Folder(tmp_path / "active")
    for folder in (killed, active):
        folder.write(folder.root / "topology.json", b"{}")
        folder.data("a1").mkdir(parents=True)
    leftover = Program("a1", killed.root)
    leftover.start(["/bin/sleep", "600"], tmp_path, {})
    process = psutil.Process(leftover.pid())
    try:
        with active.lock("drill"):
            assert kessai("lab", "clean").exit_code == 0
        process.wait(timeout=30)
    finally:
        with suppress(psutil.NoSuchProcess):
            process.kill()
    assert (killed.data("a1").exists(), active.data("a1").exists()) == (False, True)


def test_drill_new_writes_a_valid_drill_and_overwrites_nothing(tmp_path):
    path = tmp_path / "mine.toml"
    assert kessai("drill", "new", path).exit_code == 0
    assert path.read_bytes() == kessai("drill", "new").stdout_bytes
    assert json.loads(kessai("drill", "check", path).stdout)["thresholds"]["new_leader"] is True
    path.write_text("edited")
    assert kessai("drill", "new", path).exit_code == 1
    assert path.read_text() == "edited"
    assert kessai("drill", "check", path).exit_code == 1


def test_drill_run_without_a_drill_is_a_usage_error():
    assert kessai("drill", "run").exit_code == 3


def test_model_json_reports_a_violation(monkeypatch):
    """`kessai model --json` exits 1 and prints the violated property and its counterexample."""
    found = SpinResult(9, 12, 3, 1.0, 0.1, True, "agreement", (), ("a1 commits",))
    monkeypatch.setattr("loadtest.cli.model.spin_binary", Mock())
    monkeypatch.setattr("loadtest.cli.model.explore", lambda *arguments: found)
    result = kessai("model", "--instance", INSTANCES[0].name, "--json")
    (row,) = json.loads(result.stdout)
    assert (result.exit_code, row["good"], row["verdict"]) == (1, False, "violated: agreement")
    assert (row["instance"], row["states"], row["trail"]) == (INSTANCES[0].name, 9, ["a1 commits"])
