"""Only delay that was in a request's way is taken out of its latency."""

import dataclasses
import random

import pytest
from msgspec.structs import replace

from kessai_client.stages import NodeStages
from loadtest.client.history import CoreWait, GeneratorSample
from loadtest.evidence.delay import MeasuredDelay
from loadtest.evidence.ruling import Ruling
from loadtest.evidence.usage import Limit, Usage
from loadtest.runs.core_waits import ThreadTime, estimate_in_path_ms, estimate_in_silence_ms
from loadtest.verdicts.text import describe_source
from tests.loadtest.invented_runs import Sent, judge_drill
from tests.loadtest.timed_history import HEALTHY, IDLE, sample_at, sampled, timed_history

CROWDED = replace(IDLE, busy_share=0.95, waits=(CoreWait(0, 1000, 400, 2000, 600, 40),))
"""A machine that a high rate fills by itself."""

QUICK = NodeStages("a1", 0.5, 1, 0.1, 0.8, 0)


def test_waits_side_by_side_do_not_add_up():
    thread = ThreadTime(ran_ms=10, waited_ms=15, turns=100)
    assert estimate_in_path_ms([thread] * 9, 50) == pytest.approx(30)


def test_waits_of_mostly_idle_threads_do_add_up():
    assert estimate_in_path_ms([ThreadTime(1, 4, 3)] * 3, 50) == 12


def test_stall_counts_whole_in_a_path_and_in_a_silence():
    stalled = ThreadTime(ran_ms=0, waited_ms=400, turns=1)
    assert estimate_in_path_ms([stalled], 50) == estimate_in_silence_ms(stalled) == 400
    assert estimate_in_silence_ms(ThreadTime(20, 400, turns=200)) > 350  # a burst followed it


def test_thread_that_refuses_retries_hardly_puts_off_a_failover_but_a_starved_one_does():
    assert estimate_in_silence_ms(ThreadTime(ran_ms=30, waited_ms=15, turns=300)) < 1
    assert estimate_in_silence_ms(ThreadTime(ran_ms=6, waited_ms=44, turns=3)) == 44


@pytest.mark.parametrize("seed", range(20))
def test_estimates_never_exceed_the_waits_or_the_time(seed):
    draw = random.Random(seed)
    threads = [
        ThreadTime(draw.uniform(0, 50), draw.choice([0, draw.uniform(0, 90)]), draw.randrange(300))
        for _ in range(draw.randrange(10))
    ]
    waits_ms = [thread.waited_ms for thread in threads]
    assert 0 <= estimate_in_path_ms(threads, 50) <= min(sum(waits_ms), max([50, *waits_ms])) + 1e-9
    assert all(0 <= estimate_in_silence_ms(thread) <= thread.waited_ms for thread in threads)


