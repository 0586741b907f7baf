"""On real nodes, what an operator or a scenario asked for is no error, and the rest is."""

import datetime
import json

import pytest

from loadtest.client import history_file
from loadtest.client.history import Result
from loadtest.client.request import JST
from tests.compatibility.command_line import kessai, run_in_process
from tests.loadtest.load.test_load_real import started

pytestmark = pytest.mark.soak(ci=True)

SCENARIO = """\
from locust import task
from loadtest.load.locustfile import Service, Terminal

class Mine(Terminal):
    @task
    def sale(self):
        self.pay(Service.CREDIT)
        self.pay(Service.E_MONEY, amount=500, card="empty", expect_decline={})
"""
WINDOW = """\
[[window]]
id = "stop"
start = {:%Y-%m-%dT%H:%M:%S}
end = {:%Y-%m-%dT%H:%M:%S}
stop = [{{ what = ["PAY"], services = ["DCC", "J_DEBIT"] }}]
"""


@pytest.fixture(scope="module")
def topology(tmp_path_factory):
    folder = tmp_path_factory.mktemp("intentions")
    with started(folder):
        yield str(folder / "topology.toml")


@pytest.fixture
def load(topology, tmp_path, monkeypatch):
    monkeypatch.setattr("loadtest.cli.load.STATE", tmp_path)

    def load(*options):
        light = "--rate=30", "--terminals=6", "--duration=3", "--pattern=constant", "--json"
        done = run_in_process("load", "--topology", topology, *light, *options)
        return done.returncode, json.loads(done.stdout)

    return load


@pytest.mark.parametrize("is_expected", [True, False])
def test_decline_is_an_error_unless_the_scenario_expects_it(load, tmp_path, is_expected):
    (tmp_path / "shop.py").write_text(SCENARIO.format(is_expected))
    status, result = load("-f", tmp_path / "shop.py", "--limit=new_leader=false")
    assert result["figures"]["declined"] > 30
    assert (status, result["error_percent"] > 30) == ((0, False) if is_expected else (1, True))
    assert [each["verdict"] for each in result["findings"]] == 6 * ["pass"]
    assert kessai("verify", result["evidence"]).exit_code == 0


def test_refusal_in_a_service_window_is_recorded_with_its_reason_and_is_no_error(
    load, topology, tmp_path
):
    now = datetime.datetime.now(JST)
    (tmp_path / "windows.toml").write_text(WINDOW.format(now, now + datetime.timedelta(hours=1)))
    done = kessai("window", "apply", str(tmp_path / "windows.toml"), "-t", topology, "--yes")
    assert done.exit_code == 0, done.output
    try:
        status, result = load("--duration=6")
    finally:
        assert kessai("window", "end", "stop", "-t", topology, "--yes").exit_code == 0
    heard = history_file.read(sorted(tmp_path.glob("load/*/history-*.ndjson"))).heard
    reasons = [each.reason for each in heard if each.result is Result.REFUSED]
    assert set(reasons) == {"SERVICE_RESTRICTED"}
    assert result["figures"]["intended_refusals"] == len(reasons) > result["requests"] / 100
    assert (status, result["error_percent"]) == (0, 0)
