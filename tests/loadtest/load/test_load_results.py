"""A load test cannot pass by accident, and all its outputs cover the same requests."""

import csv
import json
import os
import re
import signal
import subprocess
import sys
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import replace

import grpc
import psutil
import pytest
from msgspec import structs

from deploy.tls import certificates
from deploy.topology import find
from kessai_client.call import describe_resolution
from loadtest.client.history import Intent, Mark, Result, ResultRecord, Unsent, gathered
from loadtest.client.services import Service
from loadtest.drills.definition.thresholds import Thresholds
from loadtest.drills.verdict.rates import list_profile_periods, measure_served_share
from loadtest.evidence.metrics import measure
from loadtest.evidence.ruling import Ruling
from loadtest.load.preflight import certificate_problem
from loadtest.load.schedule import CATALOGUE, Profile
from loadtest.load.traffic import TrafficGenerator
from loadtest.reports.load_text import list_counts
from loadtest.verdicts.metrics import error_percent
from node.api import errors
from node.ledger.validation import FieldProblem
from tests.loadtest.invented_runs import judge_history
from tests.loadtest.load.test_load import FEW, is_serving_http, load_command
from tests.ports import free_port
from tests.waiting import LIMIT_S, until

OK, REFUSED = [Result.OK], [Result.REFUSED]


def ruling(results, *, profile="steady", heard=lambda due_ms: due_ms + 10, unsent=0, **limits):
    """Of a run with a payment every 100 ms."""
    till = TrafficGenerator(seed=1, number=1, tag="T", business_date=20261123)
    lines = [Mark("load began", 0), Mark("arrivals stopped", 100 * len(results))]
    for number, result in enumerate(results):
        sale, due = till.pay(Service.CREDIT), 100 * number
        lines.append(Intent(sale.key, sale.key, due, due, sale))
        lines.append(ResultRecord(sale.key, sale.key, result, due, due, heard(due), 1, ""))
    history = gathered([*lines, Unsent("T", unsent)])
    shape = replace(CATALOGUE[profile], duration_s=max(1, len(results)) / 10)
    return judge_history(history, Thresholds(**limits), profile=shape).ruling


def served_share(history, profile):
    figures = measure(history)
    return measure_served_share(history, figures, list_profile_periods(history, figures, profile))


@pytest.mark.parametrize("results", [[], REFUSED, [Result.UNKNOWN], [Result.DECLINED]])
def test_load_test_without_an_approval_fails_whatever_the_thresholds(results):
    assert ruling(results, max_refused=9, max_unknown=9) is Ruling.FAIL
    assert ruling(results, max_p99_ms=500) is Ruling.FAIL


def test_load_test_allows_at_most_one_percent_refusals_by_default():
    assert ruling(99 * OK + REFUSED) is Ruling.PASS
    results = 98 * OK + 2 * REFUSED
    assert ruling(results) is ruling(results, max_refused=1) is Ruling.FAIL
    assert ruling(results, max_refused=2) is ruling(results, max_refused_percent=2) is Ruling.PASS


def test_load_error_rate_counts_refused_timed_out_and_unsent_requests():
    results = REFUSED + [Result.UNKNOWN] + 97 * OK
    assert ruling(results, unsent=1, max_error_percent=3) is Ruling.PASS
    assert ruling(results, unsent=1, max_error_percent=2.9) is Ruling.FAIL
    assert ruling(results, unsent=1, max_error_percent=3, max_unknown=0) is Ruling.FAIL


def summarise(figures):
    return "\n".join(line.en for line in list_counts(figures))


def test_refusal_counts_in_the_load_summary_add_up_to_all_refusals():
    figures = measure(gathered([Mark("load began", 0), Mark("arrivals stopped", 100)]))
    figures.refused_why.update(a=1, b=2, c=4, d=8, e=16)
    assert re.findall(r"\n  (\d+) refused", summarise(figures)) == ["16", "8", "4", "3"]


def test_load_test_fails_if_its_rate_is_not_reached():
    assert ruling(100 * OK) is Ruling.PASS
    assert ruling(100 * OK, heard=lambda due_ms: 2 * due_ms) is Ruling.FAIL


def test_load_test_fails_if_refusals_or_late_responses_make_up_its_rate():
    """Refused and late payments do not count towards reaching a load test's target rate."""
    assert ruling(50 * (REFUSED + OK), max_refused=50) is Ruling.FAIL
    late = ruling(90 * OK, profile="burst", heard=lambda due: due if due < 4000 else max(due, 8000))
    assert late is Ruling.FAIL


