"""Collection from scripted hosts and from files, and the command's results and errors."""

import json
import sys
import time
from pathlib import Path
from threading import Event
from unittest.mock import Mock

import click
import msgspec
import pytest

from coordinator.runtime.settings import dump
from deploy.clusters import ClusterError, etcd_client
from deploy.incident import archive, collect, host_reader, live
from deploy.incident.hosts import read_host
from deploy.incident.model import Collected, Incident, Request
from deploy.incident.redaction import Redactor
from deploy.topology import Host
from loadtest.cli import incident as command
from loadtest.drills.prometheus.client import PrometheusClient, Series
from node.payment_counts import PaymentCounts
from tests.compatibility.command_line import kessai
from tests.deploy import small
from tests.deploy.incident.archives import leaked, read_entries, read_files
from tests.deploy.operations.invented_events import event
from tests.deploy.web.pages import browser
from tests.waiting import LIMIT_S

MARKUP = "<img src=x onerror=\"document.title='run'\"></script>{{ 7 * 7 }}"
ANSWER_CLOCKS = """
import json, sys, time
print("Welcome")
sys.stdin.readline()
while sys.stdin.readline() == "clock\\n":
    print(json.dumps({"record": "clock", "time_s": time.time() + 90}), flush=True)
line = [100_000, 100_000, "process", "last words"]
print(json.dumps({"record": "line", "process": "a1", "line": line}), flush=True)
"""


def request(timeout_s=LIMIT_S):
    return Request(0, 2**42, 10_000, time.monotonic() + timeout_s)


@pytest.mark.parametrize(
    ("ending", "why"),
    [
        ("sys.exit('sudo: a password is required')", "needs sudo"),
        ("while True: print('x' * 9000, end='')", "size limit"),
        ("while True: print('x' * 9000)", "size limit"),
        ("print(json.dumps({'record': 'line', 'process': '../x'}))", "process name"),
        ("time.sleep(600)", "--timeout"),
    ],
)
def test_broken_host_fails_but_keeps_what_it_sent(ending, why):
    ssh = Mock(command=lambda *_, root: [sys.executable, "-IS", "-c", ANSWER_CLOCKS + ending])
    limits, collected = request(), Collected()
    if why == "--timeout":  # time runs out once the line has arrived

        class CancellingList(list):
            def append(self, entry):
                super().append(entry)
                limits.cancelled.set()

        collected.entries = CancellingList()
    with pytest.raises(ClusterError, match=why):
        read_host(ssh, "c", Host("h1", programs=("a1",)), limits, collected)
    (entry,) = collected.entries
    assert entry.message == "last words"
    assert abs(entry.at_ms - 10_000) <= collected.clocks["h1"].error_ms + 1


def test_line_from_before_a_clock_step_is_placed_by_the_monotonic_clock(monkeypatch):
    boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip().replace("-", "")
    records = [
        {
            "_BOOT_ID": boot,
            "__REALTIME_TIMESTAMP": (1_000_000 + age_s + wrong_s) * 10**6,
            "__MONOTONIC_TIMESTAMP": (500 + age_s) * 10**6,
            "_SYSTEMD_UNIT": "kessai-node@a1.service",
            "MESSAGE": list(b"a\xff"),
        }
        for age_s, wrong_s in ((-20, 300), (-10, 0))
    ]
    monkeypatch.setattr(host_reader, "_run_journalctl", lambda *_: records)
    monkeypatch.setattr(host_reader, "time", Mock(time=lambda: 1_000_000, monotonic=lambda: 500))
    logs = {name: host_reader.LogBuffer(10_000, ()) for name in ("a1", "system")}
    host_reader._read_system_log([], 999_900_000, 1_000_000_000, logs)
    assert [line.at_ms for line in logs["a1"].lines()] == [999_980_000, 999_990_000]
    assert "-300.0 s" in logs["system"].lines()[-1].text


def test_source_that_raises_becomes_a_gap():
    (gap,) = collect.run_sources({("h1", "logs"): lambda _: 1 / 0}, request()).gaps
    assert (gap.source, gap.what, gap.why) == ("h1", "logs", "division by zero")


def test_source_that_ignores_the_deadline_becomes_a_gap(monkeypatch):
    monkeypatch.setattr(collect, "_GRACE_S", 0.0)
    release = Event()
    (gap,) = collect.run_sources({("h1", "logs"): lambda _: release.wait()}, request(0)).gaps
    release.set()
    assert "--timeout" in gap.why


def test_file_that_still_has_a_secret_is_left_out_and_named(tmp_path):
    files = {"good.txt": "fine", "bad.txt": "password=hunter2"}
    found = Incident("c", 0, 1, 1, [], [], [], files)
    render = Mock(return_value=files["bad.txt"])
    written = archive.write_archive(found, tmp_path / "a.tar.gz", render, Redactor())
    assert [gap.what for gap in written.gaps] == ["bad.txt", "timeline.html"]
    assert "hunter2" not in (tmp_path / "a.html").read_text()
    assert "good.txt" in read_files(tmp_path / "a.tar.gz")
    assert leaked(tmp_path / "a.tar.gz", ["hunter2"]) == []


