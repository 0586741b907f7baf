"""`kessai demo --compare` on invented observations."""

import dataclasses
import json
import re
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from msgspec.structs import replace
from rich.cells import cell_len

from deploy.clusters import ClusterError
from deploy.local.kinds import Kind
from deploy.topology import find
from loadtest.cli.drill import demo_compare
from loadtest.client.history import Result
from loadtest.client.services import OFFERED
from loadtest.drills.runner import DrillResult
from loadtest.drills.steps.replication import AwaitMidCycle
from loadtest.drills.verdict import record
from loadtest.evidence.downtime import DowntimeEnd
from loadtest.evidence.events import ServicesProbed
from loadtest.evidence.repairs import DowntimeParts
from loadtest.evidence.ruling import Ruling
from loadtest.reports.build import build
from loadtest.review import demo
from loadtest.review.demo_report import assumptions
from loadtest.review.plan import Job
from loadtest.review.scenarios import LEADER, SITE, SWITCH
from loadtest.runs.progress import CurrentStep
from tests.compatibility.command_line import kessai
from tests.deploy.web.pages import assert_accessible, browser
from tests.loadtest.review.results import FORCED, IMPACT, OUTAGE
from tests.loadtest.sample_drill import write_sample_drill


@pytest.fixture(scope="module")
def sample(tmp_path_factory):
    evidence = record.read(write_sample_drill(tmp_path_factory.mktemp("evidence") / "run"))
    return evidence, build(evidence)


@pytest.fixture
def runs(sample, monkeypatch, tmp_path):
    """Replace the clusters with observations that a test may change, and collect the drills."""
    evidence, report = sample
    runs = SimpleNamespace(
        old={"leader": replace(IMPACT, downtime_ms=410), "switch": OUTAGE, "site": FORCED},
        new={"leader": IMPACT, "switch": IMPACT, "site": replace(IMPACT, downtime_ms=1500)},
        new_ruling=Ruling.PASS,
        drills=[],
    )

    def run_drill(drill, topology, root, options, reporter):
        runs.drills.append(drill)
        for number in range(1, len(drill.steps) + 2):
            reporter.log("an event")
            reporter.on_step(CurrentStep("a step", number, len(drill.steps)))
        return DrillResult(evidence.verdict, evidence.folder)

    def is_old():
        return runs.drills[-1].topology == "legacy-2node"

    def build_report(_):
        ruling = Ruling.FAIL if is_old() else runs.new_ruling
        drill = runs.drills[-1]
        title = dataclasses.replace(report.title, en=drill.title, ja=drill.title_ja)
        return dataclasses.replace(report, ruling=ruling, folder=drill.topology, title=title)

    monkeypatch.setattr(demo_compare, "STATE", tmp_path)
    monkeypatch.setattr(demo_compare, "enter", Mock())
    monkeypatch.setattr(demo_compare, "run_drill", run_drill)
    monkeypatch.setattr(demo_compare.namespaces, "inside", lambda: True)
    monkeypatch.setattr(record, "read", lambda _: evidence)
    monkeypatch.setattr(demo, "observe", lambda *_: runs.old if is_old() else runs.new)
    monkeypatch.setattr(demo, "build", build_report)
    return runs


def table_of(output):
    body = output.split("-" * 80 + "\n")[1].split("\n\n")[0]
    return [re.split(r"  +", line) for line in body.splitlines()]


def test_output_ends_with_the_table_the_page_and_the_verdict(runs):
    result = kessai("demo", "--compare")
    assert result.exit_code == 0
    assert table_of(result.output) == [
        ["server", "0.41 s", "0.10 s", "0", "0", "7", "7"],
        ["network switch", "until repair", "0.10 s", "0", "0", "0", "7"],
        ["active site", "10.40 s", "1.50 s", "117", "0", "1", "7"],
    ]
    *lines, path, verdict = result.output.splitlines()
    assert len(lines) + 2 <= 30
    assert max(map(len, [*lines, verdict])) <= 80
    assert verdict.startswith("PASS ")
    html = Path(path.split(": ")[1]).read_text(encoding="utf-8")
    assert html.index(">117</td>") < html.index("<svg")


def test_table_has_the_failures_downtime_and_a_note_the_repairs(runs):
    runs.new["site"] = replace(IMPACT, downtime_ms=1310, downtime_parts=DowntimeParts(560, 1310))
    output = kessai("demo", "--compare").output
    assert table_of(output)[2][2] == "0.56 s"
    assert "1.31 s (new)" in output
    site = json.loads(kessai("demo", "--compare", "--json").stdout)["new"]["failures"]["site"]
    assert (site["downtime_ms"], site["downtime_parts"]["failure_ms"]) == (1310, 560)


def test_japanese_table_is_aligned_in_80_columns(runs):
    table = kessai("demo", "--compare", "--lang", "ja").output.split("\n\n")[2]
    assert "稼働系サイト" in table
    assert [cell_len(line) for line in table.splitlines()] == [80] * 6


def test_two_clusters_get_the_same_load_and_lose_their_site_in_mid_cycle(runs):
    kessai("demo", "--compare", "--rate", 35, "--seed", 4)
    old, new = runs.drills
    assert (old.steps, old.load) == (new.steps, new.load)
    assert old.load.rate == 35
    assert old.steps[old.steps.index(SITE.faults[0]) - 1] == AwaitMidCycle()


