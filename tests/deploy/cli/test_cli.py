"""The commands around a cluster, against real nodes and a real etcd."""

import json
import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

import deploy.cli.options
from deploy.cli.actions import operator
from deploy.local.folder import Folder
from deploy.local.processes import ProcessCluster
from deploy.topology import DEFAULT, load
from kessai import main
from tests.deploy.small import on_free_ports
from tests.waiting import until


class Shell:
    """Runs commands for one topology, as `kessai COMMAND -t FILE` would."""

    def __init__(self, file: Path, home: Path) -> None:
        self.file = file
        self.root = home / "renewed"

    def run(self, command: str, *arguments: str) -> Result:
        return CliRunner().invoke(main, [command, "-t", str(self.file), *arguments])


@pytest.fixture(scope="module")
def shell(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shell]:
    """A cluster that `up` has started; the tests run in the file's order."""
    folder = tmp_path_factory.mktemp("cli")
    file = folder / "mine.toml"
    # A busy machine may starve a leader for a second: nobody is to switch but these tests.
    file.write_text(on_free_ports(DEFAULT).replace('mode = "automatic"', 'mode = "manual"'))
    patch = pytest.MonkeyPatch()
    patch.setattr(deploy.cli.options, "CLUSTERS", folder / "home")
    made = Shell(file, folder / "home")
    up = made.run("up")
    assert up.exit_code == 0, up.output
    for node in load(file).nodes:
        assert node.terminals in up.output
    yield made
    down = made.run("down")
    assert down.exit_code == 0
    assert down.output.startswith("stopped e1, e2, e3, a1, a2, a3, b1, b2, b3, ca, cb, cw")
    assert made.run("down").output == "nothing was running\n"
    gone = made.run("status")
    assert gone.exit_code == 2
    assert gone.output == "Error: renewed is not up: `kessai up` with the same option starts it\n"
    logs = (made.root / "log").glob("[ab]?.log")
    assert not [log for log in logs if "Traceback" in log.read_text()]
    patch.undo()


def document(result: Result) -> dict[str, object]:
    found: dict[str, object] = json.loads(result.output)
    return found


@pytest.mark.soak(ci=True)
def test_stop_and_restart_act_on_the_named_processes_only(shell):
    cluster = ProcessCluster(Folder(shell.root).topology(), shell.root)
    before = {name: cluster.pid(name) for name in cluster.running()}
    assert "unknown target 'b9'" in shell.run("stop", "b1", "b9").output
    assert shell.run("stop", "cw").stdout == "stopped cw\n"
    assert shell.run("stop", "cw").output == "cw was not running\n"
    assert shell.run("restart", "cw", "b3").output == "started cw\nrestarted b3\n"
    assert cluster.running() == tuple(before)
    assert {name for name, pid in before.items() if cluster.pid(name) != pid} == {"cw", "b3"}


@pytest.mark.soak(ci=True)
def test_up_resumes_a_frozen_process_and_restart_replaces_it(shell):
    cluster = ProcessCluster(Folder(shell.root).topology(), shell.root)
    pid = cluster.pid("cw")
    for repair in (["up"], ["restart", "cw"]):
        assert cluster.pid("cw") == pid
        frozen = shell.run("stop", "--freeze", "cw")
        assert frozen.stdout == "froze cw\n"
        assert f"restart cw -t {shell.file}" in frozen.stderr
        until(lambda: cluster.is_paused("cw"))
        assert shell.run(*repair).exit_code == 0
        assert not cluster.is_paused("cw")
    assert cluster.pid("cw") not in (pid, None)


@pytest.mark.soak(ci=True)
def test_status_shows_the_leader_and_nodes_as_text_and_json(shell: Shell) -> None:
    result = shell.run("status")
    assert result.exit_code == 0
    assert re.match(
        r"renewed: payments are served; ([ab])[123] leads epoch \d+ in site \1", result.output
    )
    assert "\n\nnode " in result.output
    assert "cluster CA" in shell.run("status", "--verbose").output
    as_json = document(shell.run("status", "--json"))
    assert as_json["leader"] in ("a1", "a2", "a3")
    assert isinstance(as_json["nodes"], dict)
    assert list(as_json["nodes"]) == ["a1", "a2", "a3", "b1", "b2", "b3"]
    assert isinstance(as_json["alarms"], list)


@pytest.mark.soak(ci=True)
def test_up_prints_the_gateway_certificate(shell: Shell) -> None:
    folder = str(document(shell.run("up", "--json"))["gateway_certificate"])
    assert Path(folder, "certificate.pem").is_file()
    assert folder in shell.run("up").output


@pytest.mark.soak(ci=True)
def test_repeating_the_up_and_init_commands_changes_nothing(shell: Shell) -> None:
    cluster = ProcessCluster(Folder(shell.root).topology(), shell.root)
    before = [cluster.pid(name) for name in cluster.running()]
    assert "renewed is up already, and nothing was started" in shell.run("up").output
    again = shell.run("init")
    assert again.exit_code == 0
    assert "already exists and is unchanged" in again.output
    assert [cluster.pid(name) for name in cluster.running()] == before


