"""`kessai bench system` counts what each generator really sends."""

import json
import sys

import psutil
import pytest
from click.testing import CliRunner

from loadtest.bench import system
from loadtest.bench.system_clients import serving
from loadtest.cli.bench.own_system import bench_system
from loadtest.stress.closed_loop import BenchError


def test_generator_that_fails_gives_its_error_and_no_figure():
    case = system.Case("broken", [sys.executable], "raise SystemExit('no such library')")
    with serving() as server, pytest.raises(BenchError, match=r"broken .* no such library"):
        system.measure(case, server, 0, 1)


@pytest.mark.soak
def test_every_case_is_measured_and_leaves_no_process():
    before = psutil.Process().children()
    done = CliRunner().invoke(bench_system, ["--rounds=1", "--seconds=1", "--json"])
    assert done.exit_code == 0, done.output
    rounds = json.loads(done.stdout)["rounds"]
    assert {system.EMPTY, system.PEER, "http.client"} < set(rounds)
    assert all(only["rate"] > 0 and only["sender_cpu_us"] > 0 for (only,) in rounds.values())
    assert psutil.Process().children() == before
