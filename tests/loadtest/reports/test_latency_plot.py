"""The plot of every request, and the report of a load test."""

import json
import tarfile
import tracemalloc
from dataclasses import fields, replace
from pathlib import Path

import pytest
from click.testing import CliRunner

from loadtest.cli.report import report as report_command
from loadtest.client.history import Result, StoredHistory, gathered
from loadtest.client.scratch.disk import DiskScratch
from loadtest.drills.verdict import record
from loadtest.evidence.breakdown import break_down
from loadtest.reports import page
from loadtest.reports.build import build
from loadtest.reports.compare import compare
from loadtest.reports.latency_plot import (
    COLUMNS,
    EMPTY,
    FAILED,
    ROWS,
    LatencyPlot,
    PlotColumn,
    plot_latency,
)
from tests.loadtest import sample_drill
from tests.loadtest.timed_history import timed_history

PAGE_BYTES_MAX = 200_000


@pytest.fixture(scope="module")
def drill_report(tmp_path_factory):
    return build(record.read(sample_drill.write_sample_drill(tmp_path_factory.mktemp("drill"))))


def render(report, **changes):
    return page.html(compare([replace(report, **changes)]))


def cells(plot, above_row):
    return [
        (number, column, mark)
        for number, row in enumerate(plot.rows[:above_row])
        for column, mark in enumerate(row)
        if mark != EMPTY
    ]


def test_latency_plot_shows_a_single_slow_or_failed_request_as_a_separate_dot():
    odd = {2500: {"network_ms": 310}, 4000: {"network_ms": 96, "result": Result.REFUSED}}
    plot = plot_latency(timed_history(rate=1000, terminals=999, change=odd.get), 1000.0, 6000.0)
    assert (plot.requests, plot.min_exponent, plot.max_exponent) == (5000, 0, 3)
    assert cells(plot, 40) == [(10, COLUMNS // 2, "1"), (19, COLUMNS * 4 // 5, FAILED)]
    assert plot.path(FAILED) == "M192 19h0"
    assert plot.path("2") == f"M0 45h{COLUMNS - 1}"


def test_faults_that_start_together_share_a_plot_label():
    plot = LatencyPlot(1, 100.0, 0, 1, ())
    assert plot.group_starts([50.0, 10.0, 10.1, 12.0]) == {10.0: 1, 10.1: 1, 12.0: 1, 50.0: 2}


def test_empty_request_history_has_no_latency_plot():
    assert plot_latency(gathered([]), 0.0, 1000.0) is None


@pytest.mark.soak(ci=True)
def test_drill_report_marks_its_fault_in_the_plot(drill_report):
    plot = drill_report.latency_plot
    figure = render(drill_report).partition('<figure class="scatter" ')[2].partition("</figure>")[0]
    assert f'<line x1="{plot.x_percent(sample_drill.KILLED_MS / 1000)}%"' in figure
    assert "a1" in figure
    assert plot.path("1") in figure


def test_keys_and_node_names_are_html_escaped(drill_report):
    history = timed_history(change=lambda at: {"stages": None, "endpoint": "<img src=x>"})
    html = render(drill_report, latency_breakdown=break_down(history, 1000.0))
    assert "&lt;img src=x&gt;" in html
    assert "<img" not in html


def test_report_page_size_is_bounded_for_the_least_compressible_latency_plot(drill_report):
    plot = LatencyPlot(10**9, 60.0, 0, 4, ("12" * (COLUMNS // 2),) * ROWS)
    full = tuple(PlotColumn(number, 10**6, 10**6, 9999.0) for number in range(COLUMNS))
    plot = replace(plot, columns=full)
    assert len(render(drill_report, latency_plot=plot).encode()) < PAGE_BYTES_MAX


@pytest.mark.soak
def test_report_of_a_million_requests_shows_an_outlier_within_the_size_limit(
    drill_report, tmp_path
):
    outlier = {500_000: {"network_ms": 900}}
    made = timed_history(rate=1000, terminals=1000, seconds=1000, change=outlier.get)
    parts = {each.name: getattr(made, each.name) for each in fields(made)}
    history = StoredHistory(**parts, scratch=DiskScratch(tmp_path, 1_000_000))  # as in a load test
    tracemalloc.start()
    try:
        plot, breakdown = plot_latency(history, 1000.0, 1_001_000.0), break_down(history, 1000.0)
        peak_bytes = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert plot.requests == breakdown.overall.requests == 1_000_000
    assert cells(plot, 40) == [(0, COLUMNS // 2, "1")]
    assert breakdown.slowest[0].key == "key-500000"
    assert peak_bytes < 5_000_000
    html = render(drill_report, latency_plot=plot, latency_breakdown=breakdown)
    assert len(html.encode()) < PAGE_BYTES_MAX


@pytest.mark.parametrize("number", [2, 3])
def test_report_of_older_load_test_evidence_shows_stage_timings_as_not_reported(tmp_path, number):
    folder, out = tmp_path / "evidence", tmp_path / "report.html"
    folder.mkdir()
    with tarfile.open(Path(__file__).parents[1] / f"gate/load-evidence-{number}.tar.xz") as archive:
        for member in archive:
            (folder / member.name).write_bytes(archive.extractfile(member).read())
    done = CliRunner().invoke(report_command, [str(folder), "--out", str(out)])
    assert done.exit_code == 0, done.output
    assert "not reported" in out.read_text()
    report = json.loads(out.with_suffix(".json").read_text())["report"]
    assert report["latency_breakdown"]["overall"]["stages_ms"]["commit"] is None
    assert report["latency_plot"]["requests"] == report["result"]["requests"]
    assert CliRunner().invoke(report_command, [str(folder)] * 2).exit_code == 2


def test_path_draws_each_run_of_cells_where_its_row_has_it():
    plot = LatencyPlot(6, 1.0, 0, 1, (".11..1.1", "..1"))
    assert plot.path("1") == "M1 0h1m3 0h0m2 0h0M2 1h0"


def test_column_has_the_count_the_failures_and_the_exact_latency_of_its_slowest_request():
    odd = {2500: {"network_ms": 310}, 4000: {"network_ms": 96, "result": Result.REFUSED}}
    history = timed_history(rate=1000, terminals=999, change=odd.get)
    plot = plot_latency(history, 1000.0, 6000.0)
    slowest = max(plot.columns, key=lambda column: column.slowest_ms)
    assert slowest.number == COLUMNS // 2
    assert slowest.slowest_ms == pytest.approx(
        max(e.heard_ms - e.intended_ms for e in history.heard)
    )
    assert sum(column.requests for column in plot.columns) == 5000
    assert [column.number for column in plot.columns if column.failed] == [COLUMNS * 4 // 5]
