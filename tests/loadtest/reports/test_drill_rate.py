"""A drill states its rate and its limits as a load test does."""

from dataclasses import replace

import pytest

from loadtest.client.history import Result, Unsent
from loadtest.reports import page
from loadtest.reports.compare import compare
from loadtest.reports.verdict_text import describe_verdict
from tests.loadtest.invented_runs import judge_drill, sales


@pytest.mark.parametrize(
    ("requests", "extra", "served"),
    [
        (sales(), (), "10.0"),
        (sales()[:60], [Unsent("T0", 40)], "6.0"),
        (sales(range(100), result=Result.REFUSED), (), "0"),
    ],
    ids=["served", "unsent", "only errors"],
)
def test_conclusion_gives_the_served_and_the_offered_rate(requests, extra, served):
    conclusion = describe_verdict(judge_drill(requests, extra=extra))
    assert f"served {served} of the 10.0 requests/s" in conclusion.en
    assert f"10.0 件の要求のうち {served} 件" in conclusion.ja


def test_backlog_of_the_warm_up_does_not_raise_the_served_rate_above_the_offered():
    verdict = judge_drill(sales())
    by_type = {name: replace(each, served_per_s=10.4) for name, each in verdict.by_type.items()}
    assert "served 10.0 of the 10.0" in describe_verdict(replace(verdict, by_type=by_type)).en


@pytest.mark.soak(ci=True)
def test_page_has_the_rate_the_backlog_and_the_limits_before_its_charts(drill_report):
    html = page.html(compare([drill_report]))
    top, _, rest = html.partition('<figure class="wide timeline"')
    for text in ("Requests served", "Time to clear the backlog", '<table class="limits">'):
        assert text in top
    assert "Other figures" in rest


def test_drill_without_requests_claims_no_rate():
    assert "requests/s" not in describe_verdict(judge_drill([])).en
