"""A scenario that had a right result in 0.6.0 keeps it, now that its tasks wait for turns."""

import itertools
import json
import subprocess
import time
from collections import Counter

import pytest

from tests.loadtest.load.test_load import load_command
from tests.waiting import LIMIT_S

pytestmark = pytest.mark.soak(ci=True)

HEAD = """\
import dataclasses, threading, time
from pathlib import Path
from locust import task
from locust.exception import StopUser
from loadtest.load.locustfile import Service, Terminal
"""
KIOSK = """
class Kiosk(Terminal):
    merchant = "KIOSK"
    @task
    def serve(self):
        self.pay(Service.CREDIT)
"""


@pytest.fixture
def run(cli_harness):
    """Run a scenario, and return the process and its history."""

    def run(source, *options):
        path = cli_harness.home / "shop.py"
        path.write_text(HEAD + source)
        command = load_command(cli_harness, "-f", path, "--json", "--pattern=constant", *options)
        done = subprocess.run(command, capture_output=True, text=True, timeout=LIMIT_S)
        (history,) = cli_harness.histories()
        return done, history

    return run


def list_latencies_ms(history):
    return [record.heard_ms - record.intended_ms for record in history.heard]


def test_task_with_many_requests_leaves_no_silence_that_could_hide_an_outage(run):
    source = """
class Shop(Terminal):
    @task
    def serve(self):
        for _ in range(20):
            self.pay(Service.CREDIT)
"""
    _, history = run(source, "--rate=5", "--terminals=20", "--duration=4.99")
    due_ms = sorted(intent.intended_ms for intent in history.intents)
    silences_ms = [later - earlier for earlier, later in itertools.pairwise(due_ms)]
    assert max(silences_ms) < 2000  # the profile has a request every 200 ms


@pytest.mark.parametrize("stall_s", [0.45, 0.9])
def test_stall_counts_from_the_due_time_behind_a_lock(run, cli_harness, monkeypatch, stall_s):
    source = """
card = threading.Lock()
class Shop(Terminal):
    @task
    def serve(self):
        with card:
            self.pay(Service.CREDIT)
"""
    settle, numbers = cli_harness.api.settle, itertools.count()

    def stall_once(*arguments):
        if next(numbers) == 20:
            time.sleep(stall_s)
        return settle(*arguments)

    monkeypatch.setattr(cli_harness.api, "settle", stall_once)
    _, history = run(source, "--rate=50", "--terminals=50", "--duration=1.99")
    # Twelve requests were due in the first 250 ms of the stall.
    assert sum(latency_ms > 1000 * stall_s - 250 for latency_ms in list_latencies_ms(history)) >= 10


def test_class_keeps_its_share_if_most_of_its_tasks_send_nothing(run):
    source = """
class Web(Terminal):
    merchant = "WEB"
    @task(50)
    def browse(self):
        pass
    @task
    def buy(self):
        self.pay(Service.CREDIT)
"""
    _, history = run(KIOSK + source, "--rate=100", "--terminals=10", "--duration=1.99")
    merchants = Counter(intent.request.merchant for intent in history.intents)
    assert merchants["WEB"] >= 70, merchants


def test_users_that_stop_after_their_share_of_the_requests_pass(run):
    source = """
class Shop(Terminal):
    @task
    def serve(self):
        for _ in range(3):
            self.pay(Service.CREDIT)
        raise StopUser
"""
    done, history = run(source, "--rate=30", "--terminals=10", "--duration=0.99")
    assert (len(history.intents), "the user stopped" in done.stderr) == (30, False)


def test_users_that_may_stop_are_not_reported_as_blocked_when_their_data_ends(run):
    source = """
cards = list(range(100))
class Shop(Terminal):
    @task
    def serve(self):
        if not cards:
            raise StopUser
        cards.pop()
        self.pay(Service.CREDIT)
        self.pay(Service.CREDIT)
"""
    options = "--rate=400", "--terminals=200", "--duration=1.99", "--pattern=poisson"
    done, _ = run(source, *options, "--max-unsent=1000")
    assert "Blocked" not in done.stderr


def test_timer_around_many_sleeps_has_no_wait_for_a_turn_or_a_warning(run, cli_harness):
    source = """
class Shop(Terminal):
    @task
    def serve(self):
        began_s = time.monotonic()
        self.pay(Service.CREDIT)
        for item in range(210):
            time.sleep(0.001)
        self.pay(Service.CREDIT)
        Path(__file__).with_name("timer").write_text(str(time.monotonic() - began_s))
"""
    done, _ = run(KIOSK + source, "--rate=2", "--terminals=2", "--duration=4.99")
    timer_s = float((cli_harness.home / "timer").read_text())
    assert timer_s < 0.9 or json.loads(done.stdout)["warnings"]


def test_task_may_be_an_object_without_a_hash(run):
    source = """
@dataclasses.dataclass
class Sale:
    amount: int
    def __call__(self, user):
        user.pay(Service.CREDIT, amount=self.amount)
class Shop(Terminal):
    tasks = [Sale(100), Sale(200)]
"""
    done, history = run(source, "--rate=20", "--terminals=4", "--duration=0.99")
    assert len(history.intents) == 20, done.stderr
