"""`kessai report` puts a user's old and new system side by side."""

import json
import re
from dataclasses import replace
from types import SimpleNamespace

import msgspec
import pytest

from deploy.bilingual import same
from deploy.incident.model import Collected
from deploy.topology import find
from loadtest.drills.definition.thresholds import Thresholds
from loadtest.drills.incident_entries import read_drills
from loadtest.drills.verdict import record
from loadtest.drills.verdict.evaluation import evaluate_folder
from loadtest.drills.verdict.verify import verify
from loadtest.evidence import bundle
from loadtest.evidence.charges import CHARGES
from loadtest.evidence.downtime import DowntimeEnd
from loadtest.evidence.ruling import Ruling
from loadtest.reports import page
from loadtest.reports.build import build
from loadtest.reports.charts import Chart
from loadtest.reports.cutover import compare_systems, list_timelines
from loadtest.reports.verdict_text import describe_verdict
from tests.compatibility.command_line import kessai
from tests.loadtest.verdicts.archives import unpack


@pytest.fixture(scope="module")
def runs(tmp_path_factory):
    return unpack("7", tmp_path_factory.mktemp("runs"))


@pytest.fixture(scope="module")
def old(runs):
    return build(record.read(runs / "own-duplicates"))


@pytest.fixture(scope="module")
def new(runs):
    return build(record.read(runs / "own-pass"))


def overview(*reports):
    return page.html(compare_systems(reports)).partition("<article")[0].partition("<main")[2]


def conclusion(*reports):
    return re.search(r'class="verdict (\w+)"', overview(*reports))[1]


@pytest.mark.soak(ci=True)
def test_command_shows_both_systems_in_one_row_with_both_timelines(runs, tmp_path):
    kessai("report", runs / "own-duplicates", runs / "own-pass", "--out", tmp_path / "page.html")
    comparison = json.loads((tmp_path / "page.json").read_text())["comparison"]
    (line,) = comparison["lines"]
    assert comparison["columns"] == ["old", "new"]
    assert [(cell["lost"], cell["doubled"]) for cell in line["cells"]] == [(0, 20), (0, 0)]
    top = (tmp_path / "page.html").read_text().partition("<article")[0]
    assert top.count('class="wide timeline"') == 2
    assert ("20 duplicate charges" in top, "have the right charge" in top) == (True, True)


def test_conclusion_is_that_of_the_second_system(old, new):
    assert (conclusion(old, new), conclusion(new, old)) == ("pass", "fail")
    assert compare_systems([new, old]).renewal.worse


@pytest.mark.parametrize("ending", [DowntimeEnd.REPAIR, DowntimeEnd.ITSELF])
def test_conclusion_says_if_the_new_system_needed_the_repair(old, new, ending):
    new = replace(new, outcome=replace(new.outcome, gap_ended=ending))
    sentence = compare_systems([old, new]).renewal.sentence.en
    assert "no lost payments or duplicate charges" in sentence
    assert ("only after the repair" in sentence) == (ending is DowntimeEnd.REPAIR)
    assert "did worse" not in sentence
    assert "did worse" in compare_systems([new, old]).renewal.sentence.en


def test_verdict_says_that_a_frozen_server_needed_the_repair(runs):
    folder = runs / "own-pass"
    verdict = evaluate_folder(folder, record.read_drill(folder).thresholds)
    assert (verdict.ruling, verdict.course.needed_repair) == ("fail", True)
    assert "only after the repair" in describe_verdict(verdict).en
    assert evaluate_folder(folder, Thresholds(resumed_ms=7000)).ruling == "pass"


def test_both_timelines_have_the_same_scales(old, new):
    burst = replace(new.timeline.seconds[0], settled=9000, p99_ms=90_000.0)
    new = replace(new, timeline=replace(new.timeline, seconds=(burst,)))
    first, second = (
        Chart(each) for _, each in list_timelines(compare_systems([old, new]).lines[0])
    )
    assert (first.highest, first.decades) == (second.highest, second.decades)
    assert first.highest >= 9000


def test_new_system_does_not_pass_a_drill_that_it_did_not_run(old, new):
    assert conclusion(old, replace(old, name="partition"), new) == "inconclusive"


def test_files_of_one_name_are_kept_apart_and_runs_of_one_file_are_grouped(old, new):
    assert len(compare_systems([old, replace(new, system="old")]).columns) == 2
    assert compare_systems([old, old]).columns == ("old",)


def test_three_systems_and_a_cluster_get_a_column_each(old, new, drill_report):
    assert overview(old, new, drill_report).count('class="wide timeline"') == 3


def test_runs_at_different_rates_get_a_warning(old, new):
    assert not compare_systems([old, new]).renewal.notes
    assert "differ in rate" in overview(old, replace(new, rate=5))


def test_worst_run_is_drawn_on_the_longer_time_axis(old, new):
    longer = replace(new, timeline=replace(new.timeline, length_s=99))
    passed = replace(new, system="old", own_system=old.own_system)
    (line,) = compare_systems([passed, old, longer]).lines
    drawn = [(report.ruling, timeline.length_s) for report, timeline in list_timelines(line)]
    assert drawn == [(Ruling.FAIL, 99), (Ruling.PASS, 99)]


def test_users_text_stays_text(old, new):
    text = "<script>{0}{x}"
    file = msgspec.structs.replace(old.own_system, path=text)
    html = page.html(
        compare_systems([replace(old, system=text, title=same(text), own_system=file), new])
    )
    assert text not in html
    assert "&lt;script&gt;{0}{x}" in html


def test_page_shows_nothing_that_only_a_cluster_has(new):
    html = page.html(compare_systems([new])).partition("<main")[2]
    assert [
        word for word in ("epoch", "copies_min", "node&#39;s queue", "Leader") if word in html
    ] == []


def test_edited_charges_are_found_after_resealing(tmp_path):
    folder = unpack("7", tmp_path) / "own-pass"
    (folder / CHARGES).write_text((folder / CHARGES).read_text().partition("\n")[2])
    bundle.seal(folder, bundle.read_manifest(folder))
    assert not verify(folder).holds


def test_incident_timeline_of_a_cluster_skips_these_drills(runs):
    collected = Collected()
    read_drills(runs, find("renewed-3node"), SimpleNamespace(since_ms=0), collected)
    assert [gap for gap in collected.gaps if "own-" in repr(gap)] == []
