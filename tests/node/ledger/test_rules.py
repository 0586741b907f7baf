"""Payment state transitions, and the follow-up transactions that are refused."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from node.ledger.admission import Refusal, RefusalKind
from node.ledger.commands import (
    CardWrite,
    Command,
    Dcc,
    Outcome,
    Receipt,
    Service,
    ServiceTotal,
    State,
    Type,
)
from node.ledger.services import AUTHORISATION_LIFE_MS
from tests.node.ledger.harness import OFFER, LedgerHarness, approved, declined

AUTHORISE, CAPTURE, SALE, VOID = Type.AUTHORISE, Type.CAPTURE, Type.SALE, Type.VOID
REFUND, REVERSAL, CANCEL = Type.REFUND, Type.REVERSAL, Type.CANCEL
TOP_UP, EARN, REDEEM = Type.TOP_UP, Type.EARN, Type.REDEEM
WRITTEN, NOT_WRITTEN, UNKNOWN = CardWrite.WRITTEN, CardWrite.NOT_WRITTEN, CardWrite.UNKNOWN

Act = Type | tuple[Type, int] | CardWrite
"""An act of 1,000 yen, one of another amount, or an advice that says this of the card write."""

CREDIT, E_MONEY, POINT, COUPON = Service.CREDIT, Service.E_MONEY, Service.POINT, Service.COUPON
CARDS = (CREDIT, Service.UNIONPAY, Service.DCC)
SELLING = (*CARDS, Service.J_DEBIT, E_MONEY)
FILLED_BY = {E_MONEY: TOP_UP, POINT: EARN}


def command_for(harness: LedgerHarness, act: Act, **fields: Any) -> Command:
    """Build the command for a step of a payment's history."""
    if isinstance(act, CardWrite):
        return harness.command(**{"kind": Type.ADVICE, "write": act, **fields})
    kind, amount = act if isinstance(act, tuple) else (act, None)
    return harness.command(**{"kind": kind, "amount": amount, **fields})


def apply_history(harness: LedgerHarness, service: Service, acts: list[Act]) -> str:
    """Apply a payment and its follow-ups, and return the payment's key.

    Where an account is kept it held 5,000; nothing else is open at the terminal.
    """
    if service in FILLED_BY:
        approved(harness.do(service, FILLED_BY[service], 5000))
        approved(harness.do(0, Type.CLOSE, token=""))
    begun = approved(harness.apply(command_for(harness, acts[0], service=service))[0])
    for act in acts[1:]:
        receipt = approved(
            harness.apply(command_for(harness, act, service=service, of=begun.key))[0]
        )
        assert receipt.state == State.DONE
    return begun.key


