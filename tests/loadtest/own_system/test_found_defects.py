"""Defects found by using the harness for a user's own system. Each test fails until its fix."""

import asyncio
import os
import signal
import subprocess
import threading
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from deploy.clusters.clock import Clock
from deploy.inputs.values import InputError
from loadtest.client.history import Result
from loadtest.client.history_file import Recorder
from loadtest.client.system import Commands, Outcome, Payment, System
from loadtest.drills.faults.command import Command
from loadtest.drills.own_system.nemesis import CommandNemesis
from loadtest.drills.own_system.shell import Shell
from loadtest.evidence import bundle
from loadtest.evidence.charges import LISTING, Listing
from loadtest.evidence.events import EventLog
from loadtest.load.system.environment import open_log
from loadtest.load.system.threads import ConnectionPool
from loadtest.runs.system import listing
from loadtest.runs.system.handle import OwnSystem
from loadtest.runs.watch import DrillFailed
from tests.loadtest.own_system.shop import PREFIX, TAG, history_lines, id_of
from tests.loadtest.own_system.test_listing import ALL, ScriptedSystem
from tests.waiting import LIMIT_S, until, until_async

PAYMENT = Payment("ABCDE0000001", 100, 0)


def write_history(folder, results):
    path = folder / "history-load.ndjson"
    path.unlink(missing_ok=True)
    with Recorder(path) as recorder:
        for line in history_lines(results):
            recorder.write(line)


def list_charges(shop, members, approved):
    """List the charges of a run with so many approved sales, and return the evidence folder."""
    folder = shop.folder / "evidence"
    folder.mkdir()
    write_history(folder, [Result.OK] * approved)
    listing.save_charges(OwnSystem.load(shop.write(members)), folder, TAG, EventLog())
    return folder


# --- wrong verdicts ------------------------------------------------------------------------------


def test_sale_that_timed_out_and_is_booked_late_is_listed(tmp_path, monkeypatch):
    """The sale waits in a queue of the system, and its reversal overtakes it."""
    scripted = ScriptedSystem(tmp_path, monkeypatch)
    write_history(tmp_path, [Result.OK] * len(ALL) + [Result.REVERSED])
    late = (id_of(len(ALL)), 100)
    _, bookings = scripted.save(lambda seconds, prefix: [*ALL, late] if seconds >= 4 else ALL)
    assert late in bookings


@pytest.mark.parametrize("spelled", [id_of(0).lower(), f"  {id_of(0)}"], ids=["case", "padding"])
def test_duplicate_with_a_respelled_id_is_not_dropped(shop, spelled):
    rows = [(id_of(0), 100), (spelled, 100)]
    system = OwnSystem.load(shop.write(f"def charges(self, prefix): return {rows!r}"))
    with suppress(InputError):  # refusing the row is as good as counting it
        assert sum(system.read_net_charges(PREFIX).values()) == 200


def test_loss_is_counted_if_an_empty_list_is_none(shop):
    """A server in Go sends `null` for an empty list."""
    (shop.folder / "book").write_text(f"{id_of(0)} 100\n")
    members = "def charges(self, p): return [e for e in read_book() if e[0].startswith(p)] or None"
    folder = list_charges(shop, members, approved=2)
    assert bundle.read_json(folder / LISTING, Listing).problem == ""


def test_first_page_of_all_bookings_is_no_loss(shop):
    """`System.charges` may ignore its prefix, so asking for one id finds no more."""
    (shop.folder / "book").write_text("".join(f"{id_} {amount}\n" for id_, amount in ALL))
    folder = list_charges(shop, "def charges(self, p): return read_book()[:10]", len(ALL))
    assert bundle.read_json(folder / LISTING, Listing).problem


def test_short_settle_time_keeps_the_documented_patience(shop):
    """The guide promises about ten more seconds for a system that is catching up."""
    assert OwnSystem.load(shop.write("settle_s = 0")).patience_s >= 5


async def test_connection_that_opens_after_the_timeout_serves_a_later_payment():
    """Otherwise a system that connects in more than `timeout_s` never gets a payment."""
    may_connect = threading.Semaphore(0)
    opened = []

    class SlowToConnect(System):
        def __init__(self):
            may_connect.acquire(timeout=LIMIT_S)
            opened.append(self)

        def pay(self, payment):
            return Outcome.APPROVED

    pool = ConnectionPool(SlowToConnect, Path("shop.py"), timeout_s=0.2)
    outcomes = []
    for count in range(1, 6):
        outcomes.append((await pool.call("pay", PAYMENT)).outcome)
        if outcomes[-1] is Outcome.APPROVED:
            break
        may_connect.release()
        await until_async(lambda count=count: len(opened) >= count)
    assert Outcome.APPROVED in outcomes