@pytest.mark.soak(ci=True)
def test_audit_reports_that_all_replicas_agree(shell: Shell) -> None:
    result = shell.run("audit")
    assert result.exit_code == 0, result.output
    assert result.output.endswith("all 6 agree\n")
    as_json = document(shell.run("audit", "--json"))
    assert as_json["ok"] is True


@pytest.mark.soak(ci=True)
def test_handover_moves_leadership_to_the_target_and_rejects_invalid_targets(shell: Shell) -> None:
    for _ in range(10):
        leader = document(shell.run("status", "--json"))["leader"]
        target = "a2" if leader != "a2" else "a3"
        result = shell.run("handover", target)
        if result.exit_code == 0:
            break  # on a busy machine one may take longer than handover_ms, and is called off
        assert "handover" in result.output or "hand over" in result.output
    assert f"-> {target} (" in result.output
    assert document(shell.run("status", "--json"))["leader"] == target
    nobody = shell.run("handover", "b9")
    assert (nobody.exit_code, "unknown node" in nobody.output) == (1, True)
    again = shell.run("handover", target)
    assert (again.exit_code, again.output) == (0, f"{target} is already the leader\n")
    assert "b1 is in site b: use `kessai site switch" in shell.run("handover", "b1").output
    assert f"JST  {operator()}  handover-requested" in shell.run("events").output


@pytest.mark.soak(ci=True)
def test_failover_pause_shows_in_status_until_it_is_resumed(shell):
    assert document(shell.run("pause", "--reason", "cabling", "--json"))["changed"]
    assert document(shell.run("status", "--json"))["pause"]["reason"] == "cabling"
    assert "failover paused" in shell.run("status", "--wait").output.splitlines()[0]
    assert document(shell.run("resume", "--json"))["changed"]
    assert document(shell.run("status", "--json"))["pause"] is None


def site(shell: Shell, *arguments: str) -> Result:
    """Run a `kessai site` command, retrying if a busy machine makes it abort."""
    for _ in range(10):
        words = ["site", arguments[0], "-t", str(shell.file), *arguments[1:]]
        result = CliRunner().invoke(main, words)
        if result.exit_code == 0:
            break
    return result


@pytest.mark.soak(ci=True)
def test_site_switch_moves_the_active_site_to_the_standby_and_back(shell: Shell) -> None:
    assert site(shell, "switch", "--to", "c").exit_code == 1
    assert "dry run: site a -> site b" in site(shell, "switch", "--to", "b", "--dry-run").output
    there = site(shell, "switch", "--to", "b")
    assert "site a -> site b: b" in there.output
    as_json = document(shell.run("status", "--json"))
    assert as_json["active_site"] == "b"
    assert as_json["mode"] == "in sync"
    assert "site b is already active" in site(shell, "switch", "--to", "b").output
    back = site(shell, "switch", "--to", "a")
    assert "site b -> site a: a" in back.output
    assert document(shell.run("status", "--json"))["active_site"] == "a"
    told = shell.run("events", "-n", "500").output
    assert told.count("switch-asked") >= 2
    assert shell.run("audit").output.endswith("all 6 agree\n")


@pytest.mark.soak(ci=True)
def test_new_disk_is_refused_for_an_in_sync_replica(shell: Shell) -> None:
    """`kessai new-disk` refuses to wipe the data of a replica that is up to date."""
    result = shell.run("new-disk", "b3")
    assert result.exit_code == 1
    assert "reinitialising b3 would remove an in-sync replica" in result.output


@pytest.mark.soak(ci=True)
def test_logs_prints_the_requested_lines_and_rejects_an_unknown_process(shell: Shell) -> None:
    assert len(shell.run("logs", "a1", "-n", "1").output.splitlines()) == 1
    assert shell.run("logs", "a1", "-n", "0").output == ""
    unknown = shell.run("logs", "b9")
    assert unknown.exit_code == 1
    assert "no 'b9' here; expected one of" in unknown.output


@pytest.mark.soak
def test_rolling_restart_command_restarts_every_process(shell):
    cluster = ProcessCluster(Folder(shell.root).topology(), shell.root)
    before = {name: cluster.pid(name) for name in cluster.running()}
    assert shell.run("status", "--wait").exit_code == 0
    assert "order: b1, b2, b3, a" in shell.run("restart", "--rolling", "--dry-run").output
    assert all(cluster.pid(name) == pid for name, pid in before.items())
    result = shell.run("restart", "--rolling", "--json")
    assert set(json.loads(result.stdout).get("processes", ())) == set(before), result.output
    assert cluster.running() == tuple(before)
    assert all(cluster.pid(name) != pid for name, pid in before.items())