# The acts, how the payment stands then, what is open (acts, captured, voided, refunded), and by
# how much the account has changed.
@pytest.mark.parametrize(
    ("services", "acts", "state", "total", "change"),
    [
        (CARDS, [AUTHORISE], State.AUTHORISED, (), 0),
        (CARDS, [AUTHORISE, REVERSAL], State.REVERSED, (), 0),
        (CARDS, [AUTHORISE, (CAPTURE, 700)], State.CAPTURED, (1, 700), 0),
        (CARDS, [AUTHORISE, (CAPTURE, 700), (VOID, 700)], State.VOIDED, (2, 700, 700), 0),
        (CARDS, [SALE, VOID], State.VOIDED, (2, 1000, 1000), 0),
        (SELLING, [SALE], State.CAPTURED, (1, 1000), -1000),
        (SELLING, [SALE, REVERSAL], State.REVERSED, (2, 1000, 1000), 0),
        (SELLING, [SALE, (REFUND, 600)], State.REFUNDED, (2, 1000, 0, 600), -400),
        (SELLING, [SALE, (REFUND, 600), (REFUND, 400)], State.REFUNDED, (3, 1000, 0, 1000), 0),
        ((E_MONEY,), [SALE, WRITTEN, REFUND], State.REFUNDED, (2, 1000, 0, 1000), 0),
        ((E_MONEY,), [SALE, WRITTEN], State.CAPTURED, (1, 1000), -1000),
        ((E_MONEY,), [SALE, UNKNOWN], State.UNKNOWN, (1, 1000), -1000),
        ((E_MONEY,), [SALE, UNKNOWN, WRITTEN], State.CAPTURED, (1, 1000), -1000),
        ((E_MONEY,), [SALE, UNKNOWN, NOT_WRITTEN], State.NOT_DONE, (2, 1000, 1000), 0),
        ((E_MONEY,), [SALE, UNKNOWN, REVERSAL], State.REVERSED, (2, 1000, 1000), 0),
        ((E_MONEY,), [SALE, NOT_WRITTEN], State.NOT_DONE, (2, 1000, 1000), 0),
        ((E_MONEY,), [TOP_UP, NOT_WRITTEN], State.NOT_DONE, (2, 1000, 1000), 0),
        ((POINT,), [EARN, CANCEL], State.VOIDED, (2, 1000, 1000), 0),
        ((POINT,), [REDEEM, CANCEL], State.VOIDED, (2, 1000, 1000), 0),
        ((COUPON,), [REDEEM, CANCEL], State.VOIDED, (2, 1000, 1000), 0),
        ((COUPON,), [REDEEM, REVERSAL], State.REVERSED, (2, 1000, 1000), 0),
    ],
)
def test_follow_ups_update_the_payment_state_totals_and_balance(
    harness: LedgerHarness,
    services: tuple[Service, ...],
    acts: list[Act],
    state: State,
    total: tuple[int, ...],
    change: int,
) -> None:
    """Captures, voids, refunds and reversals update the payment, totals and balance correctly."""
    for service in services:
        record = harness.inquire(apply_history(harness, service, acts))
        open_ = ServiceTotal(service, *total)
        assert (record.state, harness.open(service)) == (state, (open_,))
        assert (record.captured_minor, record.refunded_minor) == (
            open_.captured_minor,
            open_.refunded_minor,
        )
        writes = [act for act in acts if isinstance(act, CardWrite)]
        assert record.card_write == (writes[-1] if writes else 0)
        if service in FILLED_BY:
            assert harness.balance(service) == 5000 + change


Expected = tuple[RefusalKind, str, str]
"""Kind and field of the refusal; the code of the decline where it is found only at apply."""

MUCH = (RefusalKind.EXCEEDS_REMAINING, "amount_minor", "61")
AMOUNT = (RefusalKind.AMOUNT_DIFFERS, "amount_minor", "13")
HIDDEN = (RefusalKind.ORIGINAL_NOT_FOUND, "original_key", "21")
STATE, WRITE = ((RefusalKind.WRONG_STATE, field, "21") for field in ("original_key", "card_write"))
NOT_FOUND = (RefusalKind.ORIGINAL_NOT_FOUND, "original_key", "25")
KIND, CARD, SERVICE = (
    (RefusalKind.ORIGINAL_DIFFERS, field, "57")
    for field in ("original_key", "card_token", "service")
)
MEANING = (RefusalKind.NOT_ALLOWED, "card_write", "57")
STRANGE = "T1.20261123.000777.0100"


def assert_refused(harness: LedgerHarness, command: Command, refusal: Expected) -> None:
    """Assert that admission refuses the command, and that apply declines it with no effect."""
    answer = harness.admit(command)
    assert isinstance(answer, Refusal), answer
    assert (answer.kind, answer.field) == refusal[:2], answer
    assert answer.response_code == ("25" if refusal in (NOT_FOUND, HIDDEN) else "30")
    before = harness.open()
    declined(harness.apply(command)[0], refusal[2])
    assert harness.open() == before


