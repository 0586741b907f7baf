"""Alert steps and abort queries. The soak tests use a real Prometheus and a one-metric target."""

import json
import socket
import subprocess
import time
from contextlib import ExitStack, suppress
from dataclasses import replace
from unittest.mock import Mock

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from prometheus_client import CollectorRegistry, Gauge, start_http_server

from deploy.clusters.interface import Cluster
from loadtest.drills.definition import drill
from loadtest.drills.definition.drill import DrillError
from loadtest.drills.prometheus.alert_watch import AlertWatch
from loadtest.drills.prometheus.client import (
    AbortCondition,
    NoData,
    PrometheusClient,
    PrometheusSettings,
)
from loadtest.drills.prometheus.query_guard import QueryGuard, find_breach
from loadtest.drills.steps.alerts import AlertClears, AlertFires, start_alert_watch
from loadtest.drills.verdict import record
from loadtest.evidence.events import EventLog, Injected
from loadtest.runs.watch import DrillFailed, StepCheckFailed
from tests.deploy.monitoring import tools
from tests.loadtest.drills.test_steps import StepHarness
from tests.loadtest.fake_cluster import FakeCluster
from tests.loadtest.own_system.shop import Shop
from tests.ports import free_addresses, free_port
from tests.waiting import LIMIT_S, until

SERVER = 'prometheus.url = "http://127.0.0.1:9090"\n'
FIRES, CLEARS = '{ do = "alert-fires", name = "Hot" }', '{ do = "alert-clears", name = "Hot" }'
RULES = """
groups:
  - name: test
    rules:
      - {alert: Hot, expr: heat > 5}
      - {alert: Broken, expr: 'label_replace({__name__=~"heat|up"}, "__name__", "x", "", "")'}
"""


def load_drill(tmp_path, text):
    (tmp_path / "own.toml").write_text(f'title = "t"\n{text}')
    return drill.load(tmp_path / "own.toml")


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (f"method = [{FIRES}]", "prometheus.url"),
        (f"{SERVER}method = [{CLEARS}, {FIRES}]", "earlier `alert-fires`"),
        (f'{SERVER}method = [{FIRES}, {CLEARS[:-1]}, labels.node = "typo" }}]', "earlier"),
        (f'{SERVER}method = ["heal"]\nprometheus.abort = [{{ query = "up" }}]', "expected a bound"),
        (f'{SERVER}method = ["heal"]\nprometheus.abort = {{ query = "up", above = nan }}', "above"),
        (f'{SERVER}method = ["heal"]\nprometheus.plot = ["up"]', "plot needs --system"),
        ('method = ["heal"]\nprometheus.url = "127.0.0.1:9090"', "url: expected"),
        ('method = ["heal"]\nprometheus.url = "http://me:secret@127.0.0.1"', "credentials"),
    ],
)
def test_drill_file_with_an_unusable_prometheus_check_is_rejected(tmp_path, text, message):
    with pytest.raises(DrillError, match=message):
        load_drill(tmp_path, text)


def test_prometheus_checks_are_kept_in_the_evidence(tmp_path):
    abort = 'prometheus.abort = [{ query = "up", below = 1 }]'
    loaded = load_drill(tmp_path, f"{SERVER}{abort}\nmethod = [{FIRES}, {CLEARS}]")
    record.begin(tmp_path, loaded, FakeCluster().topology)
    assert record.read_drill(tmp_path) == loaded


JSON = st.recursive(
    st.none() | st.integers(0, 9) | st.sampled_from(["1", "NaN", "x", "vector", "scalar"]),
    lambda inner: (
        st.lists(inner, max_size=2) | st.dictionaries(st.sampled_from(["metric", "value"]), inner)
    ),
    max_leaves=5,
)


@settings(max_examples=100, derandomize=True, deadline=None, database=None)
@given(st.sampled_from(["vector", "scalar", "matrix"]), JSON, st.binary(max_size=4))
def test_fuzzed_query_response_yields_numbers_or_no_data(kind, result, junk):
    client = PrometheusClient("http://127.0.0.1")
    response = {"status": "success", "data": {"resultType": kind, "result": result}}
    for body in (json.dumps(response).encode(), junk):
        client._send_request = lambda path, body=body: (200, body)
        with suppress(NoData):
            assert {float(each.value[1]) for each in client.query("up")} == {1}


def respond_with(monkeypatch, values, warnings=()):
    result = [{"metric": {}, "value": [0, each]} for each in values]
    data = {"resultType": "vector", "result": result}
    body = json.dumps({"status": "success", "data": data, "warnings": warnings}).encode()
    monkeypatch.setattr(PrometheusClient, "_send_request", lambda *_: (200, body))
    return PrometheusSettings("http://127.0.0.1", (AbortCondition("p99", above=0.5),))


