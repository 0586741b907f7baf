"""A load test's page and its lines in the terminal tell each outage with its cause."""

import pytest

from loadtest.cli.output import load_verdict_lines
from loadtest.evidence.cluster_events import CLUSTER_EVENTS, ClusterEvents
from loadtest.evidence.cluster_health import CLUSTER_HEALTH, ClusterHealth, ClusterState
from loadtest.reports import load_test
from loadtest.runs.seal import write_json
from tests.deploy.operations.invented_events import SITES, command, event, site_loss
from tests.loadtest.invented_runs import Sent, judge_load

pytestmark = pytest.mark.soak(ci=True)

SITE_LOSS = [command(4000, "kill", "e1, a1, a2, a3, ca"), *site_loss(4000, 4700, "a1", "b1")]


def report_on(tmp_path, events):
    """Return the report and the page of a load whose requests stall from 4 s to 4.9 s."""
    run = tmp_path / "run"
    run.mkdir()
    before = ClusterState("in sync", revision=1, active_site="a", leader="a1")
    write_json(run / CLUSTER_HEALTH, ClusterHealth(before, ClusterState("in sync", revision=2)))
    if events is not None:
        write_json(run / CLUSTER_EVENTS, ClusterEvents(SITES, tuple(events)))
    waits_ms = {at_ms: 4900 - at_ms for at_ms in range(4000, 4900, 100)}
    judge_load(run, [Sent(at, wait_ms=waits_ms.get(at, 20)) for at in range(0, 10_000, 100)])
    report = load_test.read(run)
    load_test.write(report, tmp_path / "report.html")
    return report, (tmp_path / "report.html").read_text(encoding="utf-8")


def test_site_loss_is_told_with_the_downtime_that_the_terminals_saw(tmp_path):
    report, page = report_on(tmp_path, SITE_LOSS)
    (outage,) = report.result.outage_account.outages
    assert (outage.began_ms, outage.downtime_ms) == (4000, 900)
    assert "killed all of site a" in load_verdict_lines(report.result)[0]
    for text in ("killed all of site a", "サイト a 全体", "only one site", 'class="mode_degraded"'):
        assert text in page
    assert "in-sync sets changed" not in page


@pytest.mark.parametrize("events", [None, [event(-1000, "a1", "serving")]])
def test_run_without_events_or_without_outages_has_no_story(tmp_path, events):
    assert 'id="story"' not in report_on(tmp_path, events)[1]


def test_events_that_no_longer_reach_back_to_the_start_are_called_incomplete(tmp_path):
    report, page = report_on(tmp_path, [event(5000 + n, "a1", "set-change") for n in range(500)])
    assert not report.result.outage_account.is_complete
    assert "may be missing" in page


def test_names_in_events_stay_text(tmp_path):
    page = report_on(tmp_path, [command(4000, "kill", "a1, <i>x</i>")])[1]
    assert "&lt;i&gt;x" in page
    assert "<i>x" not in page