def queued(rates, capacity):
    """The history of a server with `capacity` that is offered each of `rates` for a second."""
    lines, heard = [Mark("load began", 0), Mark("arrivals stopped", 1000 * len(rates))], 0
    sale = TrafficGenerator(seed=1, number=1, tag="T", business_date=20261123).pay(Service.CREDIT)
    for due in (1000 * (at + n / rate) for at, rate in enumerate(rates) for n in range(rate)):
        key, heard = str(due), max(due, heard) + 1000 / capacity
        lines.append(Intent(key, key, due, due, sale))
        lines.append(ResultRecord(key, key, Result.OK, due, due, heard, 1, ""))
    return lines


@pytest.mark.parametrize("name", ["replay", "table"])
@pytest.mark.parametrize(
    ("peak_s", "capacity", "reached"), [(6, 10, False), (60, 16, False), (60, 20, True)]
)
def test_traffic_files_rate_counts_as_reached_only_if_its_peak_is_served(
    name, peak_s, capacity, reached
):
    """A load test from a traffic file must serve the file's peak, not just its average rate."""
    rates = 10 * [1] + peak_s * [20] + 90 * [1]
    shape = tuple(each / 20 for each in rates) if name == "table" else (1.0,)
    history, profile = (
        gathered(queued(rates, capacity)),
        Profile(name, "", 20, len(rates), 1, shape),
    )
    assert (served_share(history, profile) >= 0.9) is reached


def test_rate_table_peak_too_short_to_hold_a_request_does_not_count_as_missed():
    """A peak in a rate file that is too brief for even one request does not count as missed."""
    profile = Profile("table", "", 2, 10, 1, (0.5, 1, 0.5), (0, 0.51, 0.52))
    assert served_share(gathered(queued(10 * [1], 100)), profile) == 1


@pytest.mark.parametrize("result", [Result.OK, Result.REFUSED])
def test_timed_out_request_counts_as_one_error_whatever_its_final_outcome(result):
    *lines, last = queued([10], 100)
    resolved = describe_resolution(result, None)
    lines.append(structs.replace(last, result=Result.UNKNOWN))
    lines.append(structs.replace(last, result=result, heard_ms=60_000, resolved=resolved))
    figures = measure(gathered(lines))
    assert error_percent(figures) == 10
    assert "1 timed out" in summarise(figures)


def test_load_test_applies_a_threshold_to_declined_payments():
    results = 9 * OK + [Result.DECLINED]
    assert ruling(results, max_declined_percent=10) is Ruling.PASS
    assert ruling(results, max_declined_percent=9) is Ruling.FAIL


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--web --seed 2 --max-gap-ms 5", "--seed, --max-downtime-ms cannot be used with --web"),
        (
            "--web --seed 2 --max-downtime-ms 5",
            "--seed, --max-downtime-ms cannot be used with --web",
        ),
        ("--web --profile day", "--profile cannot be used with --web"),
        ("--web-port 9000", "--web-port needs --web"),
        ("--rate nan", "expected a number"),
        ("--rate 1 --peak 2", "only --profile burst"),
        ("--html .", "not a writable file"),
        ("--profile ramp --rate 9 --peak 5", "below its --peak"),
        ("--min-rate 5", "needs --profile ramp"),
        ("--speed 2", "needs --replay"),
        ("--replay a.csv --rate 5", "--rate cannot be used with --replay"),
        ("--web --verify", "--verify cannot be used with --web"),
        ("--processes 2 --terminals 1", "more workers than terminals"),
    ],
)
def test_load_command_refuses_an_option_that_would_have_no_effect(cli_harness, arguments, message):
    done = cli_harness.run("load", *arguments.split())
    assert done.exit_code == 2
    assert message in done.output


def test_preflight_check_names_the_cause_of_a_certificate_problem(fake_api, tmp_path):
    for name in ("own", "other"):
        certificates.create(tmp_path / name, find("one-site-3node"))
    (node,) = tmp_path.glob("own/**/a1/certificate.pem")
    pem, ca = node.read_bytes(), node.with_name("cluster-ca.pem").read_bytes()
    server = grpc.server(ThreadPoolExecutor(1))
    tls = grpc.ssl_server_credentials([(pem, pem)], ca, require_client_auth=True)
    nodes = [f"127.0.0.1:{free_port()}", f"127.0.0.1:{server.add_secure_port('127.0.0.1:0', tls)}"]
    server.start()
    try:
        assert certificate_problem(f"{tmp_path}/own/gateway", nodes) == ""
        assert "requires a client certificate; set KESSAI_TLS" in certificate_problem("", nodes)
        assert "does not trust" in certificate_problem(f"{tmp_path}/other/gateway", nodes)
        assert "typo/certificate.pem" in certificate_problem(f"{tmp_path}/typo", nodes)
        assert certificate_problem("", fake_api.endpoints) == ""
    finally:
        server.stop(None)


