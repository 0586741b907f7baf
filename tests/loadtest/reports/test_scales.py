"""Charts that are compared share their scales."""

import re
from dataclasses import replace

import pytest

from deploy.topology import find
from loadtest.drills.verdict import record
from loadtest.reports.build import build
from loadtest.reports.load_charts import chart_over_time, on_shared_scales
from loadtest.reports.scales import share_scales
from loadtest.review import demo_report
from loadtest.review.demo import DemoResult, DemoSystem
from loadtest.review.scenarios import LEADER
from tests.loadtest.invented_runs import Sent, judge_load, sales
from tests.loadtest.review.results import IMPACT
from tests.loadtest.sample_drill import write_sample_drill

pytestmark = pytest.mark.soak(ci=True)


@pytest.fixture(scope="module")
def reports(tmp_path_factory):
    """Return the report of a longer, busier and slower drill, and that of the sample drill."""
    quick = build(record.read(write_sample_drill(tmp_path_factory.mktemp("run"))))
    seconds = tuple(replace(second, p99_ms=90_000) for second in quick.timeline.seconds)
    timeline = replace(quick.timeline, length_s=60, meant=900, seconds=seconds)
    plot = replace(quick.latency_plot, max_exponent=quick.latency_plot.max_exponent + 2)
    return replace(quick, timeline=timeline, latency_plot=plot), quick


def test_every_timeline_of_the_demo_has_the_same_axes(reports, tmp_path):
    topology = find("legacy-2node")
    old, new = (DemoSystem("s", topology, {"leader": IMPACT}, (report,)) for report in reports)
    demo_report.write(DemoResult(old, new, (LEADER,), 40), tmp_path, tmp_path / "demo.html")
    page = (tmp_path / "demo.html").read_text(encoding="utf-8")
    timelines = re.findall(r'<figure class="wide timeline".*?</figure>', page, re.S)
    ticks = [re.findall(r">([\d,]+(?: m?s)?)</text>", timeline) for timeline in timelines]
    assert ticks == [ticks[0]] * 4
    assert {"60", "100 s"} <= set(ticks[0])
    assert "end of this run" in timelines[1]


def test_latency_plots_keep_their_own_part_of_a_shared_axis(reports):
    slow, quick = (share_scales(report, reports).latency_plot for report in reports)
    assert list(slow.decades()) == list(quick.decades())
    top, height = quick.frame_percent
    assert (top, top + height) == pytest.approx((list(quick.decades())[-3][0], 100), abs=0.01)


def test_last_leader_of_the_shorter_run_ends_with_that_run(reports):
    quick = reports[1]
    assert share_scales(quick, reports).timeline.reigns[-1].until_s == quick.timeline.length_s


def test_load_test_and_its_baseline_have_the_same_axes(tmp_path):
    runs = sales(), [Sent(20 * n, 2000) for n in range(500)]
    charts = [chart_over_time(judge_load(tmp_path, requests).over_time) for requests in runs]
    quick, slow = on_shared_scales(*charts)
    assert quick.panels[0].top == slow.panels[0].top >= 50
    assert quick.panels[1].decades == slow.panels[1].decades == (1, 4)
