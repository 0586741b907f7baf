"""Drills, load tests and capacity tests judge the same measurements alike."""

import asyncio
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace as changed

from loadtest.checkers import Verdict
from loadtest.client.services import Service
from loadtest.drills.definition.thresholds import Thresholds
from loadtest.drills.verdict.acquirer_metrics import count_expected_undecided
from loadtest.drills.verdict.checks import Measurements
from loadtest.drills.verdict.result import RunSummary, compute_verdict
from loadtest.evidence.events import Healed, Injected
from loadtest.evidence.ruling import Ruling
from loadtest.load.meter import Meter
from loadtest.verdicts.checks import check_finding, compare
from loadtest.verdicts.decide import rule
from loadtest.verdicts.metrics import Metric
from tests.loadtest.drills.test_acquirer_metrics import CARDS_SILENT, LEADER_KILLED, evidence_of
from tests.loadtest.drills.test_verdict import PASSED, figures

NO_RESULT = (replace(PASSED[0], verdict=Verdict.UNKNOWN), *PASSED[1:])


def rulings(changes, findings=PASSED, p99_ms=None):
    measured = replace(figures(), **changes)
    limits = Thresholds(max_p99_ms=p99_ms)
    checks = list_checks(measured, limits, None)
    checks += [*list_undecided_checks(measured, limits), *map(check_finding, findings)]
    measurements = Measurements(measured, RunSummary(), findings)
    drill = compute_verdict(Thresholds(p99_ms=p99_ms), measurements)
    return {drill.ruling, rule(checks)}


@pytest.mark.parametrize(
    ("changes", "findings", "p99_ms", "ruling"),
    [
        ({}, PASSED, 10, Ruling.PASS),
        ({"undecided": 9}, PASSED, None, Ruling.FAIL),
        ({"slots": 20, "unserved": 10}, PASSED, None, Ruling.FAIL),
        ({"payments": 0, "payments_approved": 0}, PASSED, None, Ruling.FAIL),
        ({}, NO_RESULT, None, Ruling.INCONCLUSIVE),
        ({}, NO_RESULT, 9, Ruling.FAIL),
    ],
)
def test_drill_and_load_test_get_the_same_verdict(changes, findings, p99_ms, ruling):
    assert rulings(changes, findings, p99_ms) == {ruling}


@given(
    st.dictionaries(
        st.sampled_from(["undecided", "refused", "unserved", "failed"]), st.integers(0, 20)
    )
)
def test_default_limits_agree_for_any_count_of_errors(errors):
    assert len(rulings({"slots": 1000, **errors})) == 1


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
        meter.count(history.intents[0].request, history.heard[0], 1)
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
        meter.count(history.intents[0].request, changed(history.heard[0], **times), 0)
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
    assert count_expected_undecided(evidence, events, counts_failover) == expected
