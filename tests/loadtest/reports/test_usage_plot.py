"""The plots of event loop lag and processor time."""

import json
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace as changed

from loadtest.client.history import GeneratorSample, MachineSample, gathered
from loadtest.drills.verdict import record
from loadtest.reports import page
from loadtest.reports.build import build
from loadtest.reports.compare import compare
from loadtest.reports.usage_panels import build_panels
from loadtest.reports.usage_plot import MAX_POINTS, plot_usage
from tests.loadtest.sample_drill import KILLED_MS, write_sample_drill

CORES = {"e1": 0.01, "a1": 0.5, "a2": 0.2, "<i>a3": 0.1, "e2": 0.02}
MACHINE = MachineSample(0.0, 2, 0.7, 0.1, 0.3, 0.25, 0.04, CORES)


def samples(seconds):
    for at_ms in range(1000, 1000 * seconds + 1, 1000):
        yield from (GeneratorSample(at_ms, 0, 0.25, 3.0), changed(MACHINE, at_ms=at_ms))


def test_busiest_processes_are_named_and_the_rest_is_summed():
    plot = plot_usage(gathered(list(samples(2))), 0.0, 2000.0)
    assert list(plot.cluster_cores) == ["a1", "a2", "<i>a3"]
    assert plot.cluster_cores["a1"] == ((0.5, 0.5), (1.5, 0.5))
    assert plot.rest_cores == ((0.5, 0.07), (1.5, 0.07))
    assert (plot.pressure[0][1], plot.others_share[0][1]) == (0.3, 0.1)


@pytest.mark.soak(ci=True)
@given(st.integers(1, 1000), st.floats(0, 1), st.floats(3.5, 1e6))
def test_plot_is_bounded_and_keeps_the_peak_of_any_worker(seconds, share, lag_ms):
    at_ms = 1000 * max(1, round(share * seconds))
    lines = [*samples(seconds), GeneratorSample(at_ms, 1, 0.1, lag_ms)]
    plot = plot_usage(gathered(lines), 0.0, 1000.0 * seconds)
    assert (at_ms / 1000 - 0.5, round(lag_ms, 3)) in plot.lag_ms
    for panel in build_panels(plot):
        assert all(len(e.series) <= MAX_POINTS and e.peak <= panel.top for e in panel.lines)


def test_figures_that_were_not_sampled_have_no_line():
    generator = GeneratorSample(1000.0, 0, 0.25, 3.0)
    remote = plot_usage(gathered([generator]), 0.0, 1000.0)
    assert [len(each.lines) for each in build_panels(remote)] == [1, 1]
    no_pressure = gathered([generator, changed(MACHINE, at_ms=1000.0, pressure=None)])
    *_, machine = build_panels(plot_usage(no_pressure, 0.0, 1000.0))
    assert [each.style for each in machine.lines] == ["others"]
    assert plot_usage(no_pressure, 5000.0, 9000.0) is None


@pytest.mark.parametrize(("seconds", "figures"), [(20, 3), (0, 0)])
def test_drill_report_plots_usage_only_if_its_evidence_has_samples(tmp_path, seconds, figures):
    evidence, found = record.read(write_sample_drill(tmp_path)), gathered(list(samples(seconds)))
    history = replace(evidence.history, generator=found.generator, machine=found.machine)
    report = build(replace(evidence, history=history))
    html = page.html(compare([report]))
    assert html.count('<figure class="scatter usage"') == figures
    fault = f'<line x1="{report.latency_plot.x_percent(KILLED_MS / 1000)}%"'
    assert html.count(fault) == 1 + figures
    assert "<i>a3" not in html
    (line,) = json.loads(page.document(compare([report])))["comparison"]["lines"]
    stored = line["cells"][0]["reports"][0]["usage_plot"]
    assert len(stored["lag_ms"] if stored else ()) == seconds
