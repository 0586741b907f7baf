"""A scenario's clocks are true, its timers measure its payments, and the profile still holds."""

import json
import subprocess
from collections import Counter

import pytest

from tests.loadtest.load.test_load import load_command
from tests.waiting import LIMIT_S

pytestmark = pytest.mark.soak(ci=True)

HEAD = """\
import datetime, time
from concurrent.futures import ThreadPoolExecutor
from locust import events, task
from loadtest.load.locustfile import Service, Terminal
seen = []
class Shop(Terminal):
    @task
    def serve(self):
        serve(self)
    def sale(self):
        return self.pay(Service.CREDIT)
events.quitting.add_listener(lambda **_: check())
def check(): pass
"""
TIMERS = """
import statistics, stopwatch
from kessai_client.transport import monotonic_ms
assert type(time.time) is type(time.perf_counter) is type(len)
def serve(self):
    {prepare}
    before = time.time(), time.perf_counter(), datetime.datetime.now(), monotonic_ms()
    with events.request.measure("flow", "checkout") as event:
        sales = [self.sale() for _ in range(3)]
    after = time.time(), time.perf_counter(), datetime.datetime.now(), monotonic_ms()
    in_flight_ms = sum(sale.heard_ms - sale.sent_ms for sale in sales)
    timers_ms = [
        event["response_time"],
        after[0] * 1000 - before[0] * 1000,
        1000 * stopwatch.elapsed(before[1], after[1]),
        1000 * (after[2] - before[2]).total_seconds(),
        after[3] - before[3],
    ]
    assert min(timers_ms) >= in_flight_ms - 1
    seen.append(max(timers_ms) - in_flight_ms)
def check():
    assert len(seen) == 4
    assert statistics.median(seen) < 1000  # one wait for a turn would be 2 s
"""


@pytest.fixture
def run(cli_harness):
    def run(source, *options, statuses=(0,)):
        path = cli_harness.home / "shop.py"
        path.write_text(HEAD + source)
        (cli_harness.home / "stopwatch.py").write_text(
            "def elapsed(start, end): return end - start"
        )
        plan = ["--rate=20", "--terminals=4", "--duration=0.99", "--json", "--pattern=constant"]
        command = load_command(cli_harness, "-f", path, *plan, *options)
        done = subprocess.run(command, capture_output=True, text=True, timeout=LIMIT_S)
        assert done.returncode in statuses, done.stderr
        (history,) = cli_harness.histories()
        return json.loads(done.stdout), history

    return run


@pytest.mark.parametrize(
    "prepare", ["pass", "ThreadPoolExecutor().submit(time.sleep, 0.02).result()"]
)
def test_every_timer_in_a_task_measures_its_payments(run, prepare):
    options = "--rate=4", "--terminals=8", "--duration=2.99"
    result, history = run(TIMERS.format(prepare=prepare), *options)
    assert (len(history.intents), result["warnings"]) == (12, [])


def test_tasks_with_many_requests_keep_to_the_profile(run):
    source = "def serve(self): [self.sale() for _ in range(5)]"
    _, history = run(source, "--rate=50", "--terminals=50", "--duration=1.99")
    began_ms = next(mark.at_ms for mark in history.marks if mark.name == "load began")
    assert len(history.intents) == 100
    # A task may be ahead of the schedule by its own further requests, and no more.
    for number, intent in enumerate(sorted(history.intents, key=lambda each: each.intended_ms)):
        assert intent.intended_ms - began_ms >= 20 * (number - 4 * 5)


def test_classes_share_the_requests_by_weight_however_long_their_tasks_are(run):
    source = """
def serve(self): [self.sale() for _ in range(5)]
class Kiosk(Terminal):
    merchant = "KIOSK"
    tasks = [Shop.sale]
"""
    _, history = run(source, "--rate=50", "--duration=1.99")
    merchants = Counter(intent.request.merchant for intent in history.intents)
    assert 40 <= merchants["KIOSK"] <= 60


@pytest.mark.parametrize(
    "source",
    [
        "def serve(self):\n    while True: self.pay(Service.CREDIT)",
        "serve = Shop.sale\nShop.on_start = lambda self: self.pay(Service.CREDIT)",
    ],
    ids=["endless loop", "on_start"],
)
def test_request_that_waits_inside_a_task_is_named_in_the_result(run, source):
    result, history = run(source, "--rate=50")
    (warning,) = result["warnings"]
    assert f"shop.py:{len(HEAD.splitlines()) + 2}: this request had to wait" in warning
    assert len(history.intents) == 50


def test_latency_has_the_queue_at_a_terminal_and_not_the_time_to_build_a_request(run):
    source = """
def serve(self):
    began = time.monotonic()
    while time.monotonic() < began + 0.1: pass
    self.sale()
"""
    _, history = run(source, "--terminals=1", "--duration=0.49")
    began_ms = next(mark.at_ms for mark in history.marks if mark.name == "load began")
    first, *_, last = history.heard
    assert first.intended_ms >= began_ms + 100
    assert last.sent_ms - last.intended_ms >= 400


@pytest.mark.parametrize(
    ("wait", "is_named"),
    [("select.select([], [], [], 0.1)", True), ("time.sleep(0.1)", False)],
    ids=["network call", "think time"],
)
def test_scenario_that_blocks_is_named_as_the_cause(run, wait, is_named):
    source = f"import select\ndef serve(self):\n    {wait}\n    self.sale()"
    result, _ = run(source, "--rate=12", "--duration=3", statuses=(0, 2))
    assert ["scenario shop.py" in each for each in result["warnings"]] == [True] * is_named
    assert not (is_named and "short of CPU" in result["latency_breakdown"]["explanation"])
