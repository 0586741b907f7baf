"""`kessai load -f` runs a user's terminals under the same checks as the built-in traffic."""

import json
import re
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from loadtest.client.request import Type
from loadtest.client.services import Service
from loadtest.drills.verdict.verify import verify
from loadtest.load.scenario.loader import assign_classes
from loadtest.load.traffic import TrafficGenerator
from tests.compatibility.command_line import run_in_process
from tests.waiting import LIMIT_S

SLOW = pytest.mark.soak(ci=True)
HEAD = """\
import sys, time
from locust import SequentialTaskSet, User, constant, task
from loadtest.load.locustfile import Service, Terminal, Type
class Mine(Terminal):
    @task
    def sale(self):
"""
SHOP = f"""{HEAD}\
        from prices import PRICE
        from tests.shop import REFUND  # a checkout has a package of this name too
        sale = self.pay(Service.CREDIT, amount=PRICE, card=open("card.txt").read())
        assert sale.reply.response_code == "00"
        time.sleep(3600)
        self.pay(Service.CREDIT, Type.REFUND, amount=REFUND)
    merchant = "SHOP-MINE"
    wait_time = constant(3600)
    def on_stop(self):
        print("terminal stopped")
"""


@pytest.fixture
def run(cli_harness, monkeypatch):
    monkeypatch.chdir(cli_harness.home)
    folder = cli_harness.home / "Example Co., Ltd"
    folder.mkdir()
    (folder / "prices.py").write_text("PRICE = 250_000")
    (cli_harness.home / "tests").mkdir()
    (cli_harness.home / "tests/__init__.py").touch()
    (cli_harness.home / "tests/shop.py").write_text("REFUND = 100")
    (cli_harness.home / "card.txt").write_text("tok-mine")

    def run(source, *options):
        (folder / "shop.py").write_text(source)
        small = ["--rate=20", "--terminals=4", "--duration=0.99", "--pattern=constant"]
        outputs = ["--no-verify", "--json", "--junit=load.xml"]
        files = ["--topology", cli_harness.topology, "-f", folder / "shop.py"]
        return run_in_process("load", *files, *small, *outputs, *options)

    return run


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("workers", [0, pytest.param(2, marks=SLOW)])
def test_scenario_chooses_the_requests_and_the_schedule_their_number(run, cli_harness, workers):
    done = run(SHOP, f"--processes={workers}")
    assert done.returncode == 0, done.stderr
    (history,) = cli_harness.histories()
    requests = [each.request for each in history.intents]
    assert {(each.merchant, each.card_token) for each in requests} == {("SHOP-MINE", "tok-mine")}
    kinds = Counter((each.type, each.amount_minor) for each in requests)
    assert kinds == {(Type.SALE, 250_000): 10, (Type.REFUND, 100): 10}
    evidence = Path(json.loads(done.stdout)["evidence"])
    assert (evidence / "locust.log").read_text().count("terminal stopped") == 4
    assert verify(evidence).holds


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    ("line", "error", "workers"),
    [
        ("self.pay(Service.CREDIT); 1 / 0", "ZeroDivisionError", 0),
        pytest.param(
            "self.pay(Service.CREDIT); 1 / (self.till.terminal[-1] != '0')", "Z", 2, marks=SLOW
        ),
        pytest.param("sys.exit(0)", "SystemExit", 0, marks=SLOW),
        pytest.param("self.pay(Service.CREDIT, amount=1.5)", "InvalidRequest", 0, marks=SLOW),
        pytest.param("self.pay(Service.CREDIT, card='4' + 15 * '1')", "Invalid", 0, marks=SLOW),
        pytest.param("while True: time.sleep(1)", "Blocked", 0, marks=pytest.mark.soak),
        pytest.param(
            "from gevent.event import Event; Event().wait()", "Blocked", 0, marks=pytest.mark.soak
        ),
    ],
)
def test_exception_stops_and_fails_the_run_and_names_its_line(
    run, cli_harness, line, error, workers
):
    done = run(f"{HEAD}        {line}", "--duration=1h", f"--processes={workers}")
    assert done.returncode == 1, done.stderr
    assert f"shop.py:7: {error}" in done.stderr
    assert [check["text"].partition(":")[0] for check in json.loads(done.stdout)["checks"]] == [
        "scenario"
    ]
    assert f"shop.py:7: {error}" in (cli_harness.home / "load.xml").read_text()
    assert verify(Path(json.loads(done.stdout)["evidence"])).holds