@pytest.mark.parametrize(
    ("change", "status"),
    [
        ({"downtime_ms": 6000}, 0),
        ({"lost": 1}, 1),
        ({"duplicates": 1}, 1),
        ({"services": 6}, 1),
        ({"ended_by": DowntimeEnd.OPERATORS}, 1),
        ({"ended_by": DowntimeEnd.REPAIR}, 1),
        ({"failed_check": "no leader", "ledgers_checked": False}, 1),
    ],
)
def test_new_system_must_resume_every_service_by_itself_without_loss(runs, change, status):
    runs.new["site"] = replace(IMPACT, **change)
    result = kessai("demo", "--compare", "--json")
    site = json.loads(result.stdout)["new"]["failures"]["site"]
    assert (result.exit_code, site["promise_kept"]) == (status, not status)
    assert (site["lost"] is None) == ("ledgers_checked" in change)


def test_promise_is_not_reported_as_kept_if_the_loss_is_unknown(runs):
    runs.new["site"] = replace(IMPACT, ledgers_checked=False)
    result = kessai("demo", "--compare", "--json")
    assert not json.loads(result.stdout)["new"]["failures"]["site"]["promise_kept"]


@pytest.mark.parametrize(("ruling", "status"), [(Ruling.FAIL, 1), (Ruling.INCONCLUSIVE, 2)])
def test_new_system_must_also_pass_its_drill(runs, ruling, status):
    """The drill's verdict covers what no failure's row shows, such as errors between faults."""
    runs.new_ruling = ruling
    assert kessai("demo", "--compare").exit_code == status


@pytest.mark.parametrize("side", ["old", "new"])
def test_system_without_data_has_no_figures_and_does_not_pass(runs, side):
    getattr(runs, side).clear()
    result = kessai("demo", "--compare")
    assert result.exit_code == 2
    assert [row.count("–") for row in table_of(result.output)] == [3] * 3


@pytest.mark.parametrize(
    ("change", "ruling"),
    [
        (lambda responses: responses, Ruling.PASS),
        (lambda responses: [], Ruling.FAIL),
        (lambda responses: [replace(e, result=Result.REFUSED) for e in responses], Ruling.FAIL),
    ],
    ids=["as recorded", "no responses", "errors only"],
)
def test_verdict_follows_the_recorded_responses(sample, change, ruling):
    evidence, _ = sample
    events = [*evidence.events, ServicesProbed(tuple(map(str, OFFERED)), (), at_ms=11_000)]
    evidence = dataclasses.replace(
        evidence,
        events=sorted(events, key=lambda each: each.at_ms),
        history=dataclasses.replace(evidence.history, heard=change(evidence.history.heard)),
    )
    system = demo.DemoSystem.of([(Job("sample", evidence.topology, 1, (LEADER,)), evidence)])
    assert demo.DemoResult(system, system, (LEADER,), 20).ruling is ruling


@pytest.mark.parametrize("kind", [Kind.PROCESSES, Kind.NETNS])
def test_switch_is_left_out_with_the_reason_if_network_faults_are_unavailable(
    runs, monkeypatch, kind
):
    demo_compare.enter.side_effect = ClusterError("forbidden")
    monkeypatch.setattr(demo_compare.namespaces, "inside", lambda: kind is Kind.NETNS)
    result = kessai("demo", "--compare", "--json")
    assert (result.exit_code, json.loads(result.stdout)["left_out"]) == (0, {"switch": "forbidden"})
    assert [row[0] for row in table_of(result.stderr)] == ["server", "active site"]
    assert "forbidden" in result.stderr
    assert all(each.on is kind and SWITCH.faults[0] not in each.steps for each in runs.drills)


def test_verbose_adds_the_events(runs):
    assert "an event" in kessai("demo", "--compare", "--verbose").output


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        ("--after legacy-2node", "--compare"),
        ("--compare --after legacy-2node", "the same topology"),
        ("--compare --after one-site-3node", "no standby"),
        ("--compare --before nowhere", "nowhere"),
    ],
)
def test_unusable_topology_is_refused_before_any_run(runs, options, cause):
    result = kessai("demo", *options.split())
    assert (result.exit_code, runs.drills) == (3, [])
    assert cause in result.output


def test_assumptions_follow_the_topology():
    old = find("legacy-2node")
    assert re.search("one switch.*every 5 s.*1 of 7.*after 10 s.*network", assumptions(old).en)
    slower = replace(old, operators=replace(old.operators, decide_s=60, network_failures=True))
    assert assumptions(slower).en.endswith("after 60 s.")
    new = assumptions(find("renewed-3node")).en
    assert re.search("two switches.* synchronously.*7 of 7.*automatic", new)


@pytest.mark.soak(ci=True)
def test_page_shows_the_whole_table_and_both_timelines_on_a_phone(runs):
    path = Path(json.loads(kessai("demo", "--compare", "--json").stdout)["page"])
    with browser() as chromium:
        for language in ("en", "ja"):
            page = chromium.new_page()
            page.goto(f"{path.as_uri()}#lang={language}")
            assert_accessible(page)
            assert page.locator("figure.timeline:visible").count() == 2
            table = page.locator(".promises")
            assert table.evaluate("table => table.offsetWidth <= table.parentNode.clientWidth")
