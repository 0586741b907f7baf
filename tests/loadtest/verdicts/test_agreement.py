"""Drills, load tests and capacity tests judge the same measurements alike."""

import asyncio
import random
from dataclasses import replace

import pytest
from msgspec.structs import replace as changed

from loadtest.client.history import Result, Unsent
from loadtest.client.services import Service
from loadtest.drills.definition.thresholds import Thresholds
from loadtest.drills.verdict.intentions import with_intentions
from loadtest.evidence.events import Healed, Injected
from loadtest.evidence.metrics import tally
from loadtest.evidence.ruling import Ruling
from loadtest.load.meter import Meter
from loadtest.verdicts.checks import compare
from loadtest.verdicts.decide import rule
from loadtest.verdicts.metrics import SHARED_LIMITS, Metric
from tests.loadtest.drills.test_acquirer_metrics import CARDS_SILENT, LEADER_KILLED, evidence_of
from tests.loadtest.invented_runs import (
    END_MS,
    Sent,
    judge_checked_load,
    judge_drill,
    list_misses,
    sales,
)

OUTCOMES = [
    {"result": Result.DECLINED, "response_code": "51"},
    {"result": Result.DECLINED, "response_code": "91"},
    {"result": Result.DECLINED, "response_code": "05", "request": {"card_token": "t-DECLINE05"}},
    {"result": Result.REFUSED},
    {"result": Result.REFUSED, "record": {"reason": "SERVICE_RESTRICTED"}},
    {"result": Result.REVERSED},
    {"result": Result.UNKNOWN},
    {"result": None},
    {"has_timed_out": True},
    {"is_repeat": True},
    {"wait_ms": 900, "late_ms": 880},
]
TIMES_MS, COUNTS = [10, 600, 5_000], [0, 2, 50]
OPTIONS = {name: TIMES_MS if name.endswith("_ms") else COUNTS for name in SHARED_LIMITS}
OPTIONS["max_backlog_ms"] = TIMES_MS
OTHER_LIMITS = {
    "failed": COUNTS,
    "unserved": COUNTS,
    "undecided_percent": COUNTS,
    "steady_p50_ms": TIMES_MS,
    "refund.max_p99_ms": TIMES_MS,
    "credit.max_error_percent": COUNTS,
    "sale.max_declined_percent": COUNTS,
}
SEEDS = range(40)


def draw_run(seed):
    """Return the requests of a run, its unsent ones, and its limits."""
    draw = random.Random(seed)
    names = 3 * ["credit sale"] + ["credit refund", "e_money sale", "e_money balance"]
    odd_share = draw.choice([0, 0.02, 0.02, 0.3, 1])
    outcomes = draw.sample(OUTCOMES, draw.choice([1, 3, len(OUTCOMES)]))
    stalled_from_ms, stall_ms = draw.randrange(END_MS), draw.choice([0, 0, 500, 3_000])
    requests = []
    for due_ms in sorted(draw.sample(range(END_MS), draw.choice([5, 60, 60]))):
        sent = Sent(due_ms, draw.randint(5, 40), draw.choice(names))
        if 0 <= due_ms - stalled_from_ms < stall_ms:
            sent = replace(sent, wait_ms=sent.wait_ms + stalled_from_ms + stall_ms - due_ms)
        is_odd = draw.random() < odd_share
        requests.append(replace(sent, **draw.choice(outcomes)) if is_odd else sent)
    unsent = [Unsent("T0", draw.choice([1, 20]))] if draw.random() < 0.2 else []
    choices = OPTIONS | OTHER_LIMITS
    chosen = draw.sample(sorted(choices), draw.randrange(5))
    return requests, unsent, {name: draw.choice(choices[name]) for name in chosen}


def judge_both(requests, unsent, limits):
    """Return the results of `load` with these limits as options, and of a drill without a fault."""
    options = [
        f"--{name.replace('_', '-')}={limit}" if name in OPTIONS else f"--limit={name}={limit}"
        for name, limit in limits.items()
    ]
    keys = (f"{'by_type.' if '.' in name else ''}{name} = {limits[name]}" for name in limits)
    load = judge_checked_load(requests, *options, extra=unsent)
    return load, judge_drill(requests, "\n".join(keys), extra=unsent)


def list_checks(result):
    """Return the checks by their key, apart from that of a drill's steps."""
    return {e.key: e for e in result.measured_checks if e.metric is not Metric.FAILED_STEPS}