def test_breach_is_found_beside_a_nan_and_a_hint(monkeypatch):
    hint = "PromQL info: metric might not be a counter"
    assert "4.9" in find_breach(respond_with(monkeypatch, ["NaN", "4.9"], [hint]))


@pytest.mark.parametrize(
    ("values", "warnings"),
    [(["NaN", "NaN"], []), (["0"], ["PromQL info: x", "remote read failed"])],
)
def test_only_nans_or_a_partial_result_are_no_data(monkeypatch, values, warnings):
    with pytest.raises(NoData):
        find_breach(respond_with(monkeypatch, values, warnings))


@pytest.mark.parametrize(
    ("variables", "message"),
    [
        ({"USER": "me"}, "PASSWORD"),
        ({"USER": "me", "PASSWORD": "s3cret", "TOKEN": "s3cret"}, "not both"),
        ({"USER": "m:e", "PASSWORD": "s3cret"}, "colon"),
        ({"CERT_FILE": "missing.pem"}, "CERT_FILE"),
    ],
)
def test_unusable_credentials_are_named_but_not_shown(monkeypatch, variables, message):
    for name, value in variables.items():
        monkeypatch.setenv(f"KESSAI_PROMETHEUS_{name}", value)
    with pytest.raises(NoData, match=message) as raised:
        PrometheusClient(f"https://127.0.0.1:{free_port()}").query("up")
    assert "s3cret" not in str(raised.value)


def test_user_and_password_are_sent_as_basic_authentication(monkeypatch):
    connection = Mock(getresponse=lambda: Mock(status=401))
    monkeypatch.setattr("http.client.HTTPConnection", lambda *_, timeout: connection)
    monkeypatch.setenv("KESSAI_PROMETHEUS_USER", "drill")
    monkeypatch.setenv("KESSAI_PROMETHEUS_PASSWORD", "test")
    with pytest.raises(NoData, match="refused the credentials"):
        PrometheusClient("http://127.0.0.1").query("up")
    assert connection.request.call_args.kwargs["headers"] == {
        "Authorization": "Basic ZHJpbGw6dGVzdA=="
    }


@pytest.mark.parametrize("step", [AlertFires("Hot", within_s=0), AlertClears("Hot", within_s=0)])
def test_alert_step_is_inconclusive_if_prometheus_is_unreachable(step):
    harness = StepHarness()
    watch = AlertWatch(PrometheusClient(f"http://127.0.0.1:{free_port()}"), "c")
    harness.context = replace(harness.context, alerts=watch)
    summary = harness.run(step)
    assert "unreachable" in summary.unplayed
    assert not summary.broken


@pytest.mark.soak(ci=True)
def test_query_guard_aborts_while_prometheus_hangs(monkeypatch):
    cluster = FakeCluster()
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = f"http://127.0.0.1:{silent.getsockname()[1]}"
        guard = QueryGuard(PrometheusSettings(url, (AbortCondition("up", 1),)), cluster, EventLog())
        stack = ExitStack()
        with monkeypatch.context() as first_query:
            first_query.setattr("loadtest.drills.prometheus.query_guard.find_breach", lambda _: "")
            stack.enter_context(guard.armed())
        with silent.accept()[0]:
            cluster.sleep(16)
            with pytest.raises(NoData, match="no_data_s"), stack:
                Cluster.sleep(cluster, 0)
    assert cluster.before_sleep is None


class RealTimeCluster(FakeCluster):
    now_ms, sleep = Cluster.now_ms, Cluster.sleep


class Monitored(ExitStack):
    """A real Prometheus that scrapes the gauge `heat` of the cluster "c"."""

    def __init__(self, folder):
        super().__init__()
        address, target = free_addresses(2)
        self.settings = PrometheusSettings(f"http://{address}", no_data_s=LIMIT_S)
        registry = CollectorRegistry()
        self.heat = Gauge("heat", "Heat.", registry=registry)
        self.target, _ = start_http_server(int(target.split(":")[1]), "127.0.0.1", registry)
        self.callback(self.stop_target)
        targets = [{"targets": [each], "labels": {"cluster": "c"}} for each in (address, target)]
        config = {
            "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
            "rule_files": ["rules.yml"],
            "scrape_configs": [{"job_name": "test", "static_configs": targets}],
        }
        (folder / "prometheus.yml").write_text(json.dumps(config))
        (folder / "rules.yml").write_text(RULES)
        command = [tools.find("prometheus"), f"--web.listen-address={address}", "--log.level=error"]
        command += ["--config.file=prometheus.yml", "--storage.tsdb.path=tsdb"]
        self.process = self.enter_context(subprocess.Popen(command, cwd=folder))
        self.callback(self.process.kill)

    def stop_target(self):
        self.target.shutdown()
        self.target.server_close()

    def stop_server(self):
        self.process.kill()
        self.process.wait()

    def with_abort(self, query, **bounds):
        return msgspec.structs.replace(self.settings, abort=(AbortCondition(query, **bounds),))

    def is_ready(self):
        assert self.process.poll() is None, "Prometheus exited"
        time.sleep(0.2)
        with suppress(NoData):
            start_alert_watch([AlertFires("Hot")], self.settings, "c")
            return not find_breach(self.with_abort("sum(up)", below=2))

    def step_context(self):
        harness, cluster = StepHarness(), RealTimeCluster()
        harness.hold = cluster.sleep
        watch = start_alert_watch([AlertFires("Hot")], self.settings, "c")
        return replace(harness.context, cluster=cluster, alerts=watch)


