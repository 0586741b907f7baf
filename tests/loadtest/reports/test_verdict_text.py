"""A report says only what its evidence supports, and why it has no verdict."""

import json
import re
import tarfile
from dataclasses import replace
from pathlib import Path
from xml.etree import ElementTree

import msgspec
import pytest

from loadtest.checkers import Verdict
from loadtest.client.history import GeneratorSample
from loadtest.drills.definition.drill import Thresholds
from loadtest.drills.verdict import record
from loadtest.drills.verdict.checks import Measurements
from loadtest.drills.verdict.result import compute_verdict
from loadtest.evidence.breakdown import break_down
from loadtest.evidence.events import CapacityMeasured, LoadFitted
from loadtest.evidence.ruling import Ruling
from loadtest.evidence.usage import REMEDIES, Limit
from loadtest.reports import load_test, page
from loadtest.reports.build import build
from loadtest.reports.compare import compare
from loadtest.reports.junit import junit_xml, load_junit_xml
from loadtest.verdicts.text import Check
from tests.loadtest.sample_drill import write_sample_drill
from tests.loadtest.timed_history import timed_history


@pytest.fixture(scope="module")
def evidence(tmp_path_factory):
    return record.read(write_sample_drill(tmp_path_factory.mktemp("drill")))


def with_verdict(evidence, course=None, **changes):
    course = replace(evidence.verdict.course, **(course or {}))
    return replace(evidence, verdict=replace(evidence.verdict, course=course, **changes))


def banner(html):
    return re.search(r'(?s)<p class="verdict.*?</p>', html)[0]


@pytest.mark.parametrize(
    ("limit", "is_sampled", "remedy"),
    [
        (None, True, ""),
        (None, False, "did not record"),
        *((each, True, REMEDIES[each][0]) for each in Limit),
    ],
)
def test_capacity_is_a_lower_bound_unless_the_cluster_was_the_limit(
    evidence, limit, is_sampled, remedy
):
    measured = CapacityMeasured("healthy", "全系", 900, 150, limit is not None, limit)
    generator = (GeneratorSample(1000, 0, 0.5, 3),) if is_sampled else ()
    evidence = replace(evidence, history=replace(evidence.history, generator=generator))
    sentence = build(with_verdict(evidence, {"carried": (measured,)})).sentence
    assert ("at least 900" in sentence.en, "900 件以上" in sentence.ja) == (bool(remedy),) * 2
    assert remedy in sentence.en


@pytest.mark.parametrize("ruling", Ruling)
def test_only_a_passing_run_hides_its_causes_until_asked(evidence, ruling):
    breakdown = break_down(timed_history(change=lambda _: {"network_ms": 300}), 1000.0)
    html = page.html(
        compare([replace(build(evidence), ruling=ruling, latency_breakdown=breakdown)])
    )
    shown = re.sub(r'(?s)<details class="causes">.*?</details>', "", html)
    for text in ("Likely cause", '<span lang="en">cause</span>'):
        assert text in html
        assert (text in shown) is (ruling is not Ruling.PASS)


def test_share_in_the_sentence_is_in_the_table_of_causes(evidence):
    slow = {"network_ms": 300}
    breakdown = break_down(timed_history(change=lambda _: slow), 1000.0)
    report = replace(build(evidence), ruling=Ruling.FAIL, latency_breakdown=breakdown)
    html = page.html(compare([report]))
    (share,) = re.findall(r"explains (\d+%)", html)
    assert f'<td class="num">{share}</td>' in html


