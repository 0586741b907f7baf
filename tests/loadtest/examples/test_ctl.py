"""The commands that all examples share, tried on the HTTP example."""

import json
import signal
import subprocess

import psutil
import pytest

from tests.loadtest.examples.copies import Copy
from tests.waiting import LIMIT_S, until


@pytest.fixture
def copy(tmp_path):
    copy = Copy("http", tmp_path / "http")
    yield copy
    copy.ctl("down")


@pytest.mark.soak(ci=True)
def test_commands_name_the_remedy_if_the_servers_are_down_or_already_up(copy):
    assert "./ctl up" in copy.ctl("count", "old").stderr
    with copy.up():
        for command in ("up", "demo"):
            assert "./ctl down" in copy.ctl(command).stderr
        assert copy.ctl("healthy", "old").returncode == 0


@pytest.mark.soak
def test_up_shows_the_log_and_stops_the_rest_if_a_server_cannot_start(copy):
    script = copy.folder / "server.py"
    failure = "import sys; assert '--idempotent' not in sys.argv, 'planted'\n"
    script.write_text(failure + script.read_text())
    result = copy.ctl("up")
    assert result.returncode != 0
    assert "planted" in result.stderr
    copy.assert_nothing_is_left()


@pytest.mark.soak
def test_down_spares_a_process_that_has_reused_a_recorded_pid(copy):
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as other:
        with copy.up():
            records = copy.folder / "state" / "run"
            record = json.loads((records / "old.json").read_text())
            (records / "gone.json").write_text(json.dumps({**record, "pid": other.pid}))
        assert other.poll() is None


@pytest.mark.soak
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGKILL])
def test_demo_leaves_nothing_behind_after_a_signal_during_the_fault(copy, number):
    def is_frozen():
        record = copy.folder / "state" / "run" / "old.json"
        if not record.exists():
            return False
        server = psutil.Process(json.loads(record.read_text())["pid"])
        return server.status() == psutil.STATUS_STOPPED

    with subprocess.Popen([copy.folder / "ctl", "demo"]) as demo:
        until(lambda: is_frozen() or demo.poll() is not None, "the server is frozen")
        demo.send_signal(number)
        status = demo.wait(LIMIT_S)
    if number == signal.SIGKILL:
        assert status == -number
        until(lambda: not copy.processes(), "the servers have been stopped")
    else:
        assert status == 130
    copy.assert_nothing_is_left()


@pytest.mark.soak
def test_demo_leaves_nothing_behind_if_the_drill_cannot_run(copy):
    (copy.folder / "freeze.toml").write_text("not a drill")
    result = copy.ctl("demo")
    assert result.returncode == 2
    assert "freeze.toml" in result.stderr
    copy.assert_nothing_is_left()