@SLOW
@pytest.mark.parametrize("workers", [0, 2])
def test_failure_after_the_load_is_shown_beside_every_threshold(run, cli_harness, workers):
    source = f"{HEAD}        self.environment.process_exit_code = 1; self.pay(Service.CREDIT)"
    limits = ("--max-p99-ms=0.001", "--strict", "--require-healthy")
    done = run(source, *limits, f"--processes={workers}")
    assert done.returncode == 1, done.stderr
    result = json.loads(done.stdout)
    rulings = {check["text"].partition(":")[0]: check["ruling"] for check in result["checks"]}
    assert rulings["payments approved"] == "pass"
    for name in ("scenario", "p99 from the intended start", "cluster health"):
        assert rulings[name] == "fail"
        assert re.search(rf"\n  {name.split()[0]} .* failed\n", done.stderr)
        assert f'name="{name}"' in (cli_harness.home / "load.xml").read_text()
    assert verify(Path(result["evidence"])).holds


@SLOW
def test_scenario_names_its_options_on_request_and_if_one_is_missing(run, cli_harness):
    source = f"""{HEAD}        self.pay(Service.CREDIT)
from locust import events
@events.init_command_line_parser.add_listener
def add_options(parser):
    parser.add_argument("--shop", required=True, help="whose till")
"""
    listed = run(source, "--scenario-args=--help").stderr.partition("Error:")[2]
    assert set(re.findall(r"--[\w-]+", listed)) == {
        "--scenario-args",
        "--shop",
        "--tags",
        "--exclude-tags",
    }
    assert "whose till" in listed
    missing = run(source, "--processes=2")
    assert re.search(r"Error: /.*shop.py: --scenario-args: .*--shop", missing.stderr)
    assert (missing.returncode, cli_harness.api.ledger) == (2, {})


@SLOW
@pytest.mark.parametrize(
    ("source", "message"),
    [
        (f"{HEAD}        )", "shop.py:7: SyntaxError"),
        ("\nimport missing", "shop.py:2: ModuleNotFoundError"),
        ("", "expected a subclass"),
        (f"{SHOP}class Other(User): pass", "Other is not a subclass"),
        (f"{SHOP}class Idle(Terminal): pass", "Idle has no @task"),
    ],
    ids=["syntax", "import", "empty", "other user", "no task"],
)
def test_scenario_that_cannot_be_loaded_sends_nothing(run, cli_harness, source, message):
    done = run(source)
    assert (done.returncode, cli_harness.api.ledger) == (2, {})
    assert message in done.stderr
    assert "Traceback" not in done.stderr


@SLOW
def test_same_seed_repeats_a_scenario_and_a_baseline_needs_the_same_one(run, cli_harness):
    source = f"{HEAD}        import random; self.pay(Service.CREDIT, amount=random.randint(1, 999))"
    baseline = "--baseline=" + json.loads(run(source).stdout)["evidence"]
    compared = json.loads(run(source, baseline, "--max-regression-percent=100000").stdout)
    assert (compared["ruling"], "too short" in compared["reason"]) == ("inconclusive", True)
    first, second = (
        sorted(each.request.amount_minor for each in history.intents)
        for history in cli_harness.histories()
    )
    assert first == second
    assert "scenario" in run(SHOP, baseline).stderr.partition("another workload")[2]
    assert "--connections was 1, is 2" in run(source, baseline, "--connections=2").stderr


