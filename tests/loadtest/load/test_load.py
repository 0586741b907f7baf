"""The load generator as a real Locust process against a fake settlement API."""

import asyncio
import os
import re
import socket
import subprocess
import sys
import threading
import time
import urllib.request
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

import gevent
import msgspec
import psutil
import pytest

from kessai_client.endpoints import Directory
from kessai_client.transport import AsyncChannelPool, ChannelPool
from loadtest.client import history_file
from loadtest.client.history import History, Intent, Mark, Result, gathered
from loadtest.client.history_file import Recorder
from loadtest.client.request import Call, following
from loadtest.drills.control.survey import service_probes
from loadtest.evidence.attribution import Stage, attribute
from loadtest.evidence.metrics import measure
from loadtest.load.generator import Generator, GeneratorFailed
from loadtest.load.plan import LoadPlan, Progress, ScenarioFile
from loadtest.load.terminal_loop import TerminalLoop
from loadtest.load.terminal_pool import TerminalPool
from tests.loadtest.fake_api import CliHarness, FakeSettlementApi
from tests.ports import free_port
from tests.waiting import LIMIT_S, until


@pytest.fixture
def plan(fake_api: FakeSettlementApi, tmp_path: Path) -> LoadPlan:
    return LoadPlan(
        run="test",
        nodes=Directory(fake_api.endpoints),
        history=str(tmp_path / "history-load.ndjson"),
        rate=60,
        terminals=20,
        seed=3,
        tag="TEST",
        business_date=20261123,
        duration_s=60.0,
        drain_s=5.0,
    )


class Listener(list[Progress]):
    """Collects the per-second progress reports, and lets a test wait for them."""

    def __call__(self, progress: Progress) -> None:
        self.append(progress)

    def wait_for(self, *, responses: int = 0, seconds: int = 0) -> None:
        """Wait for this many more responses and progress reports."""
        enough, reports = self._responses + responses, len(self) + seconds
        until(lambda: self._responses >= enough and len(self) >= reports)

    @property
    def _responses(self) -> int:
        return self[-1].heard if self else 0


def read(plan: LoadPlan) -> History:
    return history_file.read([Path(plan.history)])


def test_load_generator_measures_an_outage_and_accounts_for_every_request(
    fake_api: FakeSettlementApi, plan: LoadPlan, tmp_path: Path
) -> None:
    """The load generator records a leaderless period as downtime, and loses no request."""
    listener = Listener()
    with Generator(plan, tmp_path, listener) as running:
        listener.wait_for(responses=60)
        fake_api.leader = None
        listener.wait_for(seconds=2)
        fake_api.leader = 2
        fake_api.drop_responses = 5
        listener.wait_for(responses=100)
        running.stop()
        running.wait()
    history = read(plan)
    figures = measure(history)
    assert figures.slots == figures.answered == len(history.intents)
    assert figures.unknown_at_end == figures.refused == figures.unserved == 0
    # The outage lasted at least a second, and so long waited those who came at its beginning.
    assert figures.longest_gap_ms > 900
    assert figures.longest_wait_ms > 900
    assert figures.retried > 10
    # Written down first, sent afterwards; every settled key is in the ledger exactly once.
    sent = {line.ask: line.sent_ms for line in history.heard}
    assert all(intent.written_ms <= sent[intent.ask] for intent in history.intents)
    settled = {line.key for line in history.heard if line.result in (Result.OK, Result.DECLINED)}
    mismatched = {line.key for line in history.heard if line.result is Result.MISMATCH}
    assert settled == set(fake_api.ledger) - mismatched
    assert [mark.name for mark in history.marks] == ["load began", "arrivals stopped", "drained"]


@pytest.mark.soak(ci=True)
def test_load_generator_that_cannot_start_reports_the_cause(plan: LoadPlan, tmp_path: Path) -> None:
    Path(plan.history).mkdir()
    with (
        pytest.raises(GeneratorFailed, match="Is a directory"),
        Generator(plan, tmp_path, Listener()) as running,
    ):
        running.wait()


def with_scenario(plan, *, on_start="pass", on_stop="pass"):
    source = f"""
import threading
from loadtest.load.locustfile import Service, Terminal
class Shop(Terminal):
    tasks = [lambda self: self.pay(Service.CREDIT)]
    def on_start(self): {on_start}
    def on_stop(self): {on_stop}
"""
    scenario = ScenarioFile("shop.py", source, ".")
    return msgspec.structs.replace(plan, scenario=scenario, duration_s=2.0, drain_s=1.0)


@pytest.mark.soak
def test_scenario_that_takes_long_to_prepare_gets_its_whole_duration(plan, tmp_path):
    plan = with_scenario(plan, on_start="threading.Event().wait(1.2)")
    with Generator(plan, tmp_path, Listener()) as running:
        running.wait()
    assert read(plan).marks[-1].name == "drained"