def test_inconclusive_drill_shows_its_own_reason(evidence):
    excused = with_verdict(evidence, ruling=Ruling.INCONCLUSIVE, reason="a busy generator")
    assert "a busy generator" in banner(page.html(compare([build(excused)])))


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"reason": "a <busy> generator"}, "a &lt;busy&gt; generator"),
        ({"checks": [{"ruling": "inconclusive", "text": "rate: 17% served"}]}, "rate: 17% served"),
        ({"checks": [], "interrupted": True}, "interrupted"),
    ],
)
def test_inconclusive_load_test_says_why_in_its_banner(tmp_path, changes, reason):
    with tarfile.open(Path(__file__).parents[1] / "gate/load-evidence-3.tar.xz") as archive:
        for member in archive:
            (tmp_path / member.name).write_bytes(archive.extractfile(member).read())
    verdict = tmp_path / "verdict.json"
    stored = json.loads(verdict.read_text())
    verdict.write_text(json.dumps(stored | changes | {"ruling": "inconclusive"}))
    load_test.write(load_test.read(tmp_path), out := tmp_path / "report.html")
    assert reason in banner(out.read_text())


@pytest.fixture
def aborted(evidence):
    """An earlier release's verdict on a drill that never reached its fault."""
    rows = tuple(replace(each, good=False) for each in evidence.verdict.rows if each.limit)
    findings = tuple(replace(each, verdict=Verdict.UNKNOWN) for each in evidence.verdict.findings)
    course = {"unplayed": "no steady <load>"}
    return with_verdict(evidence, course, ruling=Ruling.INCONCLUSIVE, rows=rows, findings=findings)


@pytest.mark.parametrize("runs", [1, 2])
def test_drill_that_never_ran_says_why_and_fails_nothing(aborted, runs):
    html = page.html(compare([build(aborted)] * runs))
    assert "no steady &lt;load&gt;" in banner(html)
    assert not re.search('✗|class="tile bad', html)


def test_inconclusive_drill_names_the_checker_without_a_result(aborted):
    sentence = build(with_verdict(aborted, {"unplayed": ""})).sentence
    assert aborted.verdict.findings[0].checker in sentence.en


def test_junit_gives_the_reason_of_an_inconclusive_drill_and_no_missed_threshold(aborted):
    run = msgspec.to_builtins(aborted.verdict)
    run |= {"reason": "a busy generator", "broken": "", "unplayed": "", "evidence": "here"}
    xml = junit_xml([{"drill": "demo", "elapsed_s": 1.0, "runs": [run]}])
    error = ElementTree.fromstring(xml).find(".//error")
    assert error.get("message") == "a busy generator"
    assert "threshold" not in error.text


@pytest.mark.parametrize("is_ongoing", [True, False])
def test_pass_without_a_threshold_does_not_hide_that_payments_never_resumed(evidence, is_ongoing):
    sample = evidence.verdict
    figures = replace(sample.figures, downtime_ongoing=is_ongoing)
    verdict = compute_verdict(Thresholds(), Measurements(figures, sample.course, sample.findings))
    sentence = build(replace(evidence, verdict=verdict)).sentence
    assert verdict.ruling is Ruling.PASS
    assert ("at least 1.20 s and did not resume" in sentence.en) is is_ongoing


@pytest.mark.parametrize(("played", "is_reduced"), [(20, True), (30, False)])
def test_conclusion_of_a_drill_states_a_reduced_rate(evidence, played, is_reduced):
    report = build(with_verdict(evidence, {"fit": LoadFitted(30, played, 60)}))
    assert ("reduced to 20 requests/s" in banner(page.html(compare([report])))) is is_reduced
    assert ("毎秒 20 件" in report.sentence.ja) is is_reduced


def test_every_junit_problem_has_its_reason_as_text():
    checks = [Check(Ruling.FAIL, "p99: 412 ms"), Check(Ruling.INCONCLUSIVE, "p50: late")]
    not_run = {"drill": "demo", "error": {"message": "no etcd"}}
    roots = map(ElementTree.fromstring, (load_junit_xml(checks), junit_xml([not_run])))
    problems = [each for root in roots for each in root.iterfind(".//testcase/*[@message]")]
    assert [each.text for each in problems] == ["p99: 412 ms", "p50: late", "no etcd"]
