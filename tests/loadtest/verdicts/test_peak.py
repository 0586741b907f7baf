"""The peak of a load whose rate varies. The burst has 50 requests/s from 4 s to 6 s, and else 5."""

import json
from dataclasses import replace

import pytest

from loadtest.client.history import Result, Unsent
from loadtest.drills.verdict.verify import verify
from loadtest.evidence import bundle
from loadtest.evidence.ruling import Ruling
from loadtest.load.schedule import Profile
from loadtest.reports.load_text import conclude_load_test
from loadtest.reports.tiles import list_load_tiles
from loadtest.runs.seal import write_json
from loadtest.verdicts.metrics import Metric
from tests.loadtest.invented_runs import MANIFEST, STEADY, Sent, judge_load, sales

pytestmark = pytest.mark.soak(ci=True)

BURST = Profile("table", "", 50, 10, 100, (0.1, 0.1, 1.0, 0.1, 0.1))
QUIET = [Sent(due_ms, 10) for due_ms in range(0, 10_000, 200) if not 4000 <= due_ms < 6000]


def burst(**changes):
    return QUIET + [Sent(due_ms, **changes) for due_ms in range(4000, 6000, 20)]


def test_conclusion_and_tiles_give_the_peak_before_the_mean(tmp_path):
    result = judge_load(tmp_path, burst(wait_ms=15), profile=BURST)
    for sentence in conclude_load_test(result):
        assert sentence.index("50.0") < sentence.index("14.0")
    tiles = {tile.label.en: tile.value for tile in list_load_tiles(result)}
    assert tiles["Requests served at the peak"].startswith("50")
    assert tiles["p99 latency at the peak"] == "15.0 ms"
    assert tiles["Requests served, whole run"].startswith("14")


def test_backlog_that_is_served_after_the_peak_does_not_count(tmp_path):
    peak = judge_load(tmp_path, burst(wait_ms=1000), profile=BURST).peak
    assert (peak.offered_per_s, peak.served_per_s, peak.latency[Metric.P50]) == (50, 25, 1000)


def test_peak_of_only_errors_has_no_latency(tmp_path):
    result = judge_load(tmp_path, burst(result=Result.REFUSED), profile=BURST)
    assert result.ruling is Ruling.FAIL
    assert (result.peak.error_percent, result.peak.latency) == (100, {})
    assert "served 0 of the 50.0" in conclude_load_test(result).en


def test_unsent_requests_do_not_lower_the_offered_peak(tmp_path):
    result = judge_load(tmp_path, QUIET, extra=[Unsent("T0", 100)], profile=BURST)
    assert result.ruling is not Ruling.PASS
    assert (result.peak.offered_per_s, result.peak.error_percent) == (50, 100)


@pytest.mark.parametrize("name", ["table", "replay"])
def test_run_without_requests_fails_and_claims_no_rate(tmp_path, name):
    result = judge_load(tmp_path, [], profile=replace(BURST, name=name))
    assert result.ruling is Ruling.FAIL
    assert "requests/s" not in conclude_load_test(result).en


@pytest.mark.parametrize(
    ("shape", "period"),
    [
        ((0.1, 1, 1, 0.1, 1), (2, 6)),
        ((1, 0.1, 0.1, 1, 1), (6, 10)),
        ((1, 0, 0, 0, 0, 0, 1), (0, 1.429)),
        ((0.1,) * 8 + (0.6, 1, 0.9) + (0.1,) * 9, (4.5, 5.5)),
        ((0.1,) * 9 + (1,) + (0.1,) * 10, (4.5, 5)),
    ],
    ids=["equal rows", "longer second peak", "equal peaks", "short rows", "spike"],
)
def test_peak_is_the_longest_stretch_at_the_highest_rate(tmp_path, shape, period):
    peak = judge_load(tmp_path, burst(), profile=replace(BURST, shape=shape)).peak
    assert (peak.from_s, peak.until_s) == period


def test_peak_of_a_replay_is_found_in_its_requests(tmp_path):
    peak = judge_load(tmp_path, burst(), profile=replace(STEADY, name="replay")).peak
    assert peak.offered_per_s == 50
    assert 3.9 < peak.from_s < peak.until_s <= 6


@pytest.mark.parametrize(
    "profile",
    [STEADY, replace(BURST, name="ramp"), replace(BURST, duration_s=100)],
    ids=["steady", "ramp", "ended early"],
)
def test_load_without_a_peak_reports_none(tmp_path, profile):
    assert judge_load(tmp_path, sales(), profile=profile).peak is None


def test_forged_peak_is_rejected(tmp_path):
    judge_load(tmp_path, burst(), profile=BURST)
    assert verify(tmp_path).holds
    verdict = json.loads((tmp_path / "verdict.json").read_text())
    verdict["peak"]["served_per_s"] = 500
    write_json(tmp_path / "verdict.json", verdict)
    bundle.seal(tmp_path, MANIFEST)
    assert not verify(tmp_path).holds


def test_one_unsent_request_does_not_turn_a_chance_shortfall_into_errors(tmp_path):
    fewer = QUIET + [Sent(due_ms) for due_ms in range(4000, 6000, 25)]
    peak = judge_load(tmp_path, fewer, extra=[Unsent("T0", 1)], profile=BURST).peak
    assert (peak.offered_per_s, peak.error_percent) == (40.5, round(100 / 81, 3))


def test_late_responses_to_earlier_requests_do_not_make_more_served_than_offered(tmp_path):
    requests = [*burst(wait_ms=5), Sent(3900, wait_ms=200)]
    peak = judge_load(tmp_path, requests, profile=BURST).peak
    assert (peak.offered_per_s, peak.served_per_s) == (50, 50)
