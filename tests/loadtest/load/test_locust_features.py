"""Each documented Locust feature gives the same result under `kessai load -f` and plain Locust.

The one exception is `CUT_SHORT`. A case's source follows `HEAD`.
Under `load -f`, a failure must name the line marked `# here`.
"""

import json
import re
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

import pytest

from deploy.clusters.directory import directory
from deploy.local.kinds import Kind
from deploy.local.open import opened
from deploy.topology import find
from loadtest.client.history_file import read
from loadtest.drills.verdict.verify import verify
from tests.loadtest.load.test_load import LOAD_SCRIPT
from tests.loadtest.load.test_load_real import write_topology
from tests.ports import free_port
from tests.waiting import LIMIT_S

pytestmark = pytest.mark.soak

HEAD = """\
import atexit, sys, threading, time
import gevent, gevent.event
from locust import *
from locust.exception import RescheduleTask, StopTest, StopUser
from locust.runners import MasterRunner, WorkerRunner
from loadtest.load.locustfile import Service, Terminal, Type
seen = []
@events.quit.add_listener
def show(**_):
    print("seen:", *sorted(set(seen)))
class Base(Terminal):
    abstract = True
    def sale(self):
        return self.pay(Service.CREDIT, amount=500, card="tok-1")
"""
SHOP = """
class Shop(Base):
    tasks = [Base.sale]
"""
FIRE_FAILURE = """
class Shop(Base):
    @task
    def check(self):
        self.sale()
        with events.request.measure("check", "code"):  # here
            raise ValueError("wrong code")
"""
ACCEPT = """
@events.quitting.add_listener
def accept(environment, **_):
    environment.process_exit_code = 0
"""
AFTER_A_SALE = """
class Shop(Base):
    @task
    def serve(self):
        self.sale()
        {}  # here
"""


class Case(NamedTuple):
    """A scenario, its exit codes under `load -f` and plain Locust, and what it adds to `seen`."""

    source: str
    load: int = 0
    locust: int = 0
    seen: str = ""
    arguments: str = ""


