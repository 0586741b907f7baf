"""`kessai load --metrics` counts what the report counts."""

import socket
from collections import Counter

import httpx
import msgspec
import pytest

from deploy.cli.monitoring import PORT_OR_ADDRESS
from loadtest.cli.load_metrics import offer_final_counts, serving_metrics
from loadtest.client.history import Result, Unsent
from loadtest.gate.unfinished import HISTORY
from loadtest.load import live_metrics
from loadtest.load.live_metrics import LoadMetrics
from tests.compatibility.command_line import kessai
from tests.loadtest.invented_runs import (
    Sent,
    draw_requests,
    judge_load,
    list_lines,
    sales,
    write_history,
)
from tests.ports import free_addresses


def add_up(metrics, name, **labels):
    """Return the sum of the samples with this name and these labels, by type of request."""
    sums = Counter()
    for family in metrics.collect():
        for sample in family.samples:
            if sample.name == f"kessai_load_{name}" and labels.items() <= sample.labels.items():
                sums[sample.labels.get("type")] += sample.value
    return sums


def scrape(address):
    return httpx.get(f"http://{address}/metrics", trust_env=False, verify=False, timeout=60).text


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("seed", range(8))
def test_requests_and_errors_by_type_equal_the_reports(tmp_path, seed):
    by_type = judge_load(tmp_path, draw_requests(seed)).by_type
    metrics = LoadMetrics(tmp_path / HISTORY)
    metrics.finish()
    errors = add_up(metrics, "requests_total", result="refused")
    errors += add_up(metrics, "requests_total", result="timed_out")
    errors += add_up(metrics, "requests_total", result="declined")
    assert add_up(metrics, "requests_total") == {n: row.requests for n, row in by_type.items()}
    assert errors == {name: row.errors for name, row in by_type.items() if row.errors}


def test_latency_runs_from_the_scheduled_start_to_the_last_result(tmp_path):
    requests = [
        Sent(0, 1_000, late_ms=900),
        Sent(0, 2_000, has_timed_out=True),
        Sent(0, 4_000, result=Result.REVERSED),
        Sent(0, 8_000, result=Result.REFUSED),
        Sent(0, 16_000, is_repeat=True),
    ]
    write_history(tmp_path, requests, [Unsent("T9", 3)])
    metrics = LoadMetrics(tmp_path / HISTORY)
    assert add_up(metrics, "latency_seconds_sum") == {"credit sale": 7}
    assert add_up(metrics, "unsent_total") == {None: 3}


def test_line_that_is_half_written_is_counted_once_it_is_whole(tmp_path):
    metrics = LoadMetrics(tmp_path / HISTORY)
    assert not add_up(metrics, "requests_total")
    content = msgspec.json.Encoder().encode_lines(list_lines(sales()))
    (tmp_path / HISTORY).write_bytes(content[:-10])
    assert add_up(metrics, "requests_total") == {"credit sale": 99}
    (tmp_path / HISTORY).write_bytes(content)
    assert add_up(metrics, "requests_total") == {"credit sale": 100}


def test_server_asks_for_no_name_and_frees_its_port(tmp_path, monkeypatch):
    monkeypatch.setattr(socket, "getfqdn", lambda *_: pytest.fail("asked DNS"))
    (address,) = free_addresses(1)
    write_history(tmp_path, sales())
    with serving_metrics(address, tmp_path / HISTORY, print):
        assert 'requests_total{result="approved",type="credit sale"} 100' in scrape(address)
    with pytest.raises(httpx.ConnectError):
        scrape(address)


def test_load_waits_for_a_last_scrape_only_if_it_was_scraped(tmp_path, monkeypatch):
    (address,), said = free_addresses(1), []
    with serving_metrics(address, tmp_path / HISTORY, print) as metrics:
        offer_final_counts(metrics, said.append)
        assert not said
        scrape(address)
        assert metrics.wait_for_last_scrape()
    monkeypatch.setattr(live_metrics, "LAST_SCRAPE_WAIT_S", 0)
    with serving_metrics(address, tmp_path / HISTORY, print) as metrics:
        scrape(address)
        offer_final_counts(metrics, said.append)
        assert "no scrape" in said[-1]


def test_port_alone_is_on_loopback():
    assert PORT_OR_ADDRESS.convert("7310", None, None) == "127.0.0.1:7310"
    assert PORT_OR_ADDRESS.convert("127.0.0.2:7310", None, None) == "127.0.0.2:7310"


@pytest.mark.parametrize("address", ["0", "70000", "port", "127.0.0.1:"])
def test_invalid_address_is_a_usage_error(address):
    result = kessai("load", "--metrics", address)
    assert result.exit_code == 2
    assert "--metrics" in result.stderr
