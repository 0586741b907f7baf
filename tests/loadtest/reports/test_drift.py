"""A load test's report shows how latency and memory changed over the run."""

import json

from msgspec.structs import replace

from loadtest.bench import generated_run, verdict
from loadtest.client.history import Intent, Result, ResultRecord, gathered
from loadtest.reports.drift import MAX_INTERVALS, measure_drift
from tests.loadtest.timed_history import QUIET

SALE = generated_run.build_request(0)


def payments(latencies_ms):
    for due_ms, latency_ms in latencies_ms.items():
        call = f"T/{due_ms}"
        yield Intent(call, call, due_ms, due_ms, SALE)
        yield ResultRecord(call, call, Result.OK, due_ms, due_ms, due_ms + latency_ms, 1, "a1")


def test_each_interval_with_payments_has_its_own_percentiles():
    latencies_ms = {-5: 999, 0: 3, 1: 1, 9_999: 2, 20_000: 40, 20_001: 90, 20_002: 30}
    drift = measure_drift(gathered(list(payments(latencies_ms))), 0, 30_000)
    assert drift.p50_ms == ((5, 2), (25, 40))
    assert drift.p99_ms == ((5, 3), (25, 90))
    assert len(list(drift.panels())) == 1


def test_memory_chart_begins_with_the_process_that_grew_most_in_a_night():
    steady = {"a1": 900, "a2": 900, "a3": 900}
    samples = [
        replace(QUIET, at_ms=60_000 * minute, memory_mib=steady | {"b1": 100 + minute})
        for minute in range(480)
    ]
    (panel,) = measure_drift(gathered(samples), 0, 480 * 60_000).panels()
    line = panel.lines[0]
    assert (line.label.en, line.series[0][1], line.series[-1][1]) == ("b1", 107, 579)
    assert len(line.series) == MAX_INTERVALS


def test_short_run_has_no_drift():
    assert measure_drift(gathered(list(payments({0: 1}))), 0, 19_000) is None


def test_report_has_the_drift_in_its_page_and_its_json(tmp_path, monkeypatch):
    for module in (generated_run, verdict):
        monkeypatch.setattr(module, "RATE", 40)  # two intervals of 10 s need only 800 requests
    generated_run.write_history(tmp_path, 800)
    verdict._run_steps(tmp_path, 800, ["verdict", "report"])
    drift = json.loads((tmp_path / "report.json").read_text())["report"]["drift"]
    (_, before_ms), (_, paused_ms) = drift["p99_ms"]
    assert before_ms < 50 < 1_000 < paused_ms
    page = (tmp_path / "report.html").read_text()
    assert f"{before_ms:,.0f} ms → {paused_ms:,.0f} ms" in page
    assert "100 MiB → 100 MiB" in page