@pytest.fixture
def monitored(tmp_path):
    with Monitored(tmp_path) as stack:
        until(stack.is_ready, "Prometheus scrapes its targets")
        yield stack


@pytest.mark.soak
def test_alert_steps_pass_only_when_the_alert_fires_and_then_clears(monitored):
    context = monitored.step_context()
    with pytest.raises(StepCheckFailed, match="did not fire"):
        AlertFires("Hot", within_s=0)(context)
    monitored.heat.set(9)
    AlertFires("Hot", {"job": "test"}, LIMIT_S)(context)
    for step in (AlertFires("Hot", {"job": "other"}, 0), AlertClears("Hot", within_s=0)):
        with pytest.raises(StepCheckFailed):
            step(context)
    assert not AlertWatch(PrometheusClient(monitored.settings.url), "d").fetch_alerts("Hot", {})[0]
    for name, message in (
        ("Hot", "before any fault"),
        ("Typo", "no alerting"),
        ("Broken", "no res"),
    ):
        with pytest.raises(DrillFailed, match=message):
            start_alert_watch([AlertFires(name)], monitored.settings, "c")
    monitored.heat.set(0)
    AlertClears("Hot", within_s=LIMIT_S)(context)


@pytest.mark.soak
def test_alert_that_ends_because_its_target_is_lost_does_not_count_as_cleared(monitored):
    context = monitored.step_context()
    monitored.heat.set(9)
    AlertFires("Hot", within_s=LIMIT_S)(context)
    monitored.stop_target()
    until(lambda: not context.alerts.fetch_alerts("Hot", {})[0])
    with pytest.raises(NoData, match="cannot scrape"):
        AlertClears("Hot", within_s=3)(context)


@pytest.mark.soak
def test_abort_query_without_a_number_is_never_within_bounds(monitored):
    assert not find_breach(monitored.with_abort('scalar(heat{job=~"t.+|&#%"})', above=5))
    for query in ("absent_metric", "heat > 5", "heat / 0", "heat[1m]", '"text"', "sum(("):
        with pytest.raises(NoData):
            find_breach(monitored.with_abort(query, above=5))


@pytest.mark.soak
def test_query_guard_fails_on_a_breach_and_is_inconclusive_without_prometheus(monitored):
    cluster, log = RealTimeCluster(), EventLog()
    log.add(Injected(0, "kill", ("a1",)))
    guard = QueryGuard(monitored.with_abort("heat", above=5), cluster, log)
    with pytest.raises(StepCheckFailed, match="heat is 9, above 5"), guard.armed():
        cluster.wait(lambda: monitored.heat.set(9), LIMIT_S, 0.1)
    guard = QueryGuard(monitored.with_abort("heat", above=10), cluster, log)
    with pytest.raises(NoData, match="unreachable"), guard.armed():
        monitored.stop_server()


@pytest.mark.soak
def test_report_of_an_own_system_draws_its_series_and_a_bad_query_is_refused(monitored, tmp_path):
    (tmp_path / "shop").mkdir()
    shop = Shop(tmp_path / "shop")
    table = f'{shop.drill.read_text()}prometheus.url = "{monitored.settings.url}"\n'
    shop.drill.write_text(f'{table}prometheus.plot = ["heat{{"]')
    refused = shop.run(*shop.drill_arguments)
    assert (refused.returncode, (shop.folder / "book").exists()) == (3, False)
    monitored.heat.set(4.25)
    abort = 'prometheus.abort = [{ query = "heat", above = 5 }]'
    shop.drill.write_text(f"{table}prometheus.plot = ['absent{{a=\"<b>\"}}']\n{abort}")
    done = shop.run(*shop.drill_arguments)
    assert (done.returncode, "cannot draw absent" in done.stdout) == (0, True), done.stdout
    shop.run("report", "latest", "--out", tmp_path / "page.html")
    page = (tmp_path / "page.html").read_text()
    assert (">4.25</text>" in page, "&lt;b&gt;" in page, "(no data)" in page) == (True, True, True)
