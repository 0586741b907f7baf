"""The backlog of a load test, which does not know when its fault began."""

import pytest
from click.testing import CliRunner

from loadtest.cli.load import load
from loadtest.client.history import Result
from loadtest.drills.verdict.verify import verify
from loadtest.evidence.ruling import Ruling
from loadtest.reports.load_text import conclude_load_test
from loadtest.reports.tiles import list_load_tiles
from loadtest.verdicts.metrics import Metric
from tests.loadtest.invented_runs import FAULT, judge_drill, judge_load, list_misses, sales

pytestmark = pytest.mark.soak(ci=True)

MISSED = (Metric.BACKLOG, "")


@pytest.mark.parametrize(
    "requests",
    [sales(), sales(range(20, 31, 2), wait_ms=2000), sales(range(60, 100, 2), wait_ms=2000)],
    ids=["none", "cleared", "ongoing"],
)
def test_backlog_is_that_of_a_drill_with_the_same_requests(tmp_path, requests):
    result = judge_load(tmp_path, requests)
    assert result.ruling is Ruling.PASS
    drill = judge_drill(requests, logged=FAULT).backlog
    assert result.backlog.longest_ms == pytest.approx(drill.longest_ms, abs=20)
    assert result.backlog.final_wait_ms == drill.final_wait_ms
    assert ("backlog" in conclude_load_test(result).en) is (drill.longest_ms > 1000)
    assert verify(tmp_path).holds


@pytest.mark.parametrize("first", [0, 50])
def test_limit_is_met_at_its_value_and_missed_below_it(tmp_path, first):
    requests = sales(range(first, first + 11, 2), wait_ms=2000)
    assert list_misses(judge_load(tmp_path / "met", requests, "--max-backlog-ms=3000")) == []
    missed = judge_load(tmp_path / "missed", requests, "--max-backlog-ms=2999")
    assert list_misses(missed) == [MISSED]
    assert [tile.value for tile in list_load_tiles(missed) if tile.is_bad] == ["3,000 ms"]


@pytest.mark.parametrize(
    "requests",
    [[], sales(range(100), result=Result.REFUSED), sales(range(10, 100), wait_ms=2000)],
    ids=["no data", "only errors", "never cleared"],
)
def test_any_limit_is_missed(tmp_path, requests):
    result = judge_load(tmp_path, requests, "--max-backlog-ms=60000")
    assert result.ruling is Ruling.FAIL
    assert MISSED in list_misses(result)


def test_backlog_of_the_generator_is_inconclusive(tmp_path):
    requests = sales([30], wait_ms=2000, late_ms=1980)
    assert judge_load(tmp_path, requests, "--max-backlog-ms=500").ruling is Ruling.INCONCLUSIVE


def test_ramp_refuses_the_limit(tmp_path):
    system = tmp_path / "system.py"
    system.write_text("def pay(payment): ...\n")
    options = [f"--system={system}", "--profile=ramp", "--max-backlog-ms=500"]
    result = CliRunner().invoke(load, options)
    assert result.exit_code == 2
    assert "--max-backlog-ms cannot be used with a ramp" in result.output
