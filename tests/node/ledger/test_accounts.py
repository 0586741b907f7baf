"""E-money, points and coupons: balances, and a coupon's one redemption."""

from __future__ import annotations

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
from tests.node.ledger.desk import Desk, approved, declined

E_MONEY, POINT, COUPON = Service.E_MONEY, Service.POINT, Service.COUPON
IN_AND_OUT = [(E_MONEY, Type.TOP_UP, Type.SALE), (POINT, Type.EARN, Type.REDEEM)]


def test_accounts_are_separate_per_token_and_service_and_start_at_zero(desk: Desk) -> None:
    approved(desk.do(E_MONEY, Type.TOP_UP, 5))
    assert desk.balance(POINT) == 0
    approved(desk.do(POINT, Type.EARN, 7))
    assert desk.balance(E_MONEY) == 5
    assert desk.balance(POINT) == 7
    assert desk.balance(POINT, "tok-two") == 0


@pytest.mark.parametrize(("service", "put", "take"), IN_AND_OUT)
def test_account_cannot_be_overdrawn_within_one_batch(
    desk: Desk, service: Service, put: Type, take: Type
) -> None:
    receipts = desk.apply(
        desk.command(service, take, 1),
        desk.command(service, put, 10),
        desk.command(service, take, 7),
        desk.command(service, take, 7),
        desk.command(service, take, 3),
        desk.command(service, Type.BALANCE),
    )
    assert [receipt.response_code for receipt in receipts] == ["51", "00", "00", "51", "00", "00"]
    assert [receipt.balance_minor for receipt in receipts] == [0, 10, 3, 3, 0, 0]


@pytest.mark.parametrize(("service", "put", "take"), IN_AND_OUT)
def test_account_credit_is_declined_above_the_maximum_balance(
    desk: Desk, service: Service, put: Type, take: Type
) -> None:
    approved(desk.do(service, put, AMOUNT_MAX_MINOR))
    declined(desk.do(service, put, 1), "61")
    approved(desk.do(service, take, 1))
    approved(desk.do(service, put, 1))


@pytest.mark.parametrize(
    ("service", "put", "take", "undo"),
    [
        (E_MONEY, Type.TOP_UP, Type.SALE, Type.REVERSAL),
        (POINT, Type.EARN, Type.REDEEM, Type.CANCEL),
    ],
)
def test_account_credit_cannot_be_undone_after_part_of_it_is_spent(
    desk: Desk, service: Service, put: Type, take: Type, undo: Type
) -> None:
    original = approved(desk.do(service, put))
    approved(desk.do(service, take, 1))
    assert declined(desk.do(service, undo, of=original.key), "51").balance_minor == 999
    assert desk.state(original.key) is State.CAPTURED


def test_advice_from_another_merchant_is_booked_to_the_original_terminal(
    desk: Desk,
) -> None:
    approved(desk.do(E_MONEY, Type.TOP_UP, 5000))
    sale = approved(desk.do(E_MONEY, Type.SALE))
    approved(desk.do(E_MONEY, Type.ADVICE, of=sale.key, write=CardWrite.UNKNOWN))
    advice = desk.command(
        E_MONEY,
        Type.ADVICE,
        of=sale.key,
        terminal="T9",
        merchant="SHOP-9",
        write=CardWrite.NOT_WRITTEN,
    )
    approved(desk.apply(advice)[0])
    assert desk.open(terminal="T9") == ()
    assert desk.open(terminal="T1") == (ServiceTotal(E_MONEY, 3, 6000, 1000),)


def test_card_write_field_is_ignored_except_in_an_advice(desk: Desk) -> None:
    strange = msgspec.structs.replace(desk.command(E_MONEY, Type.TOP_UP), card_write=99)
    approved(desk.apply(strange)[0])
    approved(desk.do(E_MONEY, Type.ADVICE, of=strange.key, write=CardWrite.WRITTEN))


def test_backdated_points_are_awarded_once_and_only_within_30_days(desk: Desk) -> None:
    """Receipts 99 and 98 of 12 June are submitted on 12 July and 13 July."""

    def against(receipt: int) -> Command:
        command = desk.command(POINT, Type.EARN, 49, stan=receipt)
        key = idempotency_key("T1", 20170612, receipt, Type.EARN)
        return msgspec.structs.replace(command, key=key, business_date=20170612)

    desk.now_ms = round(datetime.fromisoformat("2017-07-12T23:59:59+09:00").timestamp() * 1000)
    first = approved(desk.apply(against(99))[0])
    again = desk.admit(against(99))
    assert again == msgspec.structs.replace(first, replayed=True)
    desk.now_ms += 1000
    declined(desk.apply(against(98))[0], "57")
    assert desk.balance(POINT) == 49


@pytest.mark.parametrize("kind", [Type.CANCEL, Type.REVERSAL])
def test_a_coupon_is_redeemed_once_unless_that_is_undone(desk: Desk, kind: Type) -> None:
    first, second = desk.apply(*(desk.command(COUPON, Type.REDEEM, 300) for _ in range(2)))
    assert approved(first).balance_minor is None
    declined(second, "57")
    approved(desk.do(COUPON, Type.REDEEM, 300, token="tok-two"))
    approved(desk.do(COUPON, kind, 300, of=first.key))
    approved(desk.do(COUPON, Type.REDEEM, 300))
    again = desk.apply(desk.command(COUPON, kind, 300, of=first.key))[0]
    assert again.response_code == ("00" if kind is Type.REVERSAL else "21"), "and moves nothing"
    declined(desk.do(COUPON, Type.REDEEM, 300), "57")
