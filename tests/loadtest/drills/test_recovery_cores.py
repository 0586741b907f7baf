"""The cores of the processes that a drill brings back."""

import os
import subprocess
import sys
from types import SimpleNamespace

import pytest

from loadtest.drills.control import recovery_cores
from loadtest.drills.control.recovery_cores import RecoveryCores
from tests.waiting import LIMIT_S, until

ALL = os.sched_getaffinity(0)
HALF = set(sorted(ALL)[len(ALL) // 2 :])


@pytest.fixture
def pids():
    command = [sys.executable, "-c", "import sys; sys.stdin.read()"]
    with (
        subprocess.Popen(command, stdin=subprocess.PIPE) as serving,
        subprocess.Popen(command, stdin=subprocess.PIPE) as returning,
    ):
        yield serving.pid, returning.pid


def test_process_is_confined_once_it_has_started_and_until_its_release(pids, monkeypatch):
    monkeypatch.setattr(recovery_cores, "RECOVERY_S", LIMIT_S)
    serving, returning = pids
    running = {serving: "b1"}
    cores = RecoveryCores(SimpleNamespace(names_by_pid=running.copy))
    cores.confine({"a1"})
    running[returning] = "a1"
    until(lambda: os.sched_getaffinity(returning) == HALF)
    assert os.sched_getaffinity(serving) == ALL
    cores.release()
    assert os.sched_getaffinity(returning) == ALL


def test_worker_that_inherited_the_confinement_is_released_too(monkeypatch):
    monkeypatch.setattr(recovery_cores, "RECOVERY_S", LIMIT_S)
    command = ["sh", "-c", "read go; sh -c 'echo $$; read end'; true"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as node:
        cores = RecoveryCores(SimpleNamespace(names_by_pid=lambda: {node.pid: "a1"}))
        cores.confine({"a1"})
        os.write(node.stdin.fileno(), b"\n")
        worker = int(node.stdout.readline())
        assert os.sched_getaffinity(worker) == HALF
        cores.release()
        assert os.sched_getaffinity(worker) == ALL


def test_confinement_ends_by_itself(pids, monkeypatch):
    monkeypatch.setattr(recovery_cores, "RECOVERY_S", 0)
    RecoveryCores(SimpleNamespace(names_by_pid=lambda: {pids[1]: "a1"})).confine({"a1"})
    until(lambda: os.sched_getaffinity(pids[1]) == ALL)