@pytest.mark.soak(ci=True)
def test_scenario_error_is_not_lost_while_the_output_is_paused(plan, tmp_path):
    resumed = threading.Event()
    with Generator(
        with_scenario(plan, on_stop="1 / 0"), tmp_path, lambda _: resumed.wait()
    ) as running:
        until(lambda: not running.running)
        threading.Timer(6, resumed.set).start()
        running.wait()
        assert "ZeroDivisionError" in running.scenario_error


@pytest.mark.soak(ci=True)
def test_load_runs_to_its_end_while_nobody_reads_its_progress(plan, tmp_path):
    paused, resumed = threading.Event(), threading.Event()
    plan = msgspec.structs.replace(plan, duration_s=4.0)
    with Generator(plan, tmp_path, lambda _: (paused.set(), resumed.wait())) as running:
        until(paused.is_set)
        pipe = os.open(f"/proc/{running.pid}/fd/1", os.O_WRONLY | os.O_NONBLOCK)
        with suppress(BlockingIOError):
            while True:  # as some minutes of progress would
                os.write(pipe, b" ")
        os.close(pipe)
        until(lambda: not running.running)
        resumed.set()
        running.wait()
    assert read(plan).marks[-1].name == "drained"


# --- who ends, and whom that ends -----------------------------------------------------------------

