"""The metrics and verdict rows of a drill with acquirers."""

import dataclasses
from datetime import UTC, datetime

import pytest
from msgspec.structs import replace

from kessai_client.records import Reply
from loadtest.client.history import Header, History, Intent, Mark, Result, ResultRecord, Stall
from loadtest.client.request import Request
from loadtest.drills.definition.drill import Thresholds
from loadtest.drills.verdict.acquirer_metrics import measure_acquirers
from loadtest.drills.verdict.checks import Measurements
from loadtest.drills.verdict.evaluation import evaluate_run, prepare_run
from loadtest.drills.verdict.result import RunSummary, compute_verdict
from loadtest.evidence.books import AcquirerBooks, BookEntry
from loadtest.evidence.events import Healed, Injected
from loadtest.evidence.ledger import Evidence
from node.ledger.commands import Service, Type
from tests.loadtest.drills.test_verdict import PASSED, figures
from tests.loadtest.sample_acquirers import generate_acquired_sample

CARDS = AcquirerBooks("cards", ("CREDIT",), entries=())
DEBIT = AcquirerBooks("debit", ("J_DEBIT",), entries=())
LEADER_KILLED = Injected(0, "kill", ("a1",), at_ms=10_000)
CARDS_SILENT = Injected(1, "silent-acquirer", ("cards",), at_ms=10_000)


def evidence_of(*payments, acquirers=(CARDS, DEBIT)):
    """Build evidence from (service, sent_ms, heard_ms, code) tuples. Payment N is at terminal TN.

    A code of None is a timeout.
    """
    intents, results = [], []
    for number, (service, sent_ms, heard_ms, code) in enumerate(payments):
        key = f"T{number}"
        request = Request("M", key, 20261226, 1, service=service, type=Type.SALE, amount_minor=100)
        reply = code and Reply(key, 1, code, "", "", 0, None, 0, 1, "")
        result = {None: Result.UNKNOWN, "00": Result.OK}.get(code, Result.DECLINED)
        intents.append(Intent(key, key, sent_ms, sent_ms, request))
        results.append(ResultRecord(key, key, result, sent_ms, sent_ms, heard_ms, 1, "a1", reply))
    history = History((Header("run", 1, 0.0),), tuple(intents), tuple(results), (), ())
    return Evidence(history, (), (), acquirers=acquirers)


def missed(evidence, events, **thresholds):
    """Return the names of the rows that miss their threshold."""
    metrics = measure_acquirers(evidence, events, 0.0)
    limits = Thresholds(**thresholds)
    measured = Measurements(figures(), RunSummary(), PASSED, acquirers=metrics)
    rows = compute_verdict(limits, measured).rows
    return [each.what for each in rows if each.good is False]


def test_payment_counts_as_out_only_if_booked_and_unanswered_at_the_fault():
    def booked(terminal, at_ms):
        at = datetime.fromtimestamp(at_ms / 1000, UTC)
        return BookEntry(terminal, "", "SALE", 100, "00", terminal=terminal, processed_at=at)

    books = replace(CARDS, entries=(booked("T0", 9_910), booked("T1", 9_010), booked("T2", 10_500)))
    evidence = evidence_of(
        (Service.CREDIT, 9_900, 11_000, "00"),
        (Service.CREDIT, 9_000, 9_300, "00"),
        (Service.CREDIT, 9_990, 11_000, "00"),
        (Service.E_MONEY, 9_900, 11_000, "00"),
        acquirers=(books,),
    )
    assert measure_acquirers(evidence, [LEADER_KILLED], 0.0).out_at_fault == 1
    assert not missed(evidence, [LEADER_KILLED], out_at_acquirers=1)
    assert missed(evidence, [LEADER_KILLED], out_at_acquirers=2)
    assert missed(evidence, [], out_at_acquirers=1)


@pytest.mark.parametrize(
    ("payment", "expected"),
    [
        ((Service.J_DEBIT, 9_900, 11_000, "68"), 1),
        ((Service.J_DEBIT, 10_900, 11_000, "91"), 1),
        ((Service.J_DEBIT, 9_900, 11_000, "51"), 0),
        ((Service.J_DEBIT, 1_000, 6_000, "68"), 0),
        ((Service.CREDIT, 9_900, 11_000, "68"), 0),
        ((Service.CREDIT, 30_000, 30_100, "91"), 1),
    ],
)
def test_decline_is_blamed_on_the_failover_only_if_its_acquirer_had_no_fault(payment, expected):
    events = [LEADER_KILLED, CARDS_SILENT, Healed(1, "cards", at_ms=12_000)]
    assert measure_acquirers(evidence_of(payment), events, 0.0).failover_declines == expected
    assert len(missed(evidence_of(payment), events, failover_declines=0)) == expected


