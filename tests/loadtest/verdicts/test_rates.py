"""Every rate must be reached: that of a load test, and each one of a drill."""

from dataclasses import replace

import pytest
from msgspec.structs import replace as changed

from loadtest.client.history import gathered
from loadtest.drills.verdict.rates import list_profile_periods
from loadtest.evidence import events
from loadtest.evidence.events import RateChanged
from loadtest.evidence.metrics import measure
from loadtest.evidence.ruling import Ruling
from loadtest.load.schedule import Profile
from loadtest.verdicts.checks import Status
from loadtest.verdicts.metrics import Metric
from tests.loadtest.invented_runs import (
    FAULT,
    NO_FAULT,
    Sent,
    judge_checked_load,
    judge_drill,
    list_lines,
    list_misses,
    sales,
)

LATE_FAULT = (*NO_FAULT, changed(FAULT[1], at_ms=5_000), *FAULT[2:])


def queue(from_ms, served_per_s):
    """Return 10 sales per second, of which a server handles only so many from `from_ms` on."""
    requests, free_ms = [], 0
    for sent in sales():
        if sent.due_ms >= from_ms:
            free_ms = max(free_ms, sent.due_ms) + 1000 / served_per_s
        requests.append(replace(sent, wait_ms=max(sent.wait_ms, free_ms - sent.due_ms)))
    return requests


def check_rate(result):
    (check,) = (each for each in result.measured_checks if each.metric is Metric.SERVED_SHARE)
    return check.status, check.value


@pytest.mark.parametrize("judge", [judge_checked_load, judge_drill])
def test_run_without_any_limit_fails_if_only_half_of_its_rate_is_served(judge):
    assert check_rate(judge(queue(0, 10))) == (Status.MET, 1)
    result = judge(queue(0, 5))
    assert (result.ruling, check_rate(result)) == (Ruling.FAIL, (Status.MISSED, 20 / 39))


@pytest.mark.parametrize("judge", [judge_checked_load, judge_drill])
def test_rate_that_the_generator_missed_is_inconclusive(judge):
    requests = [replace(sent, late_ms=sent.wait_ms - 20) for sent in queue(0, 5)]
    result = judge(requests)
    assert (result.ruling, check_rate(result)) == (Ruling.INCONCLUSIVE, (Status.DELAYED, 20 / 39))


def test_drill_must_reach_its_rate_before_its_fault_but_not_during_it():
    stalled = [Sent(ms, 8_000 - ms if 5_000 <= ms < 8_000 else 20) for ms in range(0, 10_000, 100)]
    assert check_rate(judge_drill(stalled, logged=LATE_FAULT)) == (Status.MET, 1)
    slow_start = queue(0, 5)[:41] + sales()[41:]
    assert check_rate(judge_drill(slow_start, logged=LATE_FAULT)) == (Status.MISSED, 25 / 41)


def test_drill_must_reach_the_rate_of_each_rate_step():
    logged = [*NO_FAULT, RateChanged(10, at_ms=8_000)]
    assert list_misses(judge_drill(sales(), logged=logged)) == []
    assert check_rate(judge_drill(queue(8_000, 4), logged=logged)) == (Status.MISSED, 4 / 9)


def test_long_but_constant_latency_is_no_missed_rate_in_a_short_steady_state():
    requests = [Sent(due_ms, wait_ms=2_000) for due_ms in range(-3_000, 10_000, 100)]
    assert check_rate(judge_drill(requests, logged=LATE_FAULT)) == (Status.MET, 1)


@pytest.mark.parametrize(
    ("growth", "misses"), [(0.0, []), (0.4, [(Metric.SERVED_SHARE, "")])], ids=["slower", "behind"]
)
def test_system_that_falls_behind_after_its_last_fault_misses_the_rate(growth, misses):
    logged = [*NO_FAULT, events.Injected(0, "handover", ("a1",), lasts=False, at_ms=2_000)]
    requests = [Sent(ms) for ms in range(0, 2_000, 20)]
    requests += [Sent(ms, 300 + growth * (ms - 2_000)) for ms in range(2_000, 10_000, 20)]
    assert list_misses(judge_drill(requests, logged=logged)) == misses


@pytest.mark.parametrize("judge", [judge_checked_load, judge_drill])
@pytest.mark.parametrize(("from_ms", "misses"), [(5_000, []), (9_100, [(Metric.SERVED_SHARE, "")])])
def test_stall_misses_the_rate_only_if_it_outlasts_the_load(judge, from_ms, misses):
    stalled = range(from_ms, from_ms + 4_000)
    requests = [
        Sent(ms, stalled.stop - ms if ms in stalled else 20) for ms in range(0, 10_000, 100)
    ]
    assert list_misses(judge(requests)) == misses


def test_every_peak_of_a_profile_must_be_reached():
    profile = Profile("burst", "", 10, 10, 100, (1.0, 1.0, 0.5, 1.0, 0.5))
    history = gathered(list_lines(sales()))
    periods = list_profile_periods(history, measure(history), profile)
    assert [period[:2] for period in periods] == [(0, 4_000), (6_000, 8_000)]