HEALTHY = {
    "events in their order": Case(
        SHOP
        + """
names = "init test_start spawning_complete test_stopping test_stop quitting".split()
for name in names:
    getattr(events, name).add_listener(lambda name=name, **_: seen.append(name))
@events.quit.add_listener
def check(exit_code, **_):
    assert seen[:3] == names[:3] and seen.index("test_stopping") < seen.index("test_stop")
""",
        seen="init quitting spawning_complete test_start test_stop test_stopping",
    ),
    "on_start and on_stop": Case(
        """
class Shop(Base):
    def on_start(self):
        self.merchant = "SHOP-FED"
        self.sale()
    @task
    def serve(self):
        seen.append(self.till.merchant)
        self.sale()
    def on_stop(self):
        seen.append(str(self.pay(Service.CREDIT, Type.REFUND).result))
""",
        seen="SHOP-FED ok",
    ),
    "on_start waits for all users": Case(
        SHOP
        + """
    def on_start(self):
        seen.append(str(spawned.get()))
spawned = gevent.event.AsyncResult()
events.spawning_complete.add_listener(lambda user_count: spawned.set(user_count))
""",
        seen="4",
    ),
    "waiting is not latency": Case(
        """
class Shop(Base):
    wait_time = between(0.01, 0.02)
    @task
    def serve(self):
        time.sleep(0.3)
        before_ms = time.monotonic() * 1000
        result = self.sale()
        seen.append(str(result.intended_ms >= before_ms or "kessai_scenario" in sys.modules))
""",
        seen="True",
    ),
    "task sets": Case(
        """
class Visit(SequentialTaskSet):
    wait_time = constant_pacing(0.05)
    @task
    def buy(self):
        self.user.sale()
        raise RescheduleTask
    @task
    def leave(self):
        self.interrupt()
    def on_stop(self):
        seen.append("left")
class Shop(Base):
    tasks = {Visit: 2}
""",
        seen="left",
    ),
    "weight, fixed_count and the default mix": Case(
        """
class Shop(Base):
    tasks = [lambda self: self.send(self.till.next().request)]
class Kiosk(Shop):
    fixed_count = 1
@events.init.add_listener
def prepare(environment, **_):
    runner = environment.runner
    count = lambda **_: seen.extend(f"{k}={n}" for k, n in runner.user_classes_count.items())
    events.spawning_complete.add_listener(count)
""",
        seen="Kiosk=1 Shop=3",
    ),
    "request listener, context and statistics": Case(
        SHOP
        + """
    def context(self):
        return {"user": "ann"}
@events.request.add_listener
def note(request_type, name, response_time, response_length, response, context, exception,
         start_time, url, **_):
    seen.append(context["user"])
@events.test_stop.add_listener
def gate(environment, **_):
    assert environment.stats.total.num_requests == len(seen)
    assert environment.stats.total.max_response_time > 0
""",
        seen="ann",
    ),
    "own options and tags": Case(
        """
@events.init_command_line_parser.add_listener
def add(parser):
    parser.add_argument("--shop", required=True)
class Shop(Base):
    @tag("wanted")
    @task
    def wanted(self):
        seen.append(self.environment.parsed_options.shop)
        self.sale()
    @task(100)
    def unwanted(self):
        assert False
""",
        seen="A",
        arguments="--shop A --tags wanted",
    ),
    "background greenlet and messages": Case(
        SHOP
        + """
def watch(runner):
    while not runner.stats.total.num_requests:
        time.sleep(0.05)
    runner.send_message("note", "watched")
@events.init.add_listener
def prepare(environment, **_):
    environment.runner.register_message("note", lambda msg, **_: seen.append(msg.data))
    gevent.spawn(watch, environment.runner)
""",
        seen="watched",
    ),
    "gevent.Timeout": Case(
        """
class Shop(Base):
    @task
    def serve(self):
        with gevent.Timeout(3600):
            self.sale()
        try:
            with gevent.Timeout(0.0001):
                self.sale()
        except gevent.Timeout:
            seen.append("expired")
""",
        seen="expired",
    ),
    "exit code 0 accepts failed requests": Case(
        FIRE_FAILURE
        + """
@events.quitting.add_listener
def gate(environment, **_):
    seen.append(str(environment.stats.total.fail_ratio))
    environment.process_exit_code = 0
""",
        seen="0.5",
    ),
    "sys.exit(0) in test_stop": Case(
        SHOP + "events.test_stop.add_listener(lambda **_: print('seen: end') or sys.exit(0))",
        seen="end",
    ),
}

FAILING = {
    "assert in on_start": Case(SHOP + "    def on_start(self): assert False  # here", 1, 1),
    "exit code in quitting": Case(
        SHOP
        + """
@events.quitting.add_listener
def gate(environment, **_):
    if environment.stats.total.avg_response_time > 0:
        environment.process_exit_code = 1  # here
""",
        1,
        1,
    ),
    "failed request event": Case(FIRE_FAILURE, 1, 1),
    "assert after a request in on_stop": Case(
        SHOP + "    def on_stop(self): assert self.sale().result != 'ok'  # here", 1, 1
    ),
    "assert in a task set's on_stop": Case(
        """
class Visit(TaskSet):
    @task
    def buy(self):
        self.user.sale()
        self.interrupt()
    def on_stop(self):
        assert False  # here
class Shop(Base):
    tasks = [Visit]
""",
        1,
        1,
    ),
    "assert in a listener": Case(
        SHOP + "events.request.add_listener(lambda **_: 1 / 0)  # here", 1, 1
    ),
    "assert in quitting": Case(
        SHOP + "events.quitting.add_listener(lambda **_: 1 / 0)  # here", 1, 1
    ),
    "exit code 0 does not accept an assert": Case(
        AFTER_A_SALE.format("assert False") + ACCEPT, 1, 1
    ),
    "exception in a greenlet": Case(AFTER_A_SALE.format("gevent.spawn(lambda: 1 / 0)"), 1, 1),
    "exception in a thread": Case(
        AFTER_A_SALE.format("threading.Thread(target=lambda: 1 / 0).start()"), 1, 1
    ),
    "sys.exit(1) in a task": Case(AFTER_A_SALE.format("sys.exit(1)"), 1, 1),
}