async def test_time_to_connect_does_not_shorten_the_wait_for_a_reply():
    """A sale that is sent just before the timeout is approved, and then counts as a duplicate."""
    may_connect, is_sent, may_reply = threading.Event(), threading.Event(), threading.Event()

    class SlowToConnect(System):
        def __init__(self):
            may_connect.wait(LIMIT_S)

        def pay(self, payment):
            is_sent.set()
            may_reply.wait(LIMIT_S)
            return Outcome.APPROVED

    loop = asyncio.get_running_loop()
    pool = ConnectionPool(SlowToConnect, Path("shop.py"), timeout_s=2)
    loop.call_later(1.5, may_connect.set)
    loop.call_later(2.1, may_reply.set)
    reply = await pool.call("pay", PAYMENT)
    may_reply.set()
    assert reply.outcome is Outcome.APPROVED or not is_sent.is_set()


@pytest.mark.soak(ci=True)
def test_declines_within_the_raised_limit_pass_a_load_test(shop):
    shop.write(
        """
        usual = pay
        def pay(self, payment):
            return Outcome.DECLINED if payment.terminal % 4 == 1 else self.usual(payment)
        """
    )
    _, result = shop.load("--max-refused-percent=50")
    assert [check["text"] for check in result["checks"] if check["ruling"] != "pass"] == []


@pytest.mark.soak(ci=True)
def test_drill_of_the_guide_has_a_verdict_for_a_system_that_takes_250_ms(shop):
    shop.write(
        "usual = pay\ndef pay(self, payment): return time.sleep(0.25) or self.usual(payment)"
    )
    shop.drill.write_text(
        'title = "The server is down"\nmethod = [{ do = "command", target = "down" }]\nhold_s = 1\n'
        "load = { rate = 50, terminals = 20 }\nthresholds = { max_downtime_ms = 15000 }\n"
    )
    done = shop.run(*shop.drill_arguments)
    assert done.returncode == 0, done.stdout.splitlines()[-1]


@pytest.mark.soak(ci=True)
def test_default_terminals_suffice_for_a_system_that_replies_within_its_timeout(shop):
    shop.write("def pay(self, payment): return time.sleep(1.5) or Outcome.APPROVED")
    done = shop.run("load", "--system", shop.path, "--rate=100", "--duration=15")
    assert done.returncode == 0, done.stdout


# --- faults and processes that stay --------------------------------------------------------------


@pytest.fixture
def output(tmp_path):
    with open_log(tmp_path / "commands.log") as log:
        yield log


def create_nemesis(shop, output, commands, members="", repair_after_s=LIMIT_S):
    system = OwnSystem.load(shop.write(f"faults = {{'down': {commands!r}}}\n{members}"))
    return CommandNemesis(system, Clock(), EventLog(), output, lambda text: None, repair_after_s)


def test_command_that_finds_its_server_by_name_does_not_find_the_repairing_shell(shop, output):
    """`pkill -f '[s]erver.py'` in `inject` would kill the shell that has to repair the fault."""
    repair = "rm down # and start server.py"
    guardian = Shell(shop.folder, output).inject(
        "touch down", repair, within_s=LIMIT_S, max_s=LIMIT_S
    )
    try:
        until(lambda: guardian.poll_injection() is not None)
        command_lines = [" ".join(child.cmdline()) for child in psutil.Process().children()]
    finally:
        guardian.repair()
    assert [line for line in command_lines if "server.py" in line] == []


def test_fault_is_repaired_if_its_own_shell_is_killed(shop, output):
    nemesis = create_nemesis(shop, output, Commands("touch down", "rm down", "test ! -e down"))
    nemesis.inject(Command("down"))
    nemesis._active.guardian._process.kill()
    nemesis.heal_all_ignoring_errors()
    assert not shop.is_down