# What the payment has seen, what is asked of it then, and what is said of that.
@pytest.mark.parametrize(
    ("service", "acts", "act", "more", "refusal"),
    [
        (CREDIT, [AUTHORISE], (CAPTURE, 1001), {}, MUCH),
        (CREDIT, [AUTHORISE, (CAPTURE, 1)], (CAPTURE, 1), {}, STATE),
        (CREDIT, [AUTHORISE, (CAPTURE, 700)], VOID, {}, AMOUNT),
        (CREDIT, [AUTHORISE, CAPTURE], REVERSAL, {}, STATE),
        (CREDIT, [AUTHORISE], VOID, {}, STATE),
        (CREDIT, [AUTHORISE], REFUND, {}, STATE),
        (CREDIT, [AUTHORISE, REVERSAL], CAPTURE, {}, STATE),
        (CREDIT, [AUTHORISE], (REVERSAL, 999), {}, AMOUNT),
        *((CREDIT, [SALE], (VOID, amount), {}, AMOUNT) for amount in (0, 999, 1001)),
        *((CREDIT, [SALE, VOID], kind, {}, STATE) for kind in (VOID, REFUND)),
        *((CREDIT, [SALE, (REFUND, 1)], kind, {}, STATE) for kind in (VOID, REVERSAL)),
        (CREDIT, [SALE, (REFUND, 600)], (REFUND, 401), {}, MUCH),
        (CREDIT, [SALE, (REFUND, 600), (REFUND, 400)], (REFUND, 1), {}, MUCH),
        (CREDIT, [SALE], REFUND, {"merchant": "SHOP-2"}, NOT_FOUND),
        (CREDIT, [SALE], REFUND, {"of": STRANGE}, NOT_FOUND),
        (CREDIT, [SALE], REFUND, {"of": STRANGE, "stan": 777}, NOT_FOUND),  # itself
        (CREDIT, [SALE], REFUND, {"service": Service.UNIONPAY}, SERVICE),
        (CREDIT, [SALE], REFUND, {"token": "tok-two"}, CARD),
        (CREDIT, [SALE], REVERSAL, {"terminal": "T2"}, KIND),
        *(
            (CREDIT, [SALE], REVERSAL, {"of": key}, NOT_FOUND)
            for key in ("T2.20261123.000001.0200", "T1.20261123.000001.0420", "T1")
        ),
        (POINT, [EARN, CANCEL], CANCEL, {}, STATE),
        (E_MONEY, [TOP_UP], REFUND, {}, KIND),
        *((E_MONEY, [SALE], REFUND, {"token": token}, CARD) for token in ("tok-two", "")),
        (E_MONEY, [SALE, UNKNOWN], REFUND, {}, STATE),
        (E_MONEY, [SALE, UNKNOWN], UNKNOWN, {}, WRITE),
        (E_MONEY, [SALE, UNKNOWN], NOT_WRITTEN, {"token": "tok-two"}, CARD),
        (E_MONEY, [SALE, UNKNOWN], NOT_WRITTEN, {"amount": 999}, AMOUNT),
        *((E_MONEY, [SALE, WRITTEN], write, {}, WRITE) for write in (UNKNOWN, NOT_WRITTEN)),
        *((E_MONEY, [SALE, NOT_WRITTEN], write, {}, STATE) for write in (UNKNOWN, WRITTEN)),
        # Nor may another call it unknown first, and take it back then.
        *(
            (E_MONEY, [SALE], write, {"terminal": terminal, "merchant": merchant}, expected)
            for write in (UNKNOWN, WRITTEN, NOT_WRITTEN)
            for terminal, merchant, expected in (
                ("T9", "SHOP-9", HIDDEN),
                ("T2", "SHOP-1", STATE),
                ("T1", "SHOP-9", HIDDEN),
            )
        ),
        *((E_MONEY, [SALE], Type.ADVICE, {"write": write}, MEANING) for write in (0, 4, 99)),
    ],
)
def test_follow_up_that_conflicts_with_the_original_payment_is_refused(
    harness: LedgerHarness,
    service: Service,
    acts: list[Act],
    act: Act,
    more: dict[str, Any],
    refusal: Expected,
) -> None:
    """A capture, void or refund is refused if it does not fit the payment that it refers to."""
    key = apply_history(harness, service, acts)
    assert_refused(
        harness, command_for(harness, act, **{"service": service, "of": key, **more}), refusal
    )


