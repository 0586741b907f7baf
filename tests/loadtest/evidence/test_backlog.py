"""The time until customers were served normally again. The fault is at 2 s, its repair at 6 s."""

from dataclasses import replace

import pytest

from loadtest.client.history import Result
from loadtest.drills.definition.drill import likely_mistakes
from loadtest.evidence.ruling import Ruling
from loadtest.reports.verdict_text import describe_verdict
from loadtest.verdicts.metrics import Metric
from tests.loadtest.invented_runs import FAULT, Sent, judge_drill, list_misses, parse_drill, sales

MISSED = [(Metric.BACKLOG, "")]


def judge(requests, limit_ms=None):
    limit = "" if limit_ms is None else f"max_backlog_ms = {limit_ms}"
    return judge_drill(requests, limit, logged=FAULT)


def test_healthy_drill_has_no_backlog_to_mention():
    verdict = judge(sales(), 20)
    assert verdict.ruling is Ruling.PASS
    assert "backlog" not in describe_verdict(verdict).en


@pytest.mark.parametrize("first", [20, 60], ids=["fault", "repair"])
def test_long_backlog_is_named_and_fails_only_its_own_limit(first):
    requests = sales(range(first, first + 11, 2), wait_ms=2000)
    verdict = judge(requests)
    assert (verdict.ruling, verdict.backlog.cleared_ms) == (Ruling.PASS, 3000)
    assert verdict.figures.longest_gap_ms < 300
    for sentence in describe_verdict(verdict):
        assert "2.0" in sentence
        assert "3.0" in sentence
    assert judge(requests, 3000).ruling is Ruling.PASS
    assert list_misses(judge(requests, 2999)) == MISSED


def test_separate_backlogs_are_not_added_up():
    assert judge(sales([20, 60, 62], wait_ms=500)).backlog.cleared_ms == 700


@pytest.mark.parametrize(("usual_ms", "late_after_ms"), [(20, 250), (200, 400)])
def test_lateness_follows_the_latency_before_the_fault(usual_ms, late_after_ms):
    assert judge(sales(range(20), wait_ms=usual_ms)).backlog.late_after_ms == late_after_ms


def test_backlog_at_the_end_is_named_and_misses_any_limit():
    requests = sales(range(60, 100, 2), wait_ms=2000)
    verdict = judge(requests)
    assert (verdict.ruling, verdict.backlog.final_wait_ms) == (Ruling.PASS, 2000)
    assert "ended with a backlog" in describe_verdict(verdict).en
    assert list_misses(judge(requests, 60_000)) == MISSED


def test_hiccup_in_the_last_moment_counts_as_cleared():
    assert judge(sales([98], wait_ms=400)).backlog.cleared_ms == 400


def test_limit_applies_without_a_fault():
    requests = sales(range(50, 61, 2), wait_ms=2000)
    assert list_misses(judge_drill(requests, "max_backlog_ms = 3000")) == []
    assert list_misses(judge_drill(requests, "max_backlog_ms = 2999")) == MISSED
    assert not list(likely_mistakes(parse_drill("max_backlog_ms = 3000")))


def test_backlog_of_the_generator_is_inconclusive():
    assert judge(sales([30], wait_ms=2000, late_ms=1980), 500).ruling is Ruling.INCONCLUSIVE


def test_backlog_includes_an_outage_of_quick_refusals():
    verdict = judge(sales(range(20, 40), result=Result.REFUSED))
    assert verdict.backlog.cleared_ms == verdict.figures.longest_gap_ms >= 2000


def test_backlog_includes_its_own_outage_even_if_another_was_longer():
    # The repair causes 1 s of refusals, and then late payments for 2 s.
    requests = sales(range(60, 70), result=Result.REFUSED)
    requests[70] = replace(requests[70], wait_ms=2000)
    assert judge(requests).backlog.cleared_ms == 3000
    requests[20:35] = [replace(sent, result=Result.REFUSED) for sent in requests[20:35]]
    assert judge(requests).backlog.cleared_ms == 3000


def test_backlog_has_not_cleared_if_every_payment_after_the_fault_is_late():
    # At this low rate, each payment ends just before the next is due.
    requests = [Sent(due_ms, 20 if due_ms < 2000 else 480) for due_ms in range(0, 10_000, 500)]
    assert list_misses(judge(requests, 1000)) == MISSED
