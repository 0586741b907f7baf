"""Admission reveals nothing about another merchant's transactions."""

import asyncio

import pytest

from node.ledger.admission import Refusal, RefusalKind
from node.ledger.commands import CardWrite, Service, Type
from node.ledger.services import NAMES_ORIGINAL, PAIRS
from tests.node.driver.alone import leading
from tests.node.ledger.harness import LedgerHarness, approved

E_MONEY = Service.E_MONEY
OUTSIDER = {"terminal": "T9", "merchant": "SHOP-9", "write": CardWrite.WRITTEN}
ABSENT = "T1.20261123.000999.0200"


def unknown_top_up(harness):
    """Apply a top-up and an advice that its outcome is unknown, and return both keys."""
    key = approved(harness.do(E_MONEY, Type.TOP_UP)).key
    return key, approved(harness.do(E_MONEY, Type.ADVICE, of=key, write=CardWrite.UNKNOWN)).key


@pytest.mark.parametrize("token", ["tok-one", "tok-other"])
def test_other_merchants_transaction_is_refused_like_a_missing_one(token):
    """Refusals do not reveal whether another merchant's transaction exists."""
    harness, tombstone = LedgerHarness(), "T1.20261123.000500.0200"
    approved(harness.do(Service.CREDIT, Type.REVERSAL, of=tombstone))
    unknown, advice = unknown_top_up(harness)
    keys = [ABSENT, tombstone, advice, harness.do(E_MONEY, Type.TOP_UP).key]
    keys.append(harness.do(Service.CREDIT, Type.SALE).key)
    if token == "tok-other":
        keys.append(unknown)
    for service, kind in (pair for pair in PAIRS if pair[1] in NAMES_ORIGINAL):
        responses = set()
        for key in keys:
            refusal = harness.admit(harness.command(service, kind, of=key, token=token, **OUTSIDER))
            responses.add((refusal.kind, refusal.message.replace(key, ""), refusal.may_change))
        assert [each[0] for each in responses] == [RefusalKind.ORIGINAL_NOT_FOUND]


def test_another_merchant_may_report_the_result_of_a_top_up_with_an_unknown_outcome():
    """Any shop's terminal may report whether an unconfirmed e-money top-up reached the card."""
    harness = LedgerHarness()
    key, _ = unknown_top_up(harness)
    assert harness.admit(harness.command(E_MONEY, Type.ADVICE, of=key, **OUTSIDER)) is None


def test_other_merchants_advice_on_a_credit_sale_is_declined_with_code_57_when_applied():
    """An e-money status report about another merchant's credit sale is declined as not allowed."""
    harness = LedgerHarness()
    key = harness.do(Service.CREDIT, Type.SALE).key
    assert harness.do(E_MONEY, Type.ADVICE, of=key, **OUTSIDER).response_code == "57"


async def test_concurrent_advices_from_another_merchant_are_all_refused_at_admission(tmp_path):
    """Concurrent e-money status reports cannot probe for another merchant's transactions."""
    harness = LedgerHarness()
    async with leading(tmp_path) as engine:
        sale = await engine.submit(harness.command(Service.CREDIT, Type.SALE))
        advices = [
            harness.command(E_MONEY, Type.ADVICE, of=key, **OUTSIDER)
            for key in [sale.key, ABSENT] * 2
        ]
        responses = await asyncio.gather(*map(engine.submit, advices))
    assert [type(each) for each in responses] == [Refusal] * 4