def test_undoing_a_capture_by_its_own_key_is_refused_and_names_the_authorisation_key(
    harness: LedgerHarness,
) -> None:
    """To undo a capture one must name its authorisation, and the error gives that key."""
    original = approved(harness.do(CREDIT, AUTHORISE))
    captured = approved(harness.do(CREDIT, CAPTURE, of=original.key))
    for kind in (VOID, REFUND, REVERSAL):
        command = harness.command(CREDIT, kind, of=captured.key)
        answer = harness.admit(command)
        assert isinstance(answer, Refusal)
        assert original.key in answer.message
        assert_refused(harness, command, KIND)


def test_any_terminal_of_the_merchant_can_capture_an_authorisation_until_it_expires(
    harness: LedgerHarness,
) -> None:
    """A card hold can be captured at another terminal of the merchant, but not after it expires.

    Expiry uses the log entry's timestamp, because admission has no clock.
    """
    fresh, stale = (approved(harness.do(CREDIT, AUTHORISE)) for _ in range(2))
    harness.now_ms = fresh.settled_at_ms + AUTHORISATION_LIFE_MS - 2
    approved(harness.do(CREDIT, CAPTURE, of=fresh.key, terminal="T2"))
    assert harness.open(terminal="T1") == ()
    assert harness.open(terminal="T2") == (ServiceTotal(CREDIT, 1, 1000),)
    harness.now_ms = stale.settled_at_ms + AUTHORISATION_LIFE_MS - 1
    command = harness.command(CREDIT, CAPTURE, of=stale.key)
    assert harness.admit(command) is None
    declined(harness.apply(command)[0], "21")
    assert harness.state(stale.key) is State.EXPIRED
    assert_refused(harness, harness.command(CREDIT, CAPTURE, of=stale.key), STATE)


# -- reversals -----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("begins", "token", "undone_by"),
    [
        (SALE, "tok-DECLINE05", None),
        (SALE, "tok-one", VOID),
        (SALE, "tok-one", REVERSAL),
        (AUTHORISE, "tok-one", REVERSAL),
    ],
    ids=["declined", "voided", "reversed", "let go"],
)
@pytest.mark.parametrize("service", [CREDIT, Service.DCC])
def test_reversal_of_a_declined_or_undone_payment_is_approved_with_no_effect(
    harness: LedgerHarness, service: Service, begins: Type, token: str, undone_by: Type | None
) -> None:
    original = harness.do(service, begins, token=token)
    if undone_by:
        approved(harness.do(service, undone_by, of=original.key))
    before = harness.open(), harness.state(original.key)
    command = harness.command(service, REVERSAL, of=original.key, token=token)
    assert harness.admit(command) is None
    approved(harness.apply(command)[0])
    assert (harness.open(), harness.state(original.key)) == before


def test_log_format_2_declines_the_reversal_of_an_expired_or_declined_payment(
    harness: LedgerHarness,
) -> None:
    """Under the old log format 2, reversing an expired hold or a declined sale is declined.

    A replica of an older release applies the same entry and must get the same result.
    """
    hold = approved(harness.do(CREDIT, AUTHORISE))
    harness.now_ms += AUTHORISATION_LIFE_MS
    late = harness.command(CREDIT, REVERSAL, of=hold.key)
    declined(harness.apply(late, log_format=2)[0], "21")
    assert harness.state(hold.key) is State.EXPIRED
    original = declined(harness.do(CREDIT, SALE, token="tok-DECLINE05"), "05")
    command = harness.command(CREDIT, REVERSAL, of=original.key, token="tok-DECLINE05")
    declined(harness.apply(command, log_format=2)[0], "21")


