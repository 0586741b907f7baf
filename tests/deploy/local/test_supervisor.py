"""A test run or command leaves nothing behind, whichever process a signal ends."""

import os
import signal
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from tests.deploy.cases import soak_except
from tests.deploy.local.test_network import machine, users_of
from tests.waiting import LIMIT_S, until

SUPERVISOR = (sys.executable, "-m", "deploy.local.supervisor")

# All of it would go on for ever: an etcd and a node that nobody owns, a network namespace.
TEST = """
import os, subprocess, sys, time
from pathlib import Path
import msgspec
from deploy.local.processes import ProcessCluster
from tests.deploy.small import topology

def test_that_does_not_end(tmp_path):
    whole = topology()
    site = msgspec.structs.replace(whole.sites[0], nodes=whole.nodes[:1])
    one = msgspec.structs.replace(whole, copies_min=1, sites=(site,), etcd=whole.etcd[:1])
    ProcessCluster(one, tmp_path).start()
    gate = ["unshare", "--net", "--map-root-user"]
    inside = ["sh", "-c", "readlink /proc/self/ns/net; exec sleep 600"]
    ground = subprocess.Popen([*gate, *inside], stdout=subprocess.PIPE, start_new_session=True)
    here = Path(__file__).parent
    try:
        (here / "begun").write_text(f"{os.getpid()} {ground.stdout.readline().decode()}")
        (here / "begun").rename(here / "runs")
        time.sleep(600)
    finally:
        (here / "teardown").touch()
"""


def signal_caller(number: signal.Signals) -> Callable[[int, int], None]:
    return lambda called, tests: os.kill(called, number)


def signal_group(number: signal.Signals) -> Callable[[int, int], None]:
    return lambda called, tests: os.killpg(called, number)


def kill_supervisor_child(called: int, tests: int) -> None:
    (child,) = psutil.Process(called).children()
    child.kill()


def processes_using(folder: Path) -> list[str]:
    """The processes that were given a path below `folder`, as an argument or in a variable."""
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            given = [(process / name).read_bytes() for name in ("cmdline", "environ")]
            if any(os.fsencode(folder) in each for each in given):
                found.append(given[0].replace(b"\0", b" ").decode(errors="replace"))
    return found


def await_inner_test(run: subprocess.Popen[bytes], file: Path) -> tuple[int, str]:
    """Wait for the inner test to start, and return its pid and network namespace."""
    until(lambda: file.exists() or run.poll() is not None, "the tests begin")
    tests, namespace = file.read_text().split()
    return int(tests), namespace


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    ("end", "in_order"),
    [
        pytest.param(signal_caller(signal.SIGTERM), True, id="terminated", marks=pytest.mark.soak),
        pytest.param(signal_group(signal.SIGINT), True, id="ctrl-c", marks=pytest.mark.soak),
        pytest.param(
            signal_caller(signal.SIGHUP), False, id="terminal-closed", marks=pytest.mark.soak
        ),
        pytest.param(signal_group(signal.SIGKILL), True, id="killed"),
        pytest.param(kill_supervisor_child, False, id="second-killed", marks=pytest.mark.soak),
        pytest.param(
            lambda called, tests: os.kill(tests, signal.SIGKILL),
            False,
            id="pytest-killed",
            marks=pytest.mark.soak,
        ),
    ],
)
def test_signalled_test_run_leaves_no_process_namespace_or_file(
    tmp_path: Path, end: Callable[[int, int], None], in_order: bool
) -> None:
    before = machine()
    file = tmp_path / "test_endless.py"
    file.write_text(TEST)
    folder = tmp_path / "temporary"
    folder.mkdir()
    ours = ("-p", "tests.conftest", "-p", "no:cacheprovider")
    command = [*SUPERVISOR, sys.executable, "-m", "pytest", *ours, str(file)]
    with subprocess.Popen(
        command, env={**os.environ, "TMPDIR": str(folder)}, start_new_session=True
    ) as run:
        try:
            tests, namespace = await_inner_test(run, tmp_path / "runs")
            assert any("etcd" in each for each in processes_using(folder))
            assert any("-m node" in each for each in processes_using(folder))
            assert users_of({namespace})
            end(run.pid, tests)
            assert run.wait(LIMIT_S) != 0
        finally:
            run.terminate()
    until(
        lambda: not processes_using(folder), "all are gone: a killed caller does not wait for them"
    )
    assert users_of({namespace}) == []
    assert list(folder.iterdir()) == []
    assert machine() == before
    assert (tmp_path / "teardown").exists() or not in_order


@pytest.mark.soak(ci=True)
def test_supervisor_exits_with_the_status_of_its_command() -> None:
    assert subprocess.run([*SUPERVISOR, "sh", "-c", "exit 7"], check=False).returncode == 7
    killed = [*SUPERVISOR, "sh", "-c", "kill -KILL $$"]
    assert subprocess.run(killed, check=False).returncode == 128 + 9
    assert subprocess.run([*SUPERVISOR, "/no/such/thing"], check=False).returncode == 127


@pytest.mark.parametrize(
    "number", soak_except([signal.SIGHUP, signal.SIGINT, signal.SIGTERM], signal.SIGINT)
)
def test_supervised_command_does_not_inherit_ignored_signals(number: signal.Signals) -> None:
    ignoring = ["sh", "-c", "trap '' HUP INT TERM; exec \"$@\"", "sh", *SUPERVISOR]
    command = [*ignoring, "sh", "-c", f"kill -{int(number)} $$"]
    assert subprocess.run(command, check=False).returncode == 128 + number


# --- commands, whatever their caller ignored ------------------------------------------------------


# A command like the others: it starts a program, from a thread too, and stops it at its end.
CODE = """
import subprocess, threading, time
import kessai

@kessai.main.command()
def hold():
    programs = []
    start = lambda: programs.append(subprocess.Popen(["sleep", "600"]))
    start()
    thread = threading.Thread(target=start)
    thread.start()
    thread.join()
    try:
        print("started", flush=True)
        for _ in range(6000):  # a signal that arrives just before a sleep is handled after it
            time.sleep(0.1)
    finally:
        for program, number in zip(programs, (2, 15)):
            program.send_signal(number)
        print([program.wait(60) for program in programs], flush=True)

kessai.main(["hold"])
"""


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_command_stops_its_children_on_a_signal_that_its_caller_ignores(
    number: signal.Signals,
) -> None:
    """SIGINT or SIGTERM stops a command's children even if its parent shell ignores the signal."""
    command = ["sh", "-c", 'trap \'\' INT TERM; exec "$0" -c "$1"', sys.executable, CODE]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as running:
        try:
            assert running.stdout is not None
            assert running.stdout.readline() == "started\n"
            running.send_signal(number)
            assert running.communicate(timeout=60)[0] == "[-2, -15]\n"
            assert running.returncode == 1
        finally:
            running.kill()