# The one difference: Locust passes a test that the scenario cuts short, but `load -f` was asked for
# a rate and a duration. Refusing these files would also refuse a watchdog that never has to act.
CUT_SHORT = {
    "StopTest": Case(AFTER_A_SALE.format("raise StopTest('no data')"), 1),
    "StopUser": Case(AFTER_A_SALE.format("raise StopUser"), 1),
    "User.stop": Case(AFTER_A_SALE.format("self.stop()"), 1),
    "runner.quit": Case(
        SHOP
        + """
def watch(runner):
    while not runner.stats.total.num_requests:
        gevent.sleep(0.05)
    runner.quit()  # here
events.init.add_listener(lambda environment, **_: gevent.spawn(watch, environment.runner))
""",
        1,
    ),
}

REFUSED = {
    "LoadTestShape": Case(
        SHOP
        + """
class Shape(LoadTestShape):  # here
    def tick(self):
        return (4, 4) if self.get_run_time() < 1 else None
""",
        2,
    ),
    "another kind of user": Case(
        SHOP + "class Other(User):  # here\n    tasks = [lambda self: time.sleep(0.1)]", 2
    ),
}

CASES = HEALTHY | FAILING | CUT_SHORT | REFUSED


@pytest.fixture(scope="module")
def topology(tmp_path_factory):
    """Yield the topology file of a running cluster with one node."""
    folder = tmp_path_factory.mktemp("one-node")
    terminals, peers, metrics, client, etcd_peers = (f"127.0.0.1:{free_port()}" for _ in range(5))
    path = folder / "topology.toml"
    path.write_text(f"""
        cluster = "features"
        active_site = "a"
        copies_min = 1
        tls = "off"
        etcd = [{{ name = "e1", place = "a", client = "{client}", peers = "{etcd_peers}" }}]
        [[sites]]
        name = "a"
        [[sites.nodes]]
        name = "a1"
        terminals = "{terminals}"
        peers = "{peers}"
        metrics = "{metrics}"
    """)
    with opened(Kind.PROCESSES, find(str(path)), folder / "cluster") as cluster:
        cluster.start()
        write_topology(cluster, folder)
        yield path


def run(folder, *arguments):
    command = [sys.executable, *map(str, arguments), "-f", "shop.py"]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=LIMIT_S)


def load(folder, topology, source, *options):
    (folder / "shop.py").write_text(source)
    plan = ("--terminals=4", "--rate=20", "--duration=1", "--pattern=constant", "--json")
    return run(folder, "-c", LOAD_SCRIPT, folder, "--topology", topology, *plan, *options)


def locust(folder, topology, source, *options):
    (folder / "shop.py").write_text(source)
    (host,) = directory(find(str(topology))).endpoints
    plan = ("--headless", "--only-summary", "-u4", "-r4", "-t1", "--pace=0.1", "--host", host)
    return run(folder, "-m", "locust", *plan, *options)


def marked_line(source):
    return f"shop.py:{source.partition('# here')[0].count(chr(10)) + 1}: "


@pytest.mark.parametrize("name", CASES)
@pytest.mark.matrix(sample=8)
def test_feature_under_load_and_under_plain_locust(name, topology, tmp_path):
    case = CASES[name]
    source = HEAD + case.source
    scheduled = load(tmp_path, topology, source, f"--scenario-args={case.arguments}")
    plain = locust(tmp_path, topology, source, *case.arguments.split())

    assert scheduled.returncode == case.load, scheduled.stderr
    assert plain.returncode == case.locust, plain.stderr
    if case.load:
        assert marked_line(source) in scheduled.stderr
        return
    evidence = Path(json.loads(scheduled.stdout)["evidence"])
    assert f"seen: {case.seen}\n" in (evidence / "locust.log").read_text()
    assert f"seen: {case.seen}\n" in plain.stdout
    assert verify(evidence).holds