def test_classes_get_their_fixed_count_and_share_the_rest_by_weight():
    big, small, off, fixed = (
        type("Shop", (), {"weight": weight, "fixed_count": count})
        for weight, count in ((4, 0), (1, 0), (0, 0), (9, 2))
    )
    assert Counter(assign_classes([big, small, off, fixed], 12)) == {big: 8, small: 2, fixed: 2}
    assert assign_classes([fixed], 2) == [fixed, fixed]
    for terminals in (1, 3):
        with pytest.raises(ValueError, match="--terminals"):
            assign_classes([fixed], terminals)


@pytest.fixture
def till():
    return TrafficGenerator(seed=1, number=1, tag="T", business_date=20261123)


def test_chosen_refund_refers_to_an_approved_sale_that_fits_or_else_becomes_one(till):
    first = till.pay_with(Service.CREDIT, Type.SALE, 500, "tok-a")
    till.pay_with(Service.CREDIT, Type.SALE, 500, "tok-b")
    till.record_decline(till.pay_with(Service.CREDIT, Type.SALE, 500, "tok-a"))
    assert till.pay_with(Service.CREDIT, Type.REFUND, 300, "tok-a").original_key == first.key
    assert till.pay_with(Service.CREDIT, Type.REFUND, 300, "tok-a").type == Type.SALE


def test_only_the_terminals_own_prepaid_card_is_topped_up_automatically(till):
    till.account_prefix = "RUN-"
    own = [till.pay_with(Service.E_MONEY, Type.SALE, 700, None).type for _ in range(2)]
    assert own == [Type.TOP_UP, Type.SALE]
    chosen = till.pay_with(Service.E_MONEY, Type.SALE, 700, "card")
    assert (chosen.type, chosen.card_token) == (Type.SALE, "RUN-card")


QUEUEING = """
from types import SimpleNamespace
from locust.env import Environment
from loadtest.load import locustfile

now_ms, queued_ms = 0.0, []
def serve(call, till, begin):
    global now_ms
    queued_ms.append(now_ms - call.intended_ms)
    now_ms += response_ms
locustfile.serve = serve
locustfile.RecordedCall = lambda *_, **fields: SimpleNamespace(**fields)
locustfile.monotonic_ms = lambda: now_ms
locustfile.random.expovariate = lambda rate: 1 / rate
locustfile.Terminal._selector = None
options = SimpleNamespace(pace=1.0, no_hedge=False)
terminal = locustfile.Terminal(Environment(parsed_options=options))
for own_ms, response_ms in [(0, 2500), (0, 100), (0, 100), (9000, 100), (0, 100)]:
    now_ms += terminal.wait_time() * 1000 + own_ms
    terminal._send_now(terminal.till.interim())
print(queued_ms)
"""


@pytest.mark.soak(ci=True)
def test_latency_under_plain_locust_includes_queueing_but_not_the_scenarios_own_time():
    # Importing Locust patches the process, so this runs in another, with a simulated clock.
    command = [sys.executable, "-c", QUEUEING]
    done = subprocess.run(command, capture_output=True, text=True, timeout=LIMIT_S)
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout) == [0, 1500, 600, 0, 0]


LISTENERS = """
import locust
from types import SimpleNamespace
from locust.env import Environment
from loadtest.load.locustfile import Terminal, count_failure

@locust.events.request.add_listener
def narrow(request_type, name, response_time, response_length, exception, context):
    print("narrow")

@locust.events.request.add_listener
def wide(name, response, start_time, url, **others):
    print("wide")

terminal = Terminal(Environment(events=locust.events))
terminal._send_on_schedule = lambda _: SimpleNamespace(heard_ms=1, intended_ms=0, result="ok")
terminal.send(terminal.till.interim())
locust.events.request.remove_listener(narrow)
count_failure(terminal.environment, "pay", "sale", "in flight at the end")
"""


@pytest.mark.soak(ci=True)
def test_each_request_listener_gets_the_arguments_that_it_takes():
    command = [sys.executable, "-c", LISTENERS]
    done = subprocess.run(command, capture_output=True, text=True, timeout=LIMIT_S)
    assert done.stdout.split() == ["narrow", "wide", "wide"], done.stderr