# --- real Locust processes ------------------------------------------------------------------------

FILES = ("--csv", "out", "--html", "out.html")
WORKERS = pytest.param(2, marks=pytest.mark.soak)


@contextmanager
def running(command, folder):
    with (folder / "stdout").open("w") as out, (folder / "stderr").open("w") as err:
        process = subprocess.Popen(
            command, cwd=folder, stdout=out, stderr=err, start_new_session=True
        )
    try:
        yield process
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
        print((folder / "stderr").read_text())


def locust(fake_api, folder, workers, *options):
    (folder / "sales.py").write_text(
        "from loadtest.load.locustfile import Service, Terminal\n"
        "class Sales(Terminal):\n"
        "    tasks = [lambda self: self.pay(Service.CREDIT)]\n"
    )
    command = [sys.executable, "-m", "locust", "-f", "sales.py", "--headless", "--only-summary"]
    command += ["--host", fake_api.endpoints[0], "-u", "4", "-r", "4", "--pace", "50ms", *options]
    if workers:
        port = free_port()
        command += [f"--processes={workers}", "--master-bind-host=127.0.0.1"]
        command += [f"--master-bind-port={port}", f"--master-port={port}"]
    return running(command, folder)


def verdicts(folder):
    return re.findall(r": ((?:ok|failed): .*)", (folder / "stderr").read_text())


def counts_in_files(folder):
    def last_row(name):
        return list(csv.DictReader((folder / name).read_text().splitlines()))[-1]

    page = (folder / "out.html").read_text().rpartition("window.templateArgs = ")[2]
    report, _ = json.JSONDecoder().raw_decode(page)
    return {
        int(last_row("out_stats.csv")["Request Count"]),
        int(last_row("out_stats_history.csv")["Total Request Count"]),
        report["requests_statistics"][-1]["num_requests"],
    }


def refuse(fake_api, after=0):
    settle = fake_api.settle

    def refusing(*arguments):
        if len(fake_api.ledger) < after:
            return settle(*arguments)
        fake_api.received.append(arguments[:2])
        raise errors.Refused(errors.rejection_for_fields([FieldProblem("service", "is stopped")]))

    fake_api.settle = refusing


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("workers", [0, WORKERS])
@pytest.mark.parametrize("approvals", [0, pytest.param(5, marks=pytest.mark.soak)])
def test_locust_run_with_refusals_fails_even_under_a_generous_p99_threshold(
    fake_api, tmp_path, workers, approvals
):
    refuse(fake_api, after=approvals)
    with locust(fake_api, tmp_path, workers, "--max-p99-ms", "1m") as process:
        until(lambda: len(fake_api.received) > 12)
        process.send_signal(signal.SIGINT)
        assert process.wait(LIMIT_S) == 1
    (verdict,) = verdicts(tmp_path)
    assert verdict.startswith("failed: p99" if approvals else "failed: no payment was approved")


@pytest.mark.soak
def test_locust_fails_over_to_discovered_nodes_when_given_one_host(fake_api, tmp_path):
    fake_api.lists_nodes = True
    with locust(fake_api, tmp_path, 0):
        until(lambda: len(fake_api.ledger) > 8)
        fake_api.stop(0)
        fake_api.leader = 2
        before = len(fake_api.ledger)
        until(lambda: len(fake_api.ledger) > before + 20)