@pytest.mark.parametrize(
    "line",
    [
        "if isinstance(runner, MasterRunner): environment.process_exit_code = 1",
        "runner.register_message('rows', print)",
        "events.worker_report.add_listener(print)",
    ],
)
def test_code_that_needs_a_master_is_refused_with_several_processes(line, topology, tmp_path):
    listener = "@events.init.add_listener\ndef prepare(environment, runner, **_):"
    source = f"{HEAD}{SHOP}{listener}\n    {line}  # here"
    done = load(tmp_path, topology, source, "--processes=2")
    assert done.returncode == 2, done.stderr
    assert marked_line(source) in done.stderr


@pytest.mark.parametrize(("processes", "status"), [(1, 0), (2, 2)])
def test_imported_gate_never_judges_a_part_of_the_statistics(processes, status, topology, tmp_path):
    (tmp_path / "gates.py").write_text(
        "def gate(environment, **_):\n    assert environment.stats.total.num_requests < 100"
    )
    source = f"{HEAD}{SHOP}from gates import gate\nevents.quitting.add_listener(gate)"
    done = load(tmp_path, topology, source, f"--processes={processes}")
    assert done.returncode == status, done.stderr
    assert ("gates.py:2: " in done.stderr) == bool(status)


@pytest.mark.parametrize("command", [load, locust])
def test_exit_code_0_does_not_accept_an_exception_in_an_own_event(command, topology, tmp_path):
    own = "from locust.event import EventHook\nsold = EventHook()\nsold.add_listener(lambda: 1 / 0)"
    done = command(tmp_path, topology, HEAD + own + AFTER_A_SALE.format("sold.fire()") + ACCEPT)
    assert done.returncode == 1, done.stderr


def test_user_may_stop_after_its_last_scheduled_request(topology, tmp_path):
    source = HEAD + AFTER_A_SALE.format("raise StopUser")
    done = load(tmp_path, topology, source, "--rate=4", "--duration=0.99")
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize("command", [load, locust])
def test_exit_handler_runs(command, topology, tmp_path):
    source = f"{HEAD}{SHOP}atexit.register(lambda: open('rows.txt', 'w').write('last'))"
    done = command(tmp_path, topology, source)
    assert done.returncode == 0, done.stderr
    assert (tmp_path / "rows.txt").read_text() == "last"


@pytest.mark.parametrize(
    ("source", "option"),
    [
        (SHOP + ACCEPT, "--max-p99-ms=0.001"),
        (FAILING["assert in a listener"].source, "--processes=1"),
    ],
    ids=["threshold beside exit code 0", "exception on a worker"],
)
def test_failure_is_not_lost_under_plain_locust(source, option, topology, tmp_path):
    done = locust(tmp_path, topology, HEAD + source, option)
    assert done.returncode == 1, done.stderr
    assert "failed: p99" in done.stderr


@pytest.mark.parametrize(("arguments", "named"), [("--typo 1", "--typo"), ("-u 5", "num_users")])
def test_option_that_would_have_no_effect_is_refused(arguments, named, topology, tmp_path):
    done = load(tmp_path, topology, HEAD + SHOP, f"--scenario-args={arguments}")
    assert done.returncode == 2, done.stderr
    assert named in done.stderr


def test_documented_feeder_gives_each_process_its_own_rows(topology, tmp_path):
    page = (Path(__file__).parents[3] / "docs/scenarios.md").read_text()
    source = re.search(r"## Feeders and options.*?```python\n(.*?)```", page, re.DOTALL)[1]
    source += "def unused(runner):\n    if isinstance(runner, MasterRunner): return"
    (tmp_path / "rows.txt").write_text("\n".join(f"coupon-{row}" for row in range(20 + 4)))
    options = ("--duration=0.99", "--processes=2", "--scenario-args=--coupons rows.txt")
    done = load(tmp_path, topology, source, *options)  # 20 requests from 4 terminals
    assert done.returncode == 0, done.stderr
    history = read([Path(json.loads(done.stdout)["evidence"]) / "history-load.ndjson"])
    coupons = [intent.request.card_token for intent in history.intents]
    assert len(set(coupons)) == len(coupons) == 20
