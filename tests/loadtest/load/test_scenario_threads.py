"""A scenario's threads and waits work as under Locust, or fail the run with their line."""

import subprocess

import pytest

from tests.loadtest.load.test_load import load_command
from tests.waiting import LIMIT_S

HEAD = """\
import queue, threading, time
from concurrent.futures import ThreadPoolExecutor
import gevent, gevent.local, gevent.lock, gevent.queue
from locust import events, task
from locust.exception import StopUser
from loadtest.load.locustfile import Service, Terminal
seen = []
class Shop(Terminal):
    @task
    def serve(self):
        serve(self)
    def sale(self):
        return self.pay(Service.CREDIT)
serve = Shop.sale
events.quitting.add_listener(lambda **_: check())
def check(): pass
"""
IDENTITY = """
mine, green = threading.local(), gevent.local.local()
pool = ThreadPoolExecutor(2)
def serve(self):
    mine.user = green.user = self
    self.sale()
    assert mine.user is green.user is self
    assert not any(pool.map(lambda _: hasattr(mine, "user"), range(5)))
    assert self.greenlet is gevent.getcurrent()
    assert self.environment.parsed_options.spawn_rate == 4
    name = threading.current_thread().name
    seen.append((threading.get_ident(), name, self.greenlet.minimal_ident, self.greenlet.name))
def check():
    pool.shutdown()
    assert [len(set(column)) for column in zip(*seen)] == [4] * 4
"""
LOCK = """
lock, inside = {}(), []
def serve(self):
    with lock:
        inside.append(self)
        try:
            self.sale()
            assert inside == [self]
        finally:
            inside.remove(self)
    seen.append(self)
def on_stop(self):
    with lock: pass
Shop.on_stop = on_stop
def check(): assert len(set(seen)) == 4
"""
CONSUMER = """
work, sold = {}(), threading.Event()
def serve(self):
    work.put(self.sale())
    sold.set()
class Office(Terminal):
    fixed_count = 1
    @task
    def follow(self):
        {}
        work.get()
        seen.append(self.pay(Service.CREDIT))
def check(): assert seen
"""
THREADS = """
barrier, lock = threading.Barrier(4), threading.Lock()
Shop.on_start = lambda self: barrier.wait()
def hold():
    with lock: time.sleep(0.001)
def serve(self):
    thread = threading.Thread(target=hold)
    with lock:
        thread.start()
        assert not lock.acquire(timeout=0.001)
    thread.join()
    assert not thread.is_alive()
    self.sale()
"""
DEADLINE = """
def serve(self):
    end = time.monotonic() + 0.25
    while time.monotonic() < end:
        self.sale()
    seen.append(self)
def check(): assert seen
"""
STALL = """
class Stall(Shop):
    fixed_count = 1
    def on_start(self):
        self.sale()
        raise StopUser
"""
WORKING = {
    "Lock": LOCK.format("threading.Lock"),
    "RLock": LOCK.format("threading.RLock"),
    "gevent's semaphore": LOCK.format("gevent.lock.Semaphore"),
    "Semaphore": LOCK.format("threading.Semaphore"),
    "Queue and Event": CONSUMER.format("queue.Queue", "sold.wait()"),
    "SimpleQueue": CONSUMER.format("queue.SimpleQueue", "pass"),
    "gevent's queue": CONSUMER.format("gevent.queue.Queue", "pass"),
    "task that returns": CONSUMER.format("queue.Queue", "if work.empty(): return"),
    "task that polls": CONSUMER.format("queue.Queue", "while work.empty(): time.sleep(0.01)"),
    "user without work": "class Idle(Terminal): tasks = [lambda self: None]",
    "threads": THREADS,
}
FAILING = {
    "pool that pays": "def serve(self): ThreadPoolExecutor().submit(lambda: self.pay(Service.DCC))",
    "all wait": "def serve(self): self.sale(); queue.Queue().get()",
    "none has work": "Shop.tasks = [lambda self: None]",
    "user stops": "def serve(self): self.sale(); raise StopUser",
}


@pytest.fixture
def run(cli_harness):
    def run(source, *options):
        path = cli_harness.home / "shop.py"
        path.write_text(HEAD + source)
        plan = ["--rate=20", "--terminals=4", "--duration=0.99", "--json", "--pattern=constant"]
        command = load_command(cli_harness, "-f", path, *plan, *options)
        return subprocess.run(command, capture_output=True, text=True, timeout=LIMIT_S)

    return run


@pytest.mark.soak(ci=True)
def test_each_terminal_is_a_thread_of_its_own(run):
    done = run(IDENTITY)
    assert done.returncode == 0, done.stderr


@pytest.mark.soak
@pytest.mark.parametrize("name", WORKING)
def test_waiting_scenario_sends_the_whole_schedule(name, run, cli_harness):
    done = run(WORKING[name])
    assert done.returncode == 0, done.stderr
    (history,) = cli_harness.histories()
    assert len(history.intents) == 20


@pytest.mark.soak
def test_deadline_that_a_loop_checks_after_each_request_arrives(run, cli_harness):
    done = run(DEADLINE, "--duration=2.99")
    assert done.returncode == 0, done.stderr
    (history,) = cli_harness.histories()
    assert len(history.intents) == 60


@pytest.mark.soak
@pytest.mark.parametrize("name", FAILING)
def test_scenario_that_cannot_send_fails_with_its_line(name, run):
    done = run(FAILING[name])
    assert done.returncode == 1, done.stderr
    assert f"shop.py:{len(HEAD.splitlines()) + 1}: " in done.stderr


@pytest.mark.soak
@pytest.mark.parametrize(("limit", "status"), [(2, 0), (1, 1)])
def test_max_unsent_decides_about_users_that_stop(limit, status, run):
    done = run(STALL, "--terminals=20", "--rate=60", f"--max-unsent={limit}")
    assert done.returncode == status, done.stderr


@pytest.mark.soak
def test_class_that_waits_throughout_fails_with_its_line(run):
    source = "class Stuck(Terminal): tasks = [lambda self: threading.Event().wait()]"
    done = run(source, "--duration=11", "--rate=4")
    assert done.returncode == 1, done.stderr
    assert f"shop.py:{len(HEAD.splitlines()) + 1}: " in done.stderr


SELDOM = """
class Idle(Terminal): tasks = [lambda self: threading.Event().wait(1)]
class Done(Terminal): tasks = [lambda self: (Shop.sale(self), threading.Event().wait())]
"""


@pytest.mark.soak
def test_class_that_looks_for_work_or_has_sent_may_wait(run):
    done = run(SELDOM, "--duration=12", "--rate=4")
    assert done.returncode == 0, done.stderr


CROWD = """
def serve(self):
    self.sale()
    seen.append(self)
class Idle(Terminal):
    weight = 19
    tasks = [lambda self: None]
"""


@pytest.mark.soak
def test_hundreds_of_users_without_work_hold_up_nobody(run):
    done = run(CROWD, "--terminals=1000", "--duration=4")
    assert done.returncode == 0, done.stderr


@pytest.mark.soak
def test_spare_slots_are_shared_among_the_users_with_work(run):
    check = "def check(): assert max(map(seen.count, seen)) <= len(seen) / 4"
    done = run(CROWD + check, "--terminals=200", "--duration=3")
    assert done.returncode == 0, done.stderr