@pytest.mark.parametrize(
    ("during", "passes"),
    [([(350, "00")], True), ([(370, "00")], False), ([], False), ([(10, None)], False)],
    ids=["17% slower", "23% slower", "no data", "errors only"],
)
def test_healthy_acquirers_p99_is_compared_with_its_value_before_the_fault(during, passes):
    evidence = evidence_of(
        (Service.J_DEBIT, 1_000, 1_300, "00"),
        (Service.CREDIT, 1_000, 1_300, "00"),
        (Service.CREDIT, 11_000, 16_000, "68"),
        *((Service.J_DEBIT, 11_000, 11_000 + wait_ms, code) for wait_ms, code in during),
    )
    expected = [] if passes else ["acquirer p99 during faults, debit"]
    assert missed(evidence, [CARDS_SILENT], healthy_p99_ratio=1.2) == expected


@pytest.mark.parametrize(("lag_ms", "good"), [(1, False), (900, None)])
def test_acquirers_p99_is_not_missed_for_a_pause_of_the_generator(lag_ms, good):
    evidence = evidence_of((Service.CREDIT, 1_000, 2_000, "00"), acquirers=(CARDS,))
    history = dataclasses.replace(
        evidence.history,
        heard=tuple(replace(each, lag_ms=lag_ms) for each in evidence.history.heard),
        marks=(Mark("load began", 0), Mark("arrivals stopped", 3_000)),
        stalls=(Stall(1_100, lag_ms),),
    )
    evidence = dataclasses.replace(evidence, history=history)
    summary = RunSummary()
    verdict = evaluate_run(prepare_run(Thresholds(acquirer_p99_ms=500), summary, evidence))
    assert [row.good for row in verdict.rows if row.what == "acquirer p50 / p99, cards"] == [good]


def test_healthy_p99_threshold_is_missed_if_every_acquirer_had_a_fault():
    evidence = evidence_of((Service.CREDIT, 1_000, 1_300, "00"), acquirers=(CARDS,))
    assert missed(evidence, [CARDS_SILENT], healthy_p99_ratio=1.2) == ["p99 of a healthy acquirer"]


@pytest.mark.parametrize(
    "threshold", ["out_at_acquirers", "failover_declines", "acquirer_p99_ms", "healthy_p99_ratio"]
)
def test_acquirer_threshold_is_missed_without_acquirers(threshold):
    assert missed(evidence_of(acquirers=()), [LEADER_KILLED], **{threshold: 1}) == ["acquirers"]


@pytest.mark.soak(ci=True)
def test_charge_without_a_sale_fails_a_drill_that_has_no_thresholds(tmp_path):
    evidence = generate_acquired_sample().evidence(tmp_path)
    assert not missed(evidence, [])
    (books,) = evidence.acquirers
    extra = BookEntry("FFFFFFFFF000", "", "SALE", 4_980, "00")
    books = replace(books, entries=(*books.entries, extra))
    evidence = dataclasses.replace(evidence, acquirers=(books,))
    assert measure_acquirers(evidence, [], 0.0).without_sale_minor == 4_980
    assert missed(evidence, []) == ["charges without a sale"]


@pytest.mark.parametrize(
    ("codes", "gap_ms"),
    [("00 00 00 00 00", 1_000), ("91 91 00 00 00", 3_000), ("00 91 91 91 91", 5_000)],
)
def test_gap_between_approvals_lasts_until_an_approval_or_the_repair(codes, gap_ms):
    times = range(11_000, 20_000, 1_000)
    payments = [(Service.CREDIT, at, at, c) for at, c in zip(times, codes.split(), strict=False)]
    payments += [(Service.J_DEBIT, at, at, "00") for at in times]
    events = [LEADER_KILLED, Healed(0, "a1", at_ms=16_000)]
    assert measure_acquirers(evidence_of(*payments), events, 0.0).approval_gap_ms == gap_ms
    assert bool(missed(evidence_of(*payments), events, approval_gap_ms=3_000)) == (gap_ms > 3_000)


def test_gap_between_approvals_is_missed_without_payments_or_faults():
    assert missed(evidence_of(), [LEADER_KILLED], approval_gap_ms=3_000)
    assert missed(evidence_of((Service.CREDIT, 0, 1, "00")), [], approval_gap_ms=3_000)