STARTER = """
import os, signal, sys, threading
from pathlib import Path
from loadtest.load.generator import Generator
from loadtest.load.plan import load_plan
seen = threading.Event()
plan = load_plan(Path(sys.argv[1]))
running = Generator(plan, Path(sys.argv[2]), lambda second: second.heard and seen.set())
seen.wait(60)
os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.mark.soak(ci=True)
def test_load_generator_exits_when_its_parent_process_is_killed(
    plan: LoadPlan, tmp_path: Path
) -> None:
    """If its parent is killed, the load generator finishes its requests in flight and exits.

    The generator sees EOF on its standard input, drains its requests and exits.
    """
    file, mine = tmp_path / "plan.json", str(tmp_path / "load-plan.json")
    file.write_bytes(msgspec.json.encode(msgspec.structs.replace(plan, drain_s=1.0)))
    subprocess.run([sys.executable, "-c", STARTER, str(file), str(tmp_path)], check=False)
    left = [
        each
        for each in psutil.process_iter(["cmdline"])
        if {"--plan", mine} <= set(each.info["cmdline"] or ())
    ]
    _, alive = psutil.wait_procs(left, timeout=LIMIT_S)
    assert not alive
    assert read(plan).marks[-1].name == "drained"


# --- what it is told while it runs ----------------------------------------------------------------


@pytest.mark.soak(ci=True)
def test_running_generator_accepts_rate_change_roll_over_and_extra_requests(
    plan: LoadPlan, tmp_path: Path
) -> None:
    """A running load generator can change rate, start a new business day and send extras."""
    listener = Listener()
    with Generator(plan, tmp_path, listener) as running:
        listener.wait_for(responses=60)
        services = service_probes(1, plan.business_date)
        running.ask(services, tmp_path / "services.ndjson", LIMIT_S)
        assert len(history_file.read([tmp_path / "services.ndjson"]).final()) == len(services)
        running.change_rate(3.0)
        listener.wait_for(responses=300)
        running.roll_over()
        listener.wait_for(responses=200)
        running.stop()
        running.wait()
    history = read(plan)
    names = [mark.name for mark in history.marks]
    assert names == [
        "load began",
        "ChangeRate(times=3.0)",
        "RollOver()",
        "arrivals stopped",
        "drained",
    ]
    began, faster, _, stopped, _ = (mark.at_ms for mark in history.marks)
    before = sum(intent.intended_ms < faster for intent in history.intents) / (faster - began)
    after = sum(intent.intended_ms >= faster for intent in history.intents) / (stopped - faster)
    assert after > 2 * before
    assert measure(history).unserved == 0
    check_rolled_over(plan, history)


def check_rolled_over(load: LoadPlan, history: History) -> None:
    """Assert that each terminal closed the old business date before it used the new one."""
    tomorrow = following(load.business_date)
    intents = [intent for intent in history.intents if not intent.again]
    results = {line.ask: line.result for line in history.heard}
    terminals = {i.request.terminal for i in intents if i.request.business_date == tomorrow}
    assert terminals
    for terminal in terminals:
        mine = [each for each in intents if each.request.terminal == terminal]
        dates = [each.request.business_date for each in mine]
        last = dates.index(tomorrow) - 1
        assert set(dates[last + 1 :]) == {tomorrow}
        assert mine[last].request.call == Call.CLOSE
        assert results[mine[last].ask] is Result.OK


# --- the terminals of one process, without Locust -------------------------------------------------


@pytest.mark.soak(ci=True)
def test_history_is_complete_and_no_process_is_left_after_the_terminal_pool_closes(plan):
    before = set(psutil.Process().children())
    reported = []
    pool = TerminalPool(
        plan, Recorder(Path(plan.history)), ChannelPool(), lambda *result: reported.append(result)
    )
    (child,) = set(psutil.Process().children()) - before
    pool.begin()
    until(lambda: gevent.sleep(0.01) or reported)
    pool.close()
    assert not child.is_running()
    history = read(plan)
    assert [mark.name for mark in history.marks] == ["load began", "arrivals stopped", "drained"]
    assert len(reported) == len(history.heard) == len(history.intents)


@pytest.mark.soak(ci=True)
def test_terminal_pool_passes_its_history_to_a_writer_that_is_not_a_file(plan):
    lines = []
    writer = SimpleNamespace(write=lines.append, close=lambda: None)
    pool = TerminalPool(msgspec.structs.replace(plan, duration_s=0.5), writer, None, print)
    pool.begin()
    pool.wait_until_over()
    pool.close()
    history = gathered(lines)
    assert len(history.heard) == len(history.intents) > 0
    assert not Path(plan.history).exists()


@pytest.mark.soak(ci=True)
def test_pause_of_the_terminals_is_recorded_and_not_booked_as_network(plan, tmp_path):
    listener = Listener()
    with Generator(plan, tmp_path, listener) as running:
        listener.wait_for(responses=20)
        (terminals,) = psutil.Process(running.pid).children()
        terminals.suspend()
        time.sleep(0.4)  # the length of the fault
        terminals.resume()
        listener.wait_for(seconds=2)
        running.stop()
        running.wait()
    history = read(plan)
    assert max(each.for_ms for each in history.stalls) > 350
    assert max(each.lag_ms for each in history.generator) > 350
    assert all(each.cpu_cores > 0 for each in history.generator)
    assert max(each.stages[Stage.GENERATOR] for each in attribute(history)) > 200


@pytest.mark.soak(ci=True)
def test_load_generator_fails_if_its_terminals_are_killed(plan, tmp_path):
    listener = Listener()
    with Generator(plan, tmp_path, listener) as running:
        listener.wait_for(responses=1)
        psutil.Process(running.pid).children()[0].kill()
        with pytest.raises(GeneratorFailed, match="terminals' process exited with status -9"):
            running.wait()


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("only_locust", [True, False])
def test_terminals_end_when_the_load_generator_is_killed(plan, tmp_path, only_locust):
    listener = Listener()
    with Generator(plan, tmp_path, listener) as running:
        listener.wait_for(responses=1)
        locust = psutil.Process(running.pid)
        (terminals,) = locust.children()
        (locust if only_locust else running).kill()
        until(lambda: has_exited(terminals))


def has_exited(process):
    try:
        return process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


async def test_late_requests_start_more_slowly_than_grpc_takes_in_responses(plan):
    """At one response per turn of the loop, faster starts made an overloaded generator collapse."""
    lines, never = [], asyncio.Event()
    channels = SimpleNamespace(send=lambda *_: never.wait())
    backlog = msgspec.structs.replace(plan, rate=1e6, terminals=500, constant=True, duration_s=0.01)
    terminals = TerminalLoop(backlog, channels, lines.append, lambda *_: None)
    running = asyncio.create_task(terminals.run())
    turns = 0
    while len(gathered(lines).intents) < 100 and not running.done():
        await asyncio.sleep(0)
        turns += 1
    terminals.abandon()
    await running
    assert turns >= 2 * min(100, len(gathered(lines).intents)) > 0


async def test_load_start_time_is_recorded_with_the_same_precision_as_requests(plan, monkeypatch):
    """Otherwise the metrics omit a replay's first row, which is due exactly at the start."""
    monkeypatch.setattr("loadtest.load.terminal_loop.monotonic_ms", lambda: 1000.99622)
    lines = []
    terminals = TerminalLoop(plan, AsyncChannelPool(), lines.append, print)
    terminals.abandon()
    await terminals.run()
    assert gathered(lines).marks[0] == Mark("load began", 1000.996)


async def test_load_ends_with_the_error_if_a_request_cannot_be_recorded(fake_api, plan):
    def write(line):
        if isinstance(line, Intent):
            raise OSError("disk full")

    with pytest.raises(OSError, match="disk full"):
        await TerminalLoop(plan, AsyncChannelPool(), write, print).run()
    assert not fake_api.ledger