@pytest.mark.soak(ci=True)
def test_fault_whose_injection_hangs_ends_at_its_limit(shop, output):
    """Kessai prints "a fault is repaired after N s at most" before the confirmation."""
    commands = Commands("touch down; sleep 5; touch outlived", "rm down", "test ! -e down")
    nemesis = create_nemesis(shop, output, commands, repair_after_s=0.2)
    with suppress(DrillFailed):
        nemesis.inject(Command("down"))
    nemesis.heal_all_ignoring_errors()
    assert not (shop.folder / "outlived").exists()


@pytest.mark.soak(ci=True)
def test_load_test_closes_its_connections_and_leaves_no_process(shop):
    shop.write(
        """
        def __init__(self):
            import subprocess
            self.tunnel = subprocess.Popen(["sleep", "600"], stdin=subprocess.DEVNULL)
            with open("tunnels", "a") as file:
                file.write(f"{self.tunnel.pid}\\n")
        def close(self):
            self.tunnel.kill()
            self.tunnel.wait()
        """
    )
    shop.load()
    left = []
    for pid in map(int, (shop.folder / "tunnels").read_text().split()):
        with suppress(psutil.Error):
            tunnel = psutil.Process(pid)
            if tunnel.cmdline() == ["sleep", "600"]:
                left.append(pid)
                tunnel.kill()
    assert left == []


@pytest.mark.soak(ci=True)
def test_fault_whose_injection_hangs_is_repaired_once_the_runner_has_died(shop, output):
    guardian = Shell(shop.folder, output).inject(
        "touch down; sleep 10; touch outlived", "rm down", within_s=LIMIT_S, max_s=LIMIT_S
    )
    until(lambda: shop.is_down)
    guardian._input.close()  # as the runner's death does
    until(lambda: not shop.is_down)
    guardian.repair()
    assert not (shop.folder / "outlived").exists()


@pytest.mark.soak(ci=True)
def test_repeated_ctrl_c_does_not_claim_a_repair_that_is_still_running(shop):
    repair = "touch repairing; until test -e go; do sleep 0.1; done; rm down"
    shop.write(f"faults = {{'down': Commands('touch down', {repair!r}, 'test ! -e down')}}")
    with subprocess.Popen(
        shop.command(*shop.drill_arguments),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    ) as runner:
        try:
            until((shop.folder / "repairing").exists)
            for _ in range(5):
                runner.send_signal(signal.SIGINT)
                with suppress(subprocess.TimeoutExpired):
                    runner.wait(1)
            has_left_early = runner.poll() is not None
        finally:
            (shop.folder / "go").touch()
        printed, _ = runner.communicate()
    until(lambda: not shop.is_down)
    assert not (has_left_early and "healed and stopped" in printed)


# --- secrets -------------------------------------------------------------------------------------


def test_exception_of_a_lazy_list_leaves_no_text_in_the_evidence(shop):
    """The exceptions of `requests` are `OSError`s, and quote the URL."""
    members = """
        class Pages:
            def __iter__(self):
                raise ConnectionError("no route to /charges?key=hunter2")
        def charges(self, prefix):
            return self.Pages()
    """
    assert "hunter2" not in (list_charges(shop, members, approved=1) / LISTING).read_text()


# --- client libraries ----------------------------------------------------------------------------


@pytest.mark.soak(ci=True)
def test_file_may_run_an_event_loop_while_it_loads(shop):
    shop.write("import asyncio\ntoken = asyncio.run(asyncio.sleep(0, 'token'))")
    done, _ = shop.load()
    assert done.returncode == 0, done.stderr


@pytest.mark.soak(ci=True)
def test_program_that_pay_starts_has_an_empty_standard_input(shop):
    """`ssh` and `docker exec -i` read it, and would take the generator's commands."""
    shop.write(
        """
        def pay(self, payment):
            book(os.readlink("/proc/self/fd/0"), payment.amount)
            return Outcome.APPROVED
        """
    )
    shop.load()
    assert set(shop.bookings()) == {os.devnull}


@pytest.mark.parametrize("module", ["deploy", "node"])
def test_neighbour_is_not_hidden_by_a_package_of_kessai(shop, module):
    """The neighbour must be imported, or the message must say that Kessai has taken its name."""
    (shop.folder / f"{module}.py").write_text("HOST = '127.0.0.1'\n")
    try:
        OwnSystem.load(shop.write(f"from {module} import HOST"))
    except InputError as problem:
        message = str(problem)
    else:
        return
    assert f"{module}.py" in message
