"""Downtime, latency, throughput and totals come from real payments."""

import math
import random

import pytest

from loadtest.client.history import Intent, Mark, Result, ResultRecord, Unsent, gathered
from loadtest.client.request import Call, Request, Type
from loadtest.evidence.downtime import longest_downtime
from loadtest.evidence.metrics import measure, resumed
from loadtest.evidence.payments import Payment


def request(due_ms, ended_ms, result=Result.OK, *, again=False, code="", **fields):
    sent = Request("M", "T", 20261123, int(due_ms), **{"type": Type.SALE, **fields})
    ask = f"T/{due_ms}"
    return [
        Intent(ask, sent.key, due_ms, due_ms, sent, again),
        ResultRecord(ask, sent.key, result, due_ms, due_ms, ended_ms, 1, "a1", code=code),
    ]


def history(*requests):
    """A run of ten seconds."""
    marks = [Mark("load began", 0), Mark("arrivals stopped", 10_000)]
    return gathered([*marks, *(line for lines in requests for line in lines)])


def test_refusals_are_downtime_until_a_payment_completes():
    refused = [request(at, at + 1, Result.REFUSED) for at in range(2_000, 5_000, 100)]
    figures = measure(history(request(0, 40), *refused, request(5_000, 5_040)))
    assert (figures.longest_gap_ms, figures.longest_gap_at_ms) == (3_040, 2_000)
    assert (figures.p50_ms, figures.payments, figures.payments_per_s) == (40, 2, 0.2)


@pytest.mark.parametrize(
    "other",
    [
        {"type": Type.REVERSAL},
        {"type": Type.ADVICE},
        {"type": Type.BALANCE},
        {"call": Call.CLOSE},
        {"again": True},
    ],
)
def test_successful_requests_other_than_new_payments_do_not_end_an_outage(other):
    run = history(request(1_000, 1_001, Result.REFUSED), request(5_000, 5_010, **other))
    figures = measure(run)
    assert figures.longest_gap_ms == 9_000
    assert (figures.payments, figures.payments_approved, figures.payments_per_s) == (0, 0, 0)
    assert resumed(run, 2_000) is None


def test_request_counts_by_outcome_add_up_to_the_number_of_requests():
    requests = [request(at, at + 5, result) for at, result in enumerate(Result)]
    figures = measure(history(*requests, [Unsent("T", 1)]))
    assert list(figures.outcomes.values()) == [1] * 8
    assert figures.slots == 8


def test_downtime_agrees_with_a_count_of_every_millisecond():
    """On random histories, the downtime calculation matches a brute-force count."""
    draw = random.Random(1)
    for _ in range(500):
        payments = []
        for due in draw.choices(range(60), k=draw.randrange(8)):
            result = draw.choice([Result.OK, Result.OK, Result.REFUSED, Result.UNKNOWN])
            ended = math.inf if result is Result.UNKNOWN else due + draw.randint(1, 15)
            payments.append(Payment(due, ended, result))
        longest = down = 0
        for now in range(10, 50):
            if any(each.completed and each.ended_ms == now for each in payments):
                down = 0
            if down or any(each.due_ms <= now < each.ended_ms for each in payments):
                down += 1
            longest = max(longest, down)
        assert longest_downtime(payments, 10, 50)[0] == longest, payments