def test_writing_to_a_closed_history_file_raises(tmp_path: Path) -> None:
    recorder = Recorder(tmp_path / "history.ndjson")
    recorder.close()
    with (
        (tmp_path / "other").open("wb"),  # gets the number of the closed file
        pytest.raises(OSError, match="Bad file descriptor"),
    ):
        recorder.write(Mark("late", 1.0))
    assert (tmp_path / "other").read_bytes() == b""


# --- the command as a person types it -------------------------------------------------------------

FEW = ("--rate", "60", "--terminals", "20")
SMALL = (*FEW, "--duration", "3")
LOAD_SCRIPT = (
    "import sys; from pathlib import Path; import kessai; "
    "kessai.main.commands['load']; import loadtest.cli.load as command; "  # faster in this order
    "command.STATE = Path(sys.argv[1]); kessai.main(['load', *sys.argv[2:]])"
)


def load_command(cli_harness: CliHarness, *arguments: str) -> list[str]:
    options = ["--topology", cli_harness.topology, "--no-verify", *arguments]
    return [sys.executable, "-c", LOAD_SCRIPT, str(cli_harness.home), *options]


@pytest.mark.soak
def test_load_command_prints_metrics_and_writes_locusts_html_and_csv(
    cli_harness: CliHarness,
) -> None:
    html, csv = cli_harness.home / "report.html", cli_harness.home / "figures"
    files = ("--html", str(html), "--csv", str(csv))
    done = cli_harness.run("load", *SMALL, *files, "--max-p99-ms", "60000")
    assert done.exit_code == 0, done.output
    (history,) = cli_harness.histories()
    assert f"{len(history.intents):,} requests: " in done.output
    assert re.search(r"p99 latency .* \(threshold <= .* ms\)\n", done.output)
    assert re.search(r"requests never sent +0\n", done.output)
    assert "<html" in html.read_text()
    assert (
        (cli_harness.home / "figures_stats.csv").read_text().startswith("Type,Name,Request Count")
    )


@pytest.mark.soak
def test_load_command_fails_if_scheduled_requests_were_never_sent(cli_harness: CliHarness) -> None:
    cli_harness.api.leader = None
    done = cli_harness.run("load", *SMALL, "--profile", "burst", "--max-unknown", "999999")
    assert done.exit_code == 1
    assert re.search(r"requests never sent .* failed\n", done.output)
    assert re.search(r"unknown outcomes at the end .* <= 999,999\)\n", done.output)


@pytest.mark.soak
def test_plain_locust_gives_unique_terminal_ids_across_processes(
    fake_api: FakeSettlementApi,
) -> None:
    command = [sys.executable, "-m", "locust", "-f", "loadtest/load/locustfile.py", "--headless"]
    command += ["--host", ",".join(fake_api.endpoints), "--users", "20", "--spawn-rate", "20"]
    subprocess.run([*command, "--processes", "2", "--run-time", "3s", "--pace", "0.2"], check=True)
    assert len({key.partition(".")[0] for key in fake_api.ledger}) == 20


def test_load_command_exits_2_if_the_web_port_is_taken_or_no_node_is_reachable(
    cli_harness: CliHarness, tmp_path: Path
) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        port = str(taken.getsockname()[1])
        page = cli_harness.run("load", "--web", "--web-port", port)
    with FakeSettlementApi() as gone:
        pass
    nobody = CliHarness(gone, tmp_path).run("load", *SMALL)
    assert page.exit_code == nobody.exit_code == 2
    assert "(--web-port): Address already in use" in page.output
    assert "no node of fake is reachable" in nobody.output


@pytest.mark.soak(ci=True)
def test_interrupted_load_command_drains_requests_and_exits_130(cli_harness: CliHarness) -> None:
    command = load_command(cli_harness, *FEW, "--duration", "600")
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as running:
        assert running.stdout is not None
        until(lambda: cli_harness.api.ledger)
        running.terminate()
        output = running.stdout.read()
        assert running.wait(timeout=LIMIT_S) == 130
    assert "p99" in output
    (history,) = cli_harness.histories()
    assert history.marks[-1].name == "drained"


@pytest.mark.soak
def test_web_ui_stops_serving_when_the_load_command_is_terminated(cli_harness: CliHarness) -> None:
    port = free_port()
    command = load_command(cli_harness, "--web", "--web-port", str(port))
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as page:
        try:
            until(lambda: is_serving_http(port), "the page is up")
            page.terminate()
            page.wait(timeout=LIMIT_S)
        finally:
            page.kill()
    assert not is_serving_http(port), "something still serves the page"


def is_serving_http(port: int) -> bool:
    """Whether an HTTP server on this port returns 200."""
    try:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/", timeout=2) as reply:
            return bool(reply.status == 200)
    except OSError:
        return False
