"""A node logs its payment counts, and the first approval after each return to service."""

import asyncio
import random
from unittest.mock import Mock

import pytest

from kessai_wire.values import Type
from node import telemetry
from node.api.errors import REASONS
from node.ledger.commands import Outcome, Receipt
from node.payment_counts import PaymentCounts


class Node:
    def __init__(self):
        self.logged = []
        callbacks = dict.fromkeys(
            ("status", "fsyncs", "etcd_reachable", "queued", "engine_metrics")
        )
        settings = Mock(acquirers=(), limits=Mock(stage_timing=False))
        built = telemetry.Telemetry(settings, lambda *line: self.logged.append(line), **callbacks)
        self.reporter, self.metrics = built.payments, built.metrics

    def commit(self, index=1, kind=Type.SALE, code="00", outcome=None, replayed=False):
        outcome = outcome or (Outcome.APPROVED if code == "00" else Outcome.DECLINED)
        receipt = Receipt("k", b"", outcome, code, "", "", 0, None, 0, index, "", replayed)
        self.reporter.observe_commit([Mock(command=Mock(type=kind))], [receipt])


def test_only_the_first_new_approval_after_serving_is_logged():
    node = Node()
    node.commit(1)
    node.reporter.observe_event("serving")
    node.commit(2, Type.ORDER)
    node.commit(2, Type.REVERSAL)
    node.commit(3, replayed=True)
    node.commit(3, Type.RESOLVE, "68")
    node.commit(4)
    node.reporter.observe_event("alarm")
    node.commit(5)
    node.reporter.observe_event("serving")
    node.commit(6)
    assert node.logged == [
        ("first-payment", f"committed at index {index}, response code 00") for index in (4, 6)
    ]


def test_each_payment_and_call_is_reported_once():
    node = Node()
    node.commit(outcome=Outcome.PENDING)
    node.commit(kind=Type.RESOLVE)
    node.commit(replayed=True)
    node.commit(code="51")
    node.commit(kind=Type.RESOLVE, code="91")
    for seconds in (0.9, 1.0, 1.1, 30):
        node.metrics.record_reply(1, Outcome.APPROVED, seconds)
    for reason in ("OUTCOME_UNKNOWN", "NO_QUORUM", "OVERLOADED", "NOT_LEADER", "AT_ACQUIRER"):
        node.metrics.record_rejection(reason)
    node.reporter.report()
    node.reporter.report()
    node.commit()
    node.reporter.report()
    counts = [PaymentCounts.parse(message) for _, message in node.logged]
    assert counts == [PaymentCounts(1, 2, 1, 2, 1, 2), PaymentCounts(approved=1)]


def test_counted_rejections_are_reasons_that_the_api_has():
    assert {*telemetry._UNKNOWN, *telemetry._RETRY} <= set(REASONS)


def test_last_counts_are_reported_at_shutdown():
    node = Node()

    async def run_and_cancel():
        task = asyncio.create_task(node.reporter.run())
        await asyncio.sleep(0)
        node.commit()
        task.cancel()
        await task

    with pytest.raises(asyncio.CancelledError):
        asyncio.run(run_and_cancel())
    assert node.logged == [("payments", PaymentCounts(approved=1).describe())]


def test_damaged_counts_are_not_parsed():
    rng = random.Random(1)
    for _ in range(200):
        counts = PaymentCounts(*(rng.randrange(10**6) for _ in PaymentCounts._fields))
        text = counts.describe()
        assert PaymentCounts.parse(text) == counts
        assert PaymentCounts.parse(text[: rng.randrange(text.rindex("=") + 2)]) is None
