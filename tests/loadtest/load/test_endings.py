"""However a load test ends early, its report shows what it measured, and it never passes."""

import json
import os
import signal
import subprocess
from contextlib import ExitStack

import psutil
import pytest
from click.testing import CliRunner

from kessai import main
from loadtest.drills.verdict.verify import verify
from loadtest.gate.unfinished import HISTORY
from tests.loadtest.load.test_load import FEW, has_exited, load_command
from tests.waiting import LIMIT_S, until

SLOW = pytest.mark.soak(ci=True)


@pytest.fixture
def start(cli_harness, monkeypatch):
    monkeypatch.setattr("loadtest.cli.report.STATE", cli_harness.home)
    monkeypatch.chdir(cli_harness.home)

    def start(*options, prefix=()):
        command = [*prefix, *load_command(cli_harness, *FEW, "--duration=10m", *options)]
        load = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
        stack.callback(load.kill)
        until(lambda: any(len(each.heard) > 20 for each in cli_harness.histories()))
        children.extend(psutil.Process(load.pid).children(recursive=True))
        return load, next(cli_harness.home.glob("load/*"))

    children = []
    with ExitStack() as stack:
        yield start
    until(lambda: all(map(has_exited, children)))


def reason_in_report(folder="latest"):
    done = CliRunner().invoke(main, ["report", str(folder), "--json"], catch_exceptions=False)
    assert done.exit_code == 0, done.output
    report = json.loads(done.stdout)["report"]
    assert report["result"]["ruling"] == "inconclusive"
    assert report["result"]["figures"]["payments"] > 0
    assert "unfinished" in report["reason"]
    return report["reason"]


@pytest.mark.soak(ci=True)
def test_killed_run_with_a_torn_line_has_a_report_but_cannot_be_confirmed(start):
    load, folder = start()
    assert "still running" in reason_in_report(folder)
    assert CliRunner().invoke(main, ["report", "latest"]).exit_code == 2
    children = psutil.Process(load.pid).children(recursive=True)
    for each in (load, *reversed(children)):
        each.kill()
    load.wait()
    until(lambda: all(map(has_exited, children)))
    with (folder / HISTORY).open("ab") as history:
        history.write(b'{"kind":"hea\0\0')
    assert "stopped early" in reason_in_report()
    verified = CliRunner().invoke(main, ["verify", str(folder)])
    assert verified.exit_code == 2
    assert "unfinished" in verified.output


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    "signals", [(), *(pytest.param((each, "SIGHUP"), marks=SLOW) for each in ("SIGHUP", "SIGINT"))]
)
def test_run_whose_output_closes_is_drained_and_sealed(start, cli_harness, signals):
    load, folder = start(prefix=["env", "--default-signal=HUP"])
    load.stdout.close()
    for name in signals:
        load.send_signal(signal.Signals[name])
    assert load.wait(LIMIT_S) == 130
    assert "interrupted" in reason_in_report()
    assert not cli_harness.histories()[0].unresolved()
    assert verify(folder).holds


@SLOW
def test_run_under_nohup_goes_on_to_its_verdict(start):
    load, _ = start("--duration=4", prefix=["env", "--ignore-signal=HUP"])
    load.stdout.close()
    load.send_signal(signal.SIGHUP)
    assert load.wait(LIMIT_S) == 0


@SLOW
@pytest.mark.parametrize("how", [signal.SIGKILL, signal.SIGTERM])
@pytest.mark.parametrize("victim", [0, 1], ids=["locust", "its child"])
@pytest.mark.parametrize("workers", [0, 2])
def test_run_that_loses_a_process_is_sealed_as_unfinished(start, workers, victim, how):
    load, folder = start(f"--processes={workers}")
    psutil.Process(load.pid).children(recursive=True)[victim].send_signal(how)
    assert "completed payments" in load.communicate(timeout=LIMIT_S)[0]
    assert load.returncode == 2
    assert "exited" in reason_in_report() or "lost" in reason_in_report()
    assert verify(folder).holds


@SLOW
@pytest.mark.parametrize("workers", [0, 2])
def test_run_that_cannot_write_its_history_names_the_cause(start, workers):
    load, folder = start(f"--processes={workers}")
    size = os.path.getsize(folder / HISTORY)
    for each in psutil.Process(load.pid).children(recursive=True):
        each.rlimit(psutil.RLIMIT_FSIZE, (size, size))
    assert load.wait(LIMIT_S) == 2
    assert "File too large" in reason_in_report()
