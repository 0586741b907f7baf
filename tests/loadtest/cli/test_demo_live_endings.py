"""`kessai demo --live` when its terminal closes, or another terminal is busy at its end."""

import os
import re
import signal
import subprocess

import pytest

from tests.deploy.runbooks import await_state
from tests.live_demo import list_leftovers, live_demo
from tests.waiting import until

pytestmark = pytest.mark.soak

SMALL = "./kessai demo --live -t one-site-3node"


@pytest.mark.parametrize(("stage", "status"), [("starting the nodes", 130), ("leads in", 0)])
def test_closed_terminal_leaves_nothing_running_or_frozen(checkout, stage, status):
    master, terminal = os.openpty()
    streams = dict.fromkeys(("stdin", "stdout", "stderr"), terminal)
    # The tests may run under `nohup`.
    command = ["env", "--default-signal=HUP", "setsid", "--ctty", *SMALL.split()]
    with subprocess.Popen(command, cwd=checkout.root, **streams) as demo:
        os.close(terminal)
        try:
            with open(master) as screen:
                assert any(stage in line for line in screen)
                if status == 0:
                    checkout.shell("./kessai stop --freeze leader e1 -t demo")
            assert demo.wait() == status
        finally:
            demo.kill()
    assert any(checkout.root.glob(".kessai/reports/*/report.html")) == (status == 0)
    assert not list_leftovers(checkout)


def test_restart_in_flight_does_not_spoil_the_repair(checkout):
    with live_demo(checkout, SMALL) as demo:
        demo.read_until("leads in")
        cluster = checkout.cluster("demo")
        checkout.shell("./kessai stop --kill a1 a2 a3 -t demo")
        with live_demo(checkout, "./kessai restart a1 a2 a3 -t demo") as restart:
            # Hold the restart at its first node, until the repair has reached the second.
            until(lambda: cluster.pid("a1"))
            restart.process.send_signal(signal.SIGSTOP)
            demo.process.send_signal(signal.SIGINT)
            until(lambda: cluster.pid("a2"))
            restart.end(signal.SIGCONT)
        demo.read_until("reading this")
        assert "incomplete" not in demo.output, demo.output
        assert demo.end(None) == 0
    assert not list_leftovers(checkout)


def test_remedy_for_the_demo_does_not_select_the_users_own_cluster(checkout):
    with live_demo(checkout, "./kessai demo --live -t legacy-2node") as demo:
        demo.read_until("leads in")
        # A standby that has not received its first batch cannot take over, even by force.
        cluster = checkout.cluster("demo")
        await_state(cluster, lambda status: status.statuses["b1"] and status.statuses["b1"].settled)
        checkout.shell("./kessai stop --kill active-site -t demo")
        status_command = demo.read_until("PAYMENTS ARE DOWN").partition("kessai ")[2].strip()
        status = checkout.shell(f"./kessai {status_command} || true")
    until(lambda: not list_leftovers(checkout))
    commands = re.findall(r"`(kessai [^`]*)`", status)
    assert commands
    assert not [command for command in commands if "-t demo" not in command]
