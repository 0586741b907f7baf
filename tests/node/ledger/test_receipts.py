"""Points awarded after the purchase, against its receipt."""

import pytest

from node.api.messages import settle_command
from node.ledger.audit import verify
from node.ledger.commands import Service, Type
from node.ledger.tables import MemoryStorage, Table, claim_key, encode
from tests.node.api.fake_server import sale
from tests.node.driver.alone import leading
from tests.node.ledger.harness import DATE, START_MS, approved, declined

CREDIT, POINT = Service.CREDIT, Service.POINT


def earn(harness, receipt_key, **fields):
    """Claim 10 points for a purchase receipt, and return the result."""
    return harness.do(POINT, Type.EARN, 10, of=receipt_key, **fields)


def test_a_sales_receipt_earns_points_once_from_any_terminal_of_the_merchant(harness):
    """A purchase earns loyalty points only once, claimed at any terminal of the same merchant."""
    receipt = approved(harness.do(CREDIT, Type.SALE, token="tok-card")).key
    declined(earn(harness, receipt, merchant="SHOP-2", terminal="T9"), "25")
    first, second = (harness.command(POINT, Type.EARN, 10, of=receipt, terminal="T2") for _ in "12")
    assert harness.admit(first) is None
    assert [each.response_code for each in harness.apply(first, second)] == ["00", "94"]
    assert harness.admit(first).replayed
    assert first.key in declined(earn(harness, receipt, token="tok-other"), "94").reason
    assert harness.balance(POINT) == 10


def test_points_can_be_claimed_for_a_receipt_whose_earn_was_reversed(harness):
    """A purchase can still earn loyalty points if its first points request was reversed."""
    refused = harness.command(POINT, Type.EARN, 10)
    approved(harness.do(POINT, Type.REVERSAL, 10, of=refused.key))
    approved(earn(harness, refused.key))


@pytest.mark.parametrize("order", [1, -1])
def test_delayed_and_retroactive_points_requests_for_one_receipt_award_points_once(harness, order):
    """A delayed points request and a later claim for the same purchase award points only once."""
    delayed = harness.command(POINT, Type.EARN, 10)
    later = harness.command(POINT, Type.EARN, 10, of=delayed.key)
    assert [harness.apply(each)[0].response_code for each in (delayed, later)[::order]] == [
        "00",
        "94",
    ]


@pytest.mark.parametrize("undo", [Type.CANCEL, Type.REVERSAL])
def test_receipt_can_be_claimed_again_after_a_declined_or_undone_earn(harness, undo):
    """A purchase can earn loyalty points if the earlier attempt was declined or undone."""
    receipt = approved(harness.do(CREDIT, Type.SALE)).key
    declined(earn(harness, receipt, token="tok-LOST41"), "41")
    mistake = approved(earn(harness, receipt)).key
    approved(harness.do(POINT, undo, 10, of=mistake))
    declined(earn(harness, mistake), "57")
    approved(earn(harness, receipt))


@pytest.mark.parametrize(
    ("kind", "amount", "code"),
    [
        (Type.VOID, 1000, "21"),
        (Type.REFUND, 1000, "21"),
        (Type.REFUND, 1, "00"),
        (Type.REVERSAL, 1000, "00"),
    ],
)
def test_a_returned_purchase_earns_no_points(harness, kind, amount, code):
    """A voided or fully refunded sale earns no points; a partly refunded or reversed one does."""
    receipt = approved(harness.do(CREDIT, Type.SALE)).key
    approved(harness.do(CREDIT, kind, amount, of=receipt))
    assert earn(harness, receipt).response_code == code


def test_points_cannot_be_claimed_for_a_receipt_older_than_30_days(harness):
    approved(earn(harness, "T1.20261024.000001.0200"))
    declined(earn(harness, "T1.20261023.000001.0200"), "57")


def test_audit_detects_a_lost_record_that_a_receipt_has_earned_points(harness):
    """The audit notices if the marker that prevents double loyalty points is missing."""
    receipt = approved(harness.do(CREDIT, Type.SALE)).key
    approved(earn(harness, receipt))
    damaged = MemoryStorage(harness.storage)
    damaged.put(Table.CLAIM, [(claim_key("SHOP-1", receipt), encode(""))])
    assert any(receipt in problem for problem in verify(damaged))


def validated(receipt_key):
    """Validate an EARN request for a purchase receipt, and return its command."""
    fields = {"terminal_id": "T1", "business_date": DATE, "stan": 5, "original_key": receipt_key}
    return settle_command(sale(service=int(POINT), type=int(Type.EARN), **fields))


@pytest.mark.parametrize(
    "key", ["99", "T1.20261123.000005.0200", "T1.20261124.000001.0200", "T1.20261099.000001.0200"]
)
def test_earning_points_for_a_receipt_requires_an_earlier_transaction_key(key):
    """A claim of loyalty points for a past purchase must name that purchase's key."""
    assert [problem.field for problem in validated(key)] == ["original_key"]


@pytest.mark.parametrize(("log_format", "code"), [(3, "30"), (4, "00")])
async def test_earning_points_for_a_receipt_requires_an_upgraded_log_format(
    tmp_path, log_format, code
):
    async with leading(tmp_path, lambda: START_MS, log_format=log_format) as engine:
        assert (await engine.submit(validated("T2.20261122.000099.0200"))).response_code == code