def test_sale_is_declined_if_its_reversal_arrived_first(harness: LedgerHarness) -> None:
    """If a sale's reversal arrives before the sale, the late sale is declined and not charged.

    Only another reversal may refer to the tombstone.
    """
    late = harness.command(CREDIT, SALE)
    for _ in range(2):
        reversal = harness.command(CREDIT, REVERSAL, of=late.key)
        assert harness.admit(reversal) is None
        approved(harness.apply(reversal)[0])
        assert harness.state(late.key) is State.REVERSED
    for kind in (VOID, REFUND):
        assert_refused(harness, harness.command(CREDIT, kind, of=late.key), STATE)
    assert_refused(harness, harness.command(CREDIT, REVERSAL, of=late.key, terminal="T2"), STATE)

    answer = harness.admit(late)
    assert isinstance(answer, Receipt)
    declined(answer, "21")
    assert (answer.key, answer.replayed) == (late.key, True)
    assert harness.apply(late)[0] == answer, "apply says the same"
    assert harness.apply(late)[0] == answer, "and again"
    assert harness.inquire(late.key).receipt.outcome == Outcome.DECLINED
    assert harness.open() == ()


# -- the holder's currency -----------------------------------------------------------------------


@pytest.mark.parametrize("kind", [CAPTURE, REFUND, VOID, REVERSAL])
def test_dcc_follow_up_must_use_the_currency_and_rate_of_the_offer(
    harness: LedgerHarness, kind: Type
) -> None:
    """A later step of a currency-converted payment must keep the agreed currency and rate.

    Another rate would charge an amount that the cardholder did not accept.
    """
    original = approved(harness.do(Service.DCC, AUTHORISE if kind is CAPTURE else SALE))
    for other, field in (
        (Dcc(617, "EUR", "0.00617"), "dcc.card_currency"),
        (Dcc(66_700, "USD", "0.667"), "dcc.rate"),
    ):
        command = harness.command(Service.DCC, kind, of=original.key, dcc=other)
        assert_refused(harness, command, (RefusalKind.ORIGINAL_DIFFERS, field, "57"))
    approved(harness.do(Service.DCC, kind, of=original.key, dcc=OFFER))


def cardholder_amount(harness: LedgerHarness, receipt: Receipt) -> int:
    """Return a transaction's recorded amount in the cardholder's currency."""
    dcc = harness.inquire(receipt.key).dcc
    assert dcc is not None
    assert (dcc.card_currency, dcc.rate) == (OFFER.card_currency, OFFER.rate)
    return dcc.card_amount_minor


def test_cardholder_amount_is_computed_from_the_dcc_offer_not_taken_from_the_terminal(
    harness: LedgerHarness,
) -> None:
    """The ledger computes a converted amount from the agreed rate, not the terminal's figure."""
    original = approved(harness.do(Service.DCC, AUTHORISE))
    stated = Dcc(601, "USD", "0.00667")
    capture = harness.do(Service.DCC, CAPTURE, 900, of=original.key, dcc=stated)
    assert cardholder_amount(harness, approved(capture)) == 600
    assert (
        cardholder_amount(harness, approved(harness.do(Service.DCC, VOID, 900, of=original.key)))
        == 600
    )
    sale = approved(harness.do(Service.DCC, SALE))
    assert cardholder_amount(harness, approved(harness.do(Service.DCC, VOID, of=sale.key))) == 667


@given(st.lists(st.integers(1, 400), min_size=1, max_size=12), st.integers(1, 1000))
def test_dcc_partial_refunds_sum_to_exactly_the_charged_amount(
    amounts: list[int], captured: int
) -> None:
    """Partial refunds of a currency-converted sale leave no rounding remainder."""
    harness = LedgerHarness()
    original = approved(harness.do(Service.DCC, AUTHORISE))
    charged = cardholder_amount(
        harness, approved(harness.do(Service.DCC, CAPTURE, captured, of=original.key))
    )
    left, given_back = captured, 0
    for amount in [*amounts, 1000]:
        if left:
            refund = harness.do(Service.DCC, REFUND, min(amount, left), of=original.key)
            given_back += cardholder_amount(harness, approved(refund))
            left -= min(amount, left)
            assert given_back <= charged
    assert given_back == charged
