"""E-money, points and coupons: balances, and a coupon's one redemption."""

from datetime import datetime

import msgspec
import pytest

from node.ledger.commands import (
    CardWrite,
    Command,
    Service,
    ServiceTotal,
    State,
    Type,
    idempotency_key,
)
from node.ledger.services import AMOUNT_MAX_MINOR
from tests.node.ledger.harness import LedgerHarness, approved, declined

E_MONEY, POINT, COUPON = Service.E_MONEY, Service.POINT, Service.COUPON
IN_AND_OUT = [(E_MONEY, Type.TOP_UP, Type.SALE), (POINT, Type.EARN, Type.REDEEM)]


def test_accounts_are_separate_per_token_and_service_and_start_at_zero(
    harness: LedgerHarness,
) -> None:
    approved(harness.do(E_MONEY, Type.TOP_UP, 5))
    assert harness.balance(POINT) == 0
    approved(harness.do(POINT, Type.EARN, 7))
    assert harness.balance(E_MONEY) == 5
    assert harness.balance(POINT) == 7
    assert harness.balance(POINT, "tok-two") == 0


@pytest.mark.parametrize(("service", "put", "take"), IN_AND_OUT)
def test_account_cannot_be_overdrawn_within_one_batch(
    harness: LedgerHarness, service: Service, put: Type, take: Type
) -> None:
    receipts = harness.apply(
        harness.command(service, take, 1),
        harness.command(service, put, 10),
        harness.command(service, take, 7),
        harness.command(service, take, 7),
        harness.command(service, take, 3),
        harness.command(service, Type.BALANCE),
    )
    assert [receipt.response_code for receipt in receipts] == ["51", "00", "00", "51", "00", "00"]
    assert [receipt.balance_minor for receipt in receipts] == [0, 10, 3, 3, 0, 0]


@pytest.mark.parametrize(("service", "put", "take"), IN_AND_OUT)
def test_account_credit_is_declined_above_the_maximum_balance(
    harness: LedgerHarness, service: Service, put: Type, take: Type
) -> None:
    approved(harness.do(service, put, AMOUNT_MAX_MINOR))
    declined(harness.do(service, put, 1), "61")
    approved(harness.do(service, take, 1))
    approved(harness.do(service, put, 1))


@pytest.mark.parametrize(
    ("service", "put", "take", "undo"),
    [
        (E_MONEY, Type.TOP_UP, Type.SALE, Type.REVERSAL),
        (POINT, Type.EARN, Type.REDEEM, Type.CANCEL),
    ],
)
def test_account_credit_cannot_be_undone_after_part_of_it_is_spent(
    harness: LedgerHarness, service: Service, put: Type, take: Type, undo: Type
) -> None:
    """A top-up or points award cannot be undone if that would make the balance negative."""
    original = approved(harness.do(service, put))
    approved(harness.do(service, take, 1))
    assert declined(harness.do(service, undo, of=original.key), "51").balance_minor == 999
    assert harness.state(original.key) is State.CAPTURED


def test_failed_e_money_sale_reported_by_another_merchant_is_booked_to_the_original_terminal(
    harness: LedgerHarness,
) -> None:
    """A failed e-money sale is undone on its own terminal's totals, whoever reports it."""
    approved(harness.do(E_MONEY, Type.TOP_UP, 5000))
    sale = approved(harness.do(E_MONEY, Type.SALE))
    approved(harness.do(E_MONEY, Type.ADVICE, of=sale.key, write=CardWrite.UNKNOWN))
    advice = harness.command(
        E_MONEY,
        Type.ADVICE,
        of=sale.key,
        terminal="T9",
        merchant="SHOP-9",
        write=CardWrite.NOT_WRITTEN,
    )
    approved(harness.apply(advice)[0])
    assert harness.open(terminal="T9") == ()
    assert harness.open(terminal="T1") == (ServiceTotal(E_MONEY, 3, 6000, 1000),)


def test_e_money_top_up_is_approved_despite_an_unknown_card_write_status(
    harness: LedgerHarness,
) -> None:
    """An e-money top-up with an unrecognised card write status is approved, and resolvable."""
    strange = msgspec.structs.replace(harness.command(E_MONEY, Type.TOP_UP), card_write=99)
    approved(harness.apply(strange)[0])
    approved(harness.do(E_MONEY, Type.ADVICE, of=strange.key, write=CardWrite.WRITTEN))


def test_backdated_points_are_awarded_once_and_only_within_30_days(harness: LedgerHarness) -> None:
    """Loyalty points for a past purchase are awarded once, and declined after 30 days.

    Receipts 99 and 98 of 12 June are submitted on 12 July and 13 July.
    """

    def against(receipt: int) -> Command:
        """Build an EARN command for a purchase receipt of 12 June 2017."""
        command = harness.command(POINT, Type.EARN, 49, stan=receipt)
        key = idempotency_key("T1", 20170612, receipt, Type.EARN)
        return msgspec.structs.replace(command, key=key, business_date=20170612)

    harness.now_ms = round(datetime.fromisoformat("2017-07-12T23:59:59+09:00").timestamp() * 1000)
    first = approved(harness.apply(against(99))[0])
    again = harness.admit(against(99))
    assert again == msgspec.structs.replace(first, replayed=True)
    harness.now_ms += 1000
    declined(harness.apply(against(98))[0], "57")
    assert harness.balance(POINT) == 49


@pytest.mark.parametrize("kind", [Type.CANCEL, Type.REVERSAL])
def test_coupon_can_be_redeemed_again_only_after_its_redemption_is_undone(
    harness: LedgerHarness, kind: Type
) -> None:
    first, second = harness.apply(*(harness.command(COUPON, Type.REDEEM, 300) for _ in range(2)))
    assert approved(first).balance_minor is None
    declined(second, "57")
    approved(harness.do(COUPON, Type.REDEEM, 300, token="tok-two"))
    approved(harness.do(COUPON, kind, 300, of=first.key))
    approved(harness.do(COUPON, Type.REDEEM, 300))
    again = harness.apply(harness.command(COUPON, kind, 300, of=first.key))[0]
    assert again.response_code == ("00" if kind is Type.REVERSAL else "21"), "and moves nothing"
    declined(harness.do(COUPON, Type.REDEEM, 300), "57")