def test_drill_and_load_test_get_the_same_figures_checks_and_ruling():
    rulings, missed = set(), set()
    for seed in SEEDS:
        load, drill = judge_both(*draw_run(seed))
        for name in ("figures", "total", "by_type", "over_time", "backlog", "ruling"):
            assert getattr(load, name) == getattr(drill, name), f"{name} of seed {seed}"
        assert list_checks(load) == list_checks(drill), f"seed {seed}"
        rulings.add(load.ruling)
        missed.update(metric for metric, _ in list_misses(load))
    assert rulings == set(Ruling)
    assert missed >= {Metric.ERROR_PERCENT, Metric.SERVED_SHARE, Metric.BACKLOG, Metric.UNSENT}


def test_healthy_history_meets_a_backlog_limit_in_both():
    load, drill = judge_both(sales(), [], {"max_backlog_ms": 600})
    assert load.ruling is drill.ruling is Ruling.PASS
    assert load.backlog.cleared_ms == drill.backlog.cleared_ms == 20


@pytest.mark.parametrize(
    ("results", "missed"),
    [
        ([], {Metric.APPROVED}),
        ([Result.DECLINED], {Metric.APPROVED, Metric.ERROR_PERCENT}),
        (
            [Result.REFUSED],
            {Metric.APPROVED, Metric.ERROR_PERCENT, Metric.SERVED_SHARE, Metric.FINAL_OUTAGES},
        ),
    ],
    ids=["no data", "only declines", "only refusals"],
)
def test_both_fail_without_an_approval(results, missed):
    requests = [Sent(100 * n, result=result) for n in range(100) for result in results]
    for result in judge_both(requests, [], {}):
        assert result.ruling is Ruling.FAIL
        assert {metric for metric, _ in list_misses(result)} == missed


@pytest.mark.parametrize("result", [Result.UNKNOWN, Result.REVERSED, None])
def test_both_fail_with_only_errors_however_many_are_allowed(result):
    limits = {"max_error_percent": 100, "max_p99_ms": 9_000, "max_downtime_ms": 99_000}
    for judged in judge_both(sales(range(100), result=result), [], limits):
        missed = {metric for metric, _ in list_misses(judged)}
        assert missed >= {Metric.APPROVED, Metric.P99, Metric.DOWNTIME, Metric.FINAL_OUTAGES}


def test_nothing_passes_without_data():
    assert rule([]) is Ruling.INCONCLUSIVE
    assert {rule([compare(metric, None, 0)]) for metric in Metric} == {Ruling.FAIL}


@pytest.mark.parametrize(
    ("code", "is_served"), [("00", True), ("51", True), ("91", False), ("68", False)]
)
def test_live_throughput_counts_only_real_decisions(code, is_served):
    history = evidence_of((Service.CREDIT, 1, 2, code)).history

    async def count():
        meter = Meter(0, lambda line: None)
        meter.count(history.intents[0].request, history.heard[0])
        return meter.take_progress(waiting=0, unknown=0)

    second = asyncio.run(count())
    assert (second.rate > 0, second.undecided) == (is_served, int(not is_served))


@pytest.mark.parametrize(("late_ms", "slow_ms", "overdue"), [(0, 3000, 0), (1500, 5, 1)])
def test_live_progress_counts_a_late_start_as_overdue_but_not_a_slow_answer(
    late_ms, slow_ms, overdue
):
    history = evidence_of((Service.CREDIT, 1, 2, "00")).history
    times = {"intended_ms": 0, "sent_ms": late_ms, "heard_ms": late_ms + slow_ms}

    async def count():
        meter = Meter(0, lambda line: None)
        meter.count(history.intents[0].request, changed(history.heard[0], **times))
        return meter.take_progress(waiting=0, unknown=0)

    assert asyncio.run(count()).overdue == overdue


@pytest.mark.parametrize(
    ("events", "counts_failover", "expected"),
    [
        ([CARDS_SILENT], False, 2),
        ([CARDS_SILENT, Healed(1, "cards", at_ms=12_000)], False, 1),
        ([Injected(0, "cut-acquirer-line", ("a1",), at_ms=10_000)], False, 3),
        ([LEADER_KILLED], False, 0),
        ([LEADER_KILLED], True, 3),
    ],
)
def test_drill_expects_only_the_declines_that_it_provoked(events, counts_failover, expected):
    cards = [(Service.CREDIT, at_ms, at_ms + 5, "91") for at_ms in (5_000, 11_000, 30_000)]
    evidence = evidence_of(*cards, (Service.J_DEBIT, 11_000, 11_005, "91"))
    thresholds = Thresholds(failover_declines=9 if counts_failover else None)
    history = with_intentions(evidence.history, thresholds, events, evidence.acquirers)
    assert tally(history).intended_undecided == expected