@pytest.mark.soak
@pytest.mark.parametrize("option", ["--users=0", "--max-p99-ms=0.001"])
def test_locust_exits_1_if_it_sends_no_request_or_exceeds_a_threshold(fake_api, tmp_path, option):
    with locust(fake_api, tmp_path, 0, "-t", "1", option) as process:
        assert process.wait(LIMIT_S) == 1
    assert verdicts(tmp_path)[0].startswith("failed")


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("workers", [0, WORKERS])
def test_an_unreadable_certificate_ends_locust_at_once(fake_api, tmp_path, monkeypatch, workers):
    monkeypatch.setenv("KESSAI_TLS", "typo")
    with locust(fake_api, tmp_path, workers) as process:
        assert process.wait(LIMIT_S) == 2
    assert "cannot load the certificate typo" in (tmp_path / "stderr").read_text()


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("workers", [0, WORKERS])
@pytest.mark.parametrize(
    "end", ["SIGINT", *(pytest.param(e, marks=pytest.mark.soak) for e in ("SIGTERM", "time"))]
)
def test_locusts_outputs_include_the_requests_in_flight_at_the_end(
    fake_api, tmp_path, workers, end
):
    options = ("-t", "3") if end == "time" else ()
    with locust(fake_api, tmp_path, workers, *FILES, "--json-file", "out", *options) as process:
        until(lambda: len(fake_api.ledger) > 8)
        fake_api.leader = None
        until(lambda: len({key for _, key in fake_api.received[:]}) == len(fake_api.ledger) + 4)
        if end == "time":
            until(lambda: "limit reached" in (tmp_path / "stderr").read_text())
        else:
            os.killpg(process.pid, signal.Signals[end])
        time.sleep(1)  # the outage outlasts Locust's own wait for its workers
        fake_api.leader = 0
        assert process.wait(LIMIT_S) == 0
    sent = len({key for _, key in fake_api.received})
    assert counts_in_files(tmp_path) == {sent}
    assert sum(e["num_requests"] for e in json.loads((tmp_path / "out.json").read_text())) == sent
    (verdict,) = verdicts(tmp_path)
    assert f"0 of {sent} requests failed" in verdict
    assert "Traceback" not in (tmp_path / "stderr").read_text()


@pytest.mark.soak
def test_requests_cut_off_by_locusts_stop_timeout_count_as_failures(fake_api, tmp_path):
    fake_api.leader = None
    with locust(fake_api, tmp_path, 0, "-t", "2", "--stop-timeout", "1", *FILES) as process:
        assert process.wait(LIMIT_S) == 1
    assert counts_in_files(tmp_path) == {4}


@pytest.mark.soak
def test_lost_locust_worker_fails_the_run(fake_api, tmp_path):
    """A Locust load test exits 1 and reports missing results if a worker process is killed."""
    with locust(fake_api, tmp_path, 2, "--stop-timeout", "1") as process:
        until(lambda: len(fake_api.ledger) > 20)
        psutil.Process(process.pid).children()[0].kill()
        process.send_signal(signal.SIGINT)
        assert process.wait(LIMIT_S) == 1
    assert "missing from 1 worker" in verdicts(tmp_path)[0]


@pytest.mark.soak(ci=True)
def test_load_fails_when_every_payment_is_refused(cli_harness):
    refuse(cli_harness.api)
    done = cli_harness.run("load", *FEW, "--duration", "1200ms", "--max-p99-ms", "1m", "--json")
    assert done.exit_code == 1
    assert re.search(r"p99 latency +no payment completed .* failed\n", done.stderr)
    assert " s, on average " in done.stderr
    rates = [int(each) for each in re.findall(r" s +(\d+)/s", done.stderr)]
    assert rates
    assert sum(rates) <= json.loads(done.stdout)["outcomes"]["inquiries"]


@pytest.mark.soak
@pytest.mark.parametrize("outage", [False, True])
def test_interrupted_load_reports_the_same_request_count_in_every_output(cli_harness, outage):
    with running(
        load_command(cli_harness, *FEW, *FILES, "--duration", "10m", "--json"), cli_harness.home
    ) as process:
        until(lambda: len(cli_harness.api.ledger) > 30)
        cli_harness.api.leader = None if outage else 0
        until(lambda: len(cli_harness.api.received) > (600 if outage else 60))
        process.send_signal(signal.SIGINT)
        assert process.wait(LIMIT_S) == 130
    result = json.loads((cli_harness.home / "stdout").read_text())
    assert (
        counts_in_files(cli_harness.home)
        == {result["requests"]}
        == {sum(result["outcomes"].values())}
    )
    assert f"{result['requests']:,} requests: " in (cli_harness.home / "stderr").read_text()
    assert bool(result["outcomes"]["never sent"]) is outage


@pytest.mark.soak
def test_load_with_the_web_ui_writes_the_requested_report_files(cli_harness):
    port = free_port()
    command = load_command(cli_harness, "--web", f"--web-port={port}", "--duration=90", *FILES)
    with running(command, cli_harness.home) as process:
        until(lambda: is_serving_http(port))
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/") as page:
            assert b'"run_time": 90' in page.read()
        form = b"user_count=5&spawn_rate=5&pace=0.1&max_p99_ms=60000"
        urllib.request.urlopen(f"http://127.0.0.1:{port}/swarm", form).close()
        until(lambda: len(cli_harness.api.ledger) > 10)
        process.send_signal(signal.SIGINT)
        assert process.wait(LIMIT_S) == 0
    (count,) = counts_in_files(cli_harness.home)
    assert f"0 of {count} requests failed" in verdicts(cli_harness.home)[0]
