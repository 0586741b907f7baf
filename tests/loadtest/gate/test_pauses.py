"""A pause of the generator is named beside the downtime that it caused."""

import pytest

from loadtest.client.history import Stall
from loadtest.drills.verdict.verify import verify
from loadtest.evidence.ruling import Ruling
from loadtest.reports import load_test
from tests.loadtest.invented_runs import Sent, judge_drill, judge_load, sales

# Nothing completes from second 3 to second 7.
WITH_OUTAGE = [
    Sent(each.due_ms, 7_000 - each.due_ms) if 3_000 <= each.due_ms < 7_000 else each
    for each in sales()
]


def test_passing_load_names_the_pause_in_both_languages(tmp_path):
    run, page = tmp_path / "run", tmp_path / "page.html"
    result = judge_load(run, WITH_OUTAGE, extra=[Stall(3_000, 3_900)])
    assert (result.ruling, result.paused_ms) == (Ruling.PASS, 3_900)
    (warning,) = result.warnings
    assert "3,900 ms" in warning
    load_test.write(load_test.read(run), page)
    assert page.read_text().count(warning) == 1
    assert "3,900 ms は、負荷生成側" in page.read_text()
    assert verify(run).holds


def test_drill_names_the_pause():
    verdict = judge_drill(WITH_OUTAGE, extra=[Stall(3_000, 3_900)])
    assert verdict.paused_ms == 3_900
    assert "3,900 ms" in verdict.warnings[0]


@pytest.mark.parametrize(
    ("requests", "stalls"),
    [
        pytest.param(WITH_OUTAGE, [], id="no pause"),
        pytest.param(WITH_OUTAGE, [Stall(7_100, 2_800)], id="at another time"),
        pytest.param(WITH_OUTAGE, [Stall(3_000, 1_500)] * 2, id="short, in two processes"),
        pytest.param(sales(), [Stall(0, 9_000)], id="no outage"),
    ],
)
def test_downtime_that_no_pause_explains_has_no_warning(tmp_path, requests, stalls):
    result = judge_load(tmp_path, requests, extra=stalls)
    assert (result.paused_ms, result.warnings) == (0, ())
