"""Remote workers on loopback, started as the master says."""

import json
import re
import shlex
import sys
from contextlib import ExitStack

import pytest

from deploy.state import PROJECT, STATE
from tests.compatibility.command_line import kessai
from tests.loadtest.load.test_load_results import running
from tests.loadtest.load.test_remote_workers import has_approvals
from tests.ports import free_port
from tests.waiting import LIMIT_S, until

TEAMS_FILES = ("deploy", "node", "locust", "json", "gevent", "kessai_client", "loadtest/__init__")


class Run:
    """A load test of a shop, with one remote worker."""

    def __init__(self, shop, stack):
        self._shop = shop
        self._stack = stack
        self.port = free_port()
        self.folder = shop.folder / "master"

    def start(self, name, *command):
        """Start a command in the folder `name`."""
        (self._shop.folder / name).mkdir(exist_ok=True)
        return self._stack.enter_context(running(command, self._shop.folder / name))

    def start_master(self, *options):
        usual = "--rate=20", "--pattern=constant", "--terminals=4", "--verify", "--json"
        remote = "--remote-workers=1", f"--master-port={self.port}"
        command = self._shop.command("load", "--system", self._shop.path, *usual, *remote, *options)
        return self.start("master", *command)

    def printed_command(self):
        found = until(lambda: re.search(r"^  (.* --worker .*)\n", self.said("master"), re.M))
        program, *arguments = shlex.split(found[1])
        return [PROJECT / program, *arguments]

    def start_plain_locust(self, name):
        """Start a worker with the command that Kessai 0.6.0 printed."""
        locust = sys.executable, "-m", "locust", "-f", PROJECT / "loadtest/load/planned.py"
        master = "--master-host=127.0.0.1", f"--master-port={self.port}"
        return self.start(name, *locust, "--worker", *master, f"--system={self._shop.path}")

    def said(self, name):
        return (self._shop.folder / name / "stderr").read_text()

    def result(self):
        return json.loads((self.folder / "stdout").read_text())


@pytest.fixture
def run(shop):
    with ExitStack() as stack:
        yield Run(shop, stack)
    for folder in shop.state.glob("load/*"):
        for log in STATE.glob(f"system-logs/{folder.name}-*"):
            log.unlink()


@pytest.mark.soak(ci=True)
def test_worker_ignores_its_folder_and_locust_settings_but_the_system_gets_them(shop, run):
    shop.write(f"""
        def __init__(self):
            import account
            Path("seen").write_text(f"{{account.NAME}} {{os.getenv('LOCUST_PROCESSES')}}")
        def pay(self, payment):
            with open("{shop.folder}/book", "a") as file:
                file.write(f"{{payment.id}} {{payment.amount}}\\n")
            return Outcome.APPROVED
        on_unknown = "give up"
    """)
    (shop.folder / "account.py").write_text("NAME = 'master'")
    folder = shop.folder / "worker"
    (folder / "loadtest").mkdir(parents=True)
    for name in TEAMS_FILES:
        (folder / f"{name}.py").write_text(f"open('{folder}/ran', 'w')")
    for name in ("locust.conf", ".locust.conf"):
        (folder / name).write_text("master = true\n")
    (folder / "pyproject.toml").write_text("[tool.locust]\nmaster = true\n")
    (folder / "account.py").write_text("NAME = 'worker'")
    (folder / "shop.py").write_text(shop.path.read_text())

    master = run.start_master("--duration=1")
    worker = run.start(
        "worker", "env", f"HOME={folder}", "LOCUST_PROCESSES=2", *run.printed_command()
    )
    assert (worker.wait(LIMIT_S), master.wait(LIMIT_S)) == (0, 0)
    assert not (folder / "ran").exists()
    assert (folder / "seen").read_text() == "worker 2"
    assert run.said("worker").count(f"{STATE}/system-logs/") == 1


@pytest.mark.soak
def test_spare_workers_are_turned_away_before_and_during_the_load(shop, run):
    early = {name: run.start_plain_locust(name) for name in ("first", "second")}
    master = run.start_master("--duration=1h", "--processes=1")
    spare = until(lambda: next((name for name in early if early[name].poll() is not None), None))
    until(lambda: has_approvals(shop.state))
    late = run.start("late", *run.printed_command()[:-1], shop.path)
    assert (early.pop(spare).returncode, late.wait(LIMIT_S)) == (1, 1)
    for name in (spare, "late"):
        assert "--remote-workers 1" in run.said(name)
    booked = len(shop.bookings())
    until(lambda: len(shop.bookings()) > booked)

    master.terminate()
    (member,) = early.values()
    assert (master.wait(LIMIT_S), member.wait(LIMIT_S)) == (130, 0)
    assert not run.result()["unfinished"]


@pytest.mark.soak
def test_member_that_is_stopped_ends_the_run(shop, run):
    master = run.start_master("--duration=1h", "--processes=1")
    member = run.start("worker", *run.printed_command()[:-1], shop.path)
    until(lambda: has_approvals(shop.state))
    member.terminate()
    assert master.wait(LIMIT_S) == 2
    assert "was lost" in run.result()["unfinished"]


@pytest.mark.soak
def test_worker_still_starts_as_plain_locust(run):
    master = run.start_master("--duration=1")
    assert (run.start_plain_locust("worker").wait(LIMIT_S), master.wait(LIMIT_S)) == (0, 0)


@pytest.mark.parametrize("option", ["--rate=5", "--processes=2", "--verify", "--web"])
def test_worker_refuses_the_options_of_a_test(option):
    result = kessai("load", "--worker", option)
    assert result.exit_code == 2
    assert f"{option.partition('=')[0]} cannot be used with --worker" in result.stderr
