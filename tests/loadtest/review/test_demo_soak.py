"""`kessai demo --compare` on real clusters."""

import json
import os
import signal
import subprocess

import psutil
import pytest

from deploy.state import PROJECT
from deploy.topology import DEFAULT

pytestmark = pytest.mark.soak

COMMAND = (PROJECT / "kessai", "demo", "--compare")


def run_demo(*options, status):
    done = subprocess.run(
        [*COMMAND, "--json", *options], capture_output=True, text=True, check=False
    )
    assert done.returncode == status, done.stderr
    assert len(done.stderr.splitlines()) <= 30, done.stderr
    return json.loads(done.stdout)


def promises_kept(system):
    return {name: each["promise_kept"] for name, each in system["failures"].items()}


def test_only_the_new_system_keeps_all_three_promises():
    result = run_demo(status=0)
    assert promises_kept(result["old"]) == {"leader": True, "switch": False, "site": False}
    assert promises_kept(result["new"]) == {"leader": True, "switch": True, "site": True}
    assert result["old"]["failures"]["site"]["lost"] > 0
    assert result["old"]["failures"]["switch"]["ended_by"] == "repair"


def test_new_system_fails_with_an_asynchronous_standby(tmp_path):
    topology = tmp_path / "async.toml"
    text = DEFAULT.read_text(encoding="utf-8")
    topology.write_text(text.replace('name = "b"\n', 'name = "b"\nbatch_every_ms = 5000\n'))
    assert run_demo("--after", topology, status=1)["new"]["failures"]["site"]["lost"] > 0


def test_switch_is_left_out_without_namespaces(tmp_path, monkeypatch):
    unshare = tmp_path / "unshare"
    unshare.write_text("#!/bin/sh\necho 'Operation not permitted' >&2\nexit 1\n")
    unshare.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    result = run_demo(status=0)
    assert "Operation not permitted" in result["left_out"]["switch"]
    assert promises_kept(result["new"]) == {"leader": True, "site": True}


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_interruption_during_a_fault_leaves_no_process(number):
    with subprocess.Popen(COMMAND, stdout=subprocess.PIPE, text=True) as demo:
        assert any("network switch" in line for line in demo.stdout)
        children = psutil.Process(demo.pid).children(recursive=True)
        demo.send_signal(number)
        demo.communicate()
    assert demo.returncode == 130
    assert children
    assert not [each for each in children if each.is_running()]