def shorten(history, machine=CROWDED):
    """Return a late request's response time, and that time without its delay."""
    history = sampled(history, machine)
    record = history.heard[len(history.heard) * 9 // 10 + 3]
    took_ms = record.heard_ms - record.sent_ms
    return took_ms, took_ms - sum(MeasuredDelay(history).of_response(record))


def after_two_seconds(stages):
    return lambda due_ms: stages if due_ms >= 2000 else HEALTHY


@pytest.mark.parametrize(
    "history",
    [
        timed_history(after_two_seconds(NodeStages("a1", 5, 30, 20, 48, 0))),
        timed_history(after_two_seconds(NodeStages("a1", 40, 100, 1, 2, 98))),
        timed_history(after_two_seconds(NodeStages("a1", 200, 3, 0.5, 2, 0.8))),
        timed_history(change=lambda due_ms: due_ms >= 2000 and {"network_ms": 100}),
    ],
    ids=["disk", "link between sites", "acquirer", "terminals' link"],
)
def test_time_in_a_disk_or_a_link_is_not_a_lack_of_cpu_time(history):
    took_ms, undelayed_ms = shorten(history)
    assert undelayed_ms > 0.9 * took_ms


def test_time_that_a_lucky_request_escapes_is_excused_by_the_share_of_waits():
    lagging = NodeStages("a1", 70, 25, 4, 3, 1, lag_ms=15)
    history = timed_history(lambda due_ms: lagging if due_ms % 100 else HEALTHY)
    took_ms, undelayed_ms = shorten(history)
    assert undelayed_ms == pytest.approx(0.4 * took_ms, abs=5)
    assert shorten(history, IDLE) == (took_ms, took_ms)


def with_backlog(growth_ms_per_s):
    def stages(due_ms):
        return replace(HEALTHY, queue_ms=growth_ms_per_s * due_ms / 1000, lag_ms=5)

    return timed_history(stages, rate=20, terminals=200, seconds=8)


def test_backlog_that_waits_for_a_core_built_up_is_excused():
    took_ms, undelayed_ms = shorten(with_backlog(100))
    assert took_ms > 600
    assert undelayed_ms < 100


@pytest.mark.parametrize(
    "machine",
    [
        replace(CROWDED, busy_share=0.5),
        replace(CROWDED, waits=(CoreWait(0, 1000, 10, 20, 10, 1),)),
    ],
    ids=["idle cores", "too few waits"],
)
def test_backlog_of_a_slow_server_is_not(machine):
    took_ms, undelayed_ms = shorten(with_backlog(100), machine)
    assert undelayed_ms > 0.85 * took_ms


@pytest.mark.parametrize(("wait", "excused_ms"), [((400, 2000, 600, 40), 20), ((400, 2000), 200)])
def test_silence_is_excused_by_few_waits_unless_its_evidence_is_older(wait, excused_ms):
    history = sampled(timed_history(), replace(CROWDED, waits=(CoreWait(0, 1000, *wait),)))
    assert MeasuredDelay(history).of_outage(2000, 2500).machine_ms == pytest.approx(excused_ms)


@pytest.mark.parametrize(("others_share", "is_advised"), [(0.01, False), (0.15, True)])
def test_advice_to_stop_other_programs_needs_some_that_worked(others_share, is_advised):
    usage = dataclasses.replace(Usage(0.3, 5, 2, 0.95, 0, 0.9, {}), others_share=others_share)
    assert ("other programs" in describe_source(Limit.MACHINE, usage)) is is_advised


def in_one_second(due_ms):
    return 2700 <= due_ms < 4000


@pytest.mark.parametrize(
    "history",
    [
        timed_history(
            change=lambda due: due >= 1990 and {"network_ms": 240 if in_one_second(due) else 200},
            seconds=12,
        ),
        timed_history(
            lambda due: (
                HEALTHY
                if due < 1990
                else NodeStages("a1", 100 + 40 * in_one_second(due), 100, 1, 98, 2)
            ),
            seconds=12,
        ),
    ],
    ids=["link", "disk"],
)
def test_one_second_of_jitter_does_not_turn_a_timer_into_a_backlog_for_good(history):
    took_ms, undelayed_ms = shorten(history)
    assert undelayed_ms > 0.9 * took_ms


def judge_outage(outage_ms):
    """Return the verdict on a pause by a timer, with a limit of 0.7 times its length."""
    requests = [
        Sent(
            due,
            3 + (5000 + outage_ms - due if 5000 <= due < 5000 + outage_ms else 0),
            record={"stages": QUICK},
        )
        for due in range(0, 10_000, 5)
    ]
    samples = [sample_at(CROWDED, at) for at in range(1000, 13_000, 1000)]
    extra = [GeneratorSample(5000, 0, 0.3, 1), *samples]
    return judge_drill(requests, f"max_downtime_ms = {0.7 * outage_ms}", extra=extra)


def test_timer_under_250_ms_is_not_excused_either():
    assert judge_outage(400).ruling is Ruling.FAIL
    assert judge_outage(200).ruling is Ruling.FAIL