def test_interrupted_write_leaves_no_file(tmp_path):
    found, render = Incident("c", 0, 1, 1, [], [], [], {}), Mock(side_effect=KeyboardInterrupt)
    with pytest.raises(KeyboardInterrupt):
        archive.write_archive(found, tmp_path / "a.tar.gz", render, Redactor())
    assert list(tmp_path.iterdir()) == []


@pytest.fixture
def stopped(tmp_path, monkeypatch):
    """Runs `kessai incident` in `tmp_path`, for a local cluster of which only files are left."""
    root = tmp_path / "clusters/small"
    (root / "log").mkdir(parents=True)
    (root / "topology.json").write_bytes(dump(small.topology()))
    for module in (command, sys.modules["deploy.cli.options"]):
        monkeypatch.setattr(module, "CLUSTERS", root.parent)
    monkeypatch.chdir(tmp_path)

    (root / "log/a1.log.1").write_text(dated(7200, "started", "old") + dated(60, "halted", MARKUP))
    (root / "log/a1.log").write_text(dated(50, "stopped") + "Trace\x1b[2J: opaque-4711\n")
    (root / "log/a2.log").write_text(dated(55, "serving") + "x" * 100_000 + "tail\n")
    return lambda *arguments: kessai("incident", *arguments, "-t", "small")


def test_stopped_cluster_yields_its_rotated_logs_and_names_the_rest(stopped, tmp_path):
    (tmp_path / "tokens").write_text("opaque-4711\n")
    done = stopped("collect", "--secrets=tokens", "--json")
    assert done.exit_code == 0, done.output
    result = json.loads(done.stdout)
    messages = [each["message"] for each in read_entries(result["archive"])]
    assert messages[:3] == [MARKUP, "", ""]
    assert sorted(messages[3:]) == [" [truncated]", "Trace [2J: [redacted]"]
    missing = {(gap["source"], gap["what"]) for gap in result["gaps"]}
    assert {("etcd", "events"), ("a1", "status"), ("local", "the log or settings of a3")} <= missing
    assert "127.0.0.1" in next(gap["why"] for gap in result["gaps"] if gap["source"] == "etcd")
    assert Path(result["timeline"]).read_bytes() == read_files(result["archive"])["timeline.html"]
    assert Path(result["archive"]).stat().st_mode & 0o077 == 0
    assert stopped("scan", result["archive"], "--secrets=tokens").exit_code == 0
    (tmp_path / "tokens").write_text("onerror=\n")
    assert stopped("scan", result["archive"], "--secrets=tokens").exit_code == 1
    assert stopped("scan", "tokens").exit_code == 2
    assert stopped("collect", "--out", result["archive"]).exit_code == 2


@pytest.mark.parametrize(("timeout", "expected_ms"), [("1h", 5000), ("2s", 0)])
def test_etcd_deadline_is_extended_only_if_the_timeout_allows(
    stopped, monkeypatch, timeout, expected_ms
):
    client = Mock(side_effect=ClusterError("not connected"))
    monkeypatch.setattr(etcd_client, "EtcdClient", client)
    stopped("collect", "--timeout", timeout)
    deadlines_ms = {call.args[1] for call in client.call_args_list}
    assert deadlines_ms == {max(expected_ms, small.topology().timings.etcd_deadline_ms)}


def test_summary_names_the_time_zone_of_a_range_without_an_offset(stopped):
    done = stopped("collect", "--since", "2020-03-01 03:00", "--until", "2020-03-01 03:30")
    assert "2020-03-01T03:00:00.000+09:00 to 2020-03-01T03:30:00.000+09:00" in done.stdout


def test_collection_suggests_a_topology_only_if_none_is_given_or_up(stopped, monkeypatch):
    monkeypatch.delenv("KESSAI_TOPOLOGY", raising=False)
    monkeypatch.setattr(command, "collect", Mock(side_effect=click.Abort))
    warning = kessai("incident", "collect").stderr.splitlines()[0]
    assert ("renewed" in warning, "-t FILE" in warning) == (True, True)
    assert "-t FILE" not in stopped("collect").stderr


def test_collection_without_any_host_exits_with_1(stopped, tmp_path):
    (tmp_path / "clusters/small/log").rename(tmp_path / "gone")
    done = stopped("collect")
    assert done.exit_code == 1
    assert "0 of 1 hosts" in done.stdout


@pytest.mark.parametrize(
    "arguments",
    [
        ["--since=yesterday"],
        ["--since=30"],
        ["--since=5m", "--until=10m"],
        ["--since=2999-01-01 00:00"],
        ["--out=a.zip"],
        ["--out=missing/a.tar.gz"],
        ["--secrets=missing"],
    ],
)
def test_bad_option_is_a_usage_error_that_names_it(stopped, arguments):
    done = stopped("collect", *arguments)
    assert done.exit_code == 2
    assert arguments[0].partition("=")[0] in done.stderr


