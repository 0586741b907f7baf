"""A result says which requests failed, in words that need no knowledge of Kessai."""

from dataclasses import replace

import pytest

from kessai_client.call import describe_resolution
from loadtest.reports import load_test
from loadtest.reports.conclusion import describe_failed_requests
from loadtest.reports.load_text import conclude_load_test
from loadtest.reports.verdict_text import describe_verdict
from loadtest.reports.words import label_resolution
from tests.compatibility.command_line import kessai
from tests.loadtest.invented_runs import Result, judge_drill, judge_load, sales

pytestmark = pytest.mark.soak(ci=True)

TIMED_OUT = sales([7, 8], has_timed_out=True, record={"resolved": "same key: settled now"})


def test_conclusions_count_timeouts_only_if_there_are_any(tmp_path):
    result = judge_load(tmp_path / "slow", TIMED_OUT)
    for conclusion in (conclude_load_test(result), describe_verdict(judge_drill(TIMED_OUT))):
        assert "2 requests (2%) timed out" in conclusion.en
        assert "2 件（2%）" in conclusion.ja
    assert "timed out" not in conclude_load_test(judge_load(tmp_path / "quick", sales())).en


def test_reversals_are_counted_among_the_timeouts(tmp_path):
    figures = judge_load(tmp_path, TIMED_OUT).figures
    (sentence,) = describe_failed_requests(replace(figures, approved=figures.approved - 1))
    assert "1 of those ended in a reversal" in sentence.en


@pytest.mark.parametrize(
    ("result", "limit", "noun"),
    [
        (Result.REFUSED, "max_refused_percent", "the refusal rate"),
        (Result.DECLINED, "max_declined_percent", "the decline rate"),
    ],
)
def test_missed_limit_is_named_by_a_noun(tmp_path, result, limit, noun):
    requests = sales([7], result=result, response_code="05")
    load = judge_load(tmp_path, requests, f"--limit=sale.{limit}=0")
    drill = judge_drill(requests, f"by_type.sale.{limit} = 0")
    for conclusion in (conclude_load_test(load), describe_verdict(drill)):
        assert f"for {noun}" in conclusion.en
        assert ("refused 1 request (1%)" in conclusion.en) is (result is Result.REFUSED)


def test_page_explains_its_error_rate_and_keeps_the_word_peak_for_the_peak(tmp_path):
    judge_load(tmp_path / "run", TIMED_OUT)
    load_test.write(load_test.read(tmp_path / "run"), tmp_path / "page.html")
    page = (tmp_path / "page.html").read_text(encoding="utf-8")
    assert "タイムアウト 2 件、エラー応答 0 件" in page
    assert "settled now" not in page
    assert ">max 20 ms" in page
    assert ">peak " not in page


@pytest.mark.parametrize("prefix", ["", "after the load, "])
@pytest.mark.parametrize("result", [Result.OK, Result.REFUSED])
def test_resolution_is_translated_and_an_unknown_one_is_kept(prefix, result):
    assert "key" not in label_resolution(prefix + describe_resolution(result, None)).ja
    assert label_resolution(prefix + "other").ja == prefix + "other"


def test_report_warns_in_the_terminal_only_of_altered_evidence(tmp_path):
    judge_load(tmp_path / "run", sales())
    command = "report", tmp_path / "run", "--out", tmp_path / "page.html"
    assert "Warning" not in kessai(*command).stderr
    (tmp_path / "run" / "added.txt").write_text("x")
    result = kessai(*command)
    assert result.exit_code == 0
    assert "added.txt" in result.stderr
