"""`kessai status` finds the temporary cluster of a running drill."""

import subprocess
import sys

import pytest

from deploy.local.started import CLUSTERS
from deploy.state import PROJECT
from tests.waiting import until

KESSAI = (sys.executable, str(PROJECT / "kessai.py"))
DRILL = """
title = "A follower stays down"
method = [{ do = "kill", target = "follower" }]
steady_s = 1
hold_s = 200
"""


@pytest.mark.soak(ci=True)
def test_status_diagnoses_a_running_drill_until_it_is_interrupted(tmp_path):
    (file := tmp_path / "ours.toml").write_text(DRILL)

    def inspect(*words):
        command = [*KESSAI, *words, "-t", name]
        return subprocess.run(command, capture_output=True, text=True, check=False)

    command = [*KESSAI, "drill", "run", file, "--rate=10", "-t", "one-site-3node-one-copy"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as drill:
        try:
            name = next(line for line in drill.stdout if "kessai status -t" in line).split()[-1]
            assert any("kill" in line for line in drill.stdout)
            until(lambda: "node-unreachable" in inspect("status", "--json").stdout)
            assert inspect("logs", "a1").stdout
            assert inspect("events").returncode == 0
        finally:
            drill.terminate()
            drill.communicate()
    assert not (CLUSTERS / name).exists()