@pytest.mark.soak
def test_page_filters_entries_and_shows_markup_as_text(stopped, tmp_path):
    assert stopped("collect", "--out=a.tar.gz").exit_code == 0
    with browser() as chromium:
        page = chromium.new_page()
        page.goto((tmp_path / "a.html").as_uri())
        rows = page.locator("#entries tbody tr:visible")
        assert rows.count() == 5
        assert (page.locator("img").count(), page.title() == "run") == (0, False)
        page.check("[name=kind][value=fault]")
        assert [MARKUP in text for text in rows.all_inner_texts()] == [True]
        page.click("#moments [data-kind=leader] a")  # its row is hidden
        assert rows.count() == 5
        page.evaluate("document.getElementById('e0').dataset.host = 'other'")
        page.select_option("[name=host]", "local")
        page.fill("[name=search]", "A1")
        assert rows.count() == 2


def dated(age_s, event, detail=""):
    at_ms = int(1000 * (time.time() - age_s))
    return json.dumps({"at_ms": at_ms, "event": event, "detail": detail}) + "\n"


def collect_a3(stopped, tmp_path, log, *options):
    (tmp_path / "clusters/small/log/a3.log").write_text(log)
    result = json.loads(stopped("collect", "--json", *options).stdout)
    return result, [each for each in read_entries(result["archive"]) if each["process"] == "a3"]


def test_undated_lines_are_kept_if_they_may_be_in_the_range(stopped, tmp_path):
    log = f"{dated(9000, 'x')}old\n{dated(7200, 'x')}maybe\n{dated(60, 'y', 'dated')}"
    log += "torn" + "\0" * 63_990 + dated(50, "started", "after a power loss") + "MemoryError\n"
    _, entries = collect_a3(stopped, tmp_path, log)
    messages = [each["message"] for each in entries]
    assert messages == ["maybe", "dated", "torn", "after a power loss", "MemoryError"]
    assert entries[-1]["at_ms"] - entries[-2]["at_ms"] > 40_000


def test_dropped_and_rotated_lines_are_gaps(stopped, tmp_path):
    for number in range(1, 5):
        (tmp_path / f"clusters/small/log/a3.log.{number}").write_text(dated(60, "x"))
    result, _ = collect_a3(stopped, tmp_path, dated(9, "dropped", "3 events before this one"))
    gaps = {gap["what"] for gap in result["gaps"]}
    assert {"the start of the log of a3", "some lines of the log of a3"} <= gaps


def test_impact_sums_the_counts_in_the_range(stopped, tmp_path):
    counts = PaymentCounts(40, 3, 2, 5, 1, 7)
    log = "".join(dated(age_s, "payments", counts.describe()) for age_s in (7200, 300, 20))
    result, _ = collect_a3(stopped, tmp_path, log + dated(9, "payments", "approved=9"))
    impact = result["impact"]
    assert [impact[name] for name in counts._fields] == [2 * each for each in counts]
    assert [each["approved"] for each in impact["intervals"]] == [40, 40]
    assert Path(result["timeline"]).read_text().count('<rect class="declined"') == 2


def test_impact_is_unknown_without_counts(stopped, tmp_path):
    result, _ = collect_a3(stopped, tmp_path, "")
    assert result["impact"] is None
    assert "Unknown: the collected logs have no payment" in Path(result["timeline"]).read_text()


@pytest.mark.parametrize("is_scraped", [True, False])
def test_alerts_are_added_unless_prometheus_lacks_the_cluster(stopped, monkeypatch, is_scraped):
    def query_range(self, expression, since_s, until_s, step_s):
        steps = [0, 1, 5, (until_s - since_s) // step_s]
        values = [(since_s + step_s * each, "1") for each in steps]
        return [Series({"alertname": "Hot", "node": "a1"}, values)] if is_scraped else []

    monkeypatch.setattr(PrometheusClient, "query_range", query_range)
    result = json.loads(stopped("collect", "--json", "--prometheus=http://127.0.0.1:1").stdout)
    alerts = [e["message"] for e in read_entries(result["archive"]) if e["event"] == "alert"]
    changes = ["was already firing", "stopped firing", "fired", "stopped firing", "fired"]
    assert alerts == [f"Hot {each}: node=a1" for each in changes if is_scraped]
    assert ("prometheus" in {gap["source"] for gap in result["gaps"]}) is not is_scraped


@pytest.mark.parametrize(("count", "is_complete"), [(499, True), (500, False)])
def test_account_is_incomplete_if_etcd_has_dropped_events_of_the_range(count, is_complete):
    asked = request()
    events = [event(asked.since_ms + 1 + number, "a1", "set-change") for number in range(count)]
    collected = Collected(files={live.EVENTS: msgspec.to_builtins(events)})
    incident = collect.assemble(small.topology(), asked, collected, Redactor())
    assert incident.account.is_complete is is_complete
