"""Request validation: field limits and rules that need no ledger lookup."""

from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from kessai_wire import validation
from node.ledger.commands import Dcc, Service, ServiceTotal, Type
from node.ledger.services import AMOUNT_MAX_MINOR, SUM_MAX_MINOR
from node.ledger.validation import (
    EXPONENT,
    check_close,
    check_interim,
    check_key,
    check_settle,
    holds_card_number,
    passes_luhn,
)

SALE: dict[str, Any] = {
    "merchant_id": "SHOP-1",
    "terminal_id": "T0001",
    "service": Service.CREDIT,
    "brand": "VISA",
    "kind": Type.SALE,
    "amount_minor": 1000,
    "currency": "JPY",
    "business_date": 20261123,
    "stan": 42,
    "card_token": "tok-abcd",
    "card_last4": "1234",
    "original_key": "",
    "dcc": None,
    "card_write": 0,
    "memo": "",
}
ORIGINAL = "T0001.20261123.000041.0200"
PAN = "4111111111111111"


def invalid_fields(**changes: Any) -> list[str]:
    """Return the names of the invalid fields in a sale with these changes."""
    return [problem.field for problem in check_settle(**(SALE | changes))]


REFUND = {"kind": Type.REFUND, "original_key": ORIGINAL}
BALANCE = {"service": Service.POINT, "kind": Type.BALANCE, "amount_minor": 0}
ADVICE = {**REFUND, "kind": Type.ADVICE, "service": Service.E_MONEY, "card_write": 1}
DCC = {"service": Service.DCC}
AT_THEIR_BOUNDS = {
    "amount_minor": AMOUNT_MAX_MINOR,
    "business_date": 20280229,
    "stan": 999_999,
    "merchant_id": "M" * 15,
    "terminal_id": "T" * 13,
    "brand": "B" * 24,
    "card_token": "t" * 64,
    "memo": "紙" * 64,
}


@pytest.mark.parametrize(
    ("changes", "at_fault"),
    [
        ({}, []),
        ({"service": Service.J_DEBIT, "brand": "", "card_last4": "", "memo": "領収書 二枚"}, []),
        (AT_THEIR_BOUNDS, []),
        (
            {"amount_minor": 0, "stan": 0, "currency": "", "merchant_id": ""},
            ["merchant_id", "stan", "amount_minor", "currency"],
        ),
        # Only where the original names the card may the token be left out.
        ({**REFUND, "card_token": ""}, []),
        ({**REFUND, "card_token": "", "service": Service.E_MONEY}, ["card_token"]),
        (BALANCE, []),
        ({**BALANCE, "amount_minor": 1}, ["amount_minor"]),
        (ADVICE, []),
        ({**ADVICE, "amount_minor": 0}, []),
        *(({**ADVICE, "card_write": write}, ["card_write"]) for write in (0, 4)),
        # The holder is asked at the beginning, with an offer right to one minor unit.
        *(({**DCC, "kind": kind}, ["dcc"]) for kind in (Type.SALE, Type.AUTHORISE)),
        ({**DCC, **REFUND}, []),
        ({**DCC, "dcc": Dcc(666, "USD", "0.00667")}, []),
        ({**DCC, "dcc": Dcc(668, "USD", "0.00667")}, []),
        ({**DCC, "dcc": Dcc(9090, "KRW", "9.09")}, []),
        ({**DCC, "dcc": Dcc(2040, "KWD", "0.00204")}, []),
    ],
)
def test_payment_validation_reports_all_invalid_fields_together(
    changes: dict[str, Any], at_fault: list[str]
) -> None:
    assert invalid_fields(**changes) == at_fault


@pytest.mark.parametrize(
    ("field", "values"),
    {
        "merchant_id": ["", "M" * 16, "SHOP 1", "店"],
        "terminal_id": ["", "T" * 14, "T.1", "T1\n"],
        "service": [0, 8, -1],
        "brand": ["B" * 25, "VISA!"],
        "amount_minor": [0, -1, AMOUNT_MAX_MINOR + 1, 2**63 - 1],
        "currency": ["USD", "jpy", ""],
        "business_date": [0, 20261301, 20260229, 20261131, 20260100, 19991231, 2**32 - 1],
        "stan": [0, 1_000_000],
        "card_token": ["", "tok", "t" * 65, "tok.abcd"],
        "card_last4": ["123", "12345", "12a4", "１２３４"],
        "original_key": [ORIGINAL],
        "dcc": [Dcc(667, "USD", "0.00667")],
        "card_write": [1],
        "memo": ["m" * 65, "two\nlines"],
    }.items(),
)
def test_payment_validation_names_an_out_of_range_field(field: str, values: list[object]) -> None:
    for value in values:
        assert invalid_fields(**{field: value}) == [field], value


@pytest.mark.parametrize("kind", [0, 13, 20, -5])
def test_validation_rejects_an_unknown_transaction_type(kind: int) -> None:
    assert "type" in invalid_fields(kind=kind)


def test_unsupported_transaction_type_error_lists_the_supported_types() -> None:
    problems = check_settle(**(SALE | {"service": Service.J_DEBIT, "kind": Type.VOID}))
    assert "REFUND" in next(each.description for each in problems if each.field == "type")


@pytest.mark.parametrize(
    ("service", "kind"),
    [
        (Service.CREDIT, Type.CAPTURE),
        (Service.CREDIT, Type.VOID),
        (Service.CREDIT, Type.REFUND),
        (Service.CREDIT, Type.REVERSAL),
        (Service.POINT, Type.CANCEL),
    ],
)
def test_follow_up_transaction_requires_a_well_formed_original_key(
    service: Service, kind: Type
) -> None:
    """A transaction on an earlier payment is invalid if that payment's key is malformed."""
    assert invalid_fields(service=service, kind=kind, original_key=ORIGINAL) == []
    for key in ("", "T0001", ORIGINAL + "0", "T0001.20261123.41.0200", "." + ORIGINAL):
        assert invalid_fields(service=service, kind=kind, original_key=key) == ["original_key"]


# --- the holder's currency ---------------------------------------------------------------------


@pytest.mark.parametrize(
    ("field", "offers"),
    {
        "card_amount_minor": [
            *(Dcc(amount, "USD", "0.00667") for amount in (665, 669, 7, 0, -667, 2**63 - 1)),
            Dcc(909_000, "KRW", "9.09"),
            Dcc(204, "KWD", "0.00204"),
        ],
        "card_currency": [
            Dcc(1000, "JPY", "1"),
            *(Dcc(667, currency, "0.00667") for currency in ("usd", "XXX", "")),
        ],
        "rate": [
            Dcc(667, "USD", rate)
            for rate in ("", "0", "0.0", "-0.00667", "1e-3", ".00667", "0.00667 ", "０.00667")
        ],
    }.items(),
)
def test_validation_names_the_invalid_field_of_a_dcc_offer(field: str, offers: list[Dcc]) -> None:
    """Validating a bad currency conversion (DCC) offer reports exactly the field that is wrong."""
    for dcc in offers:
        assert invalid_fields(service=Service.DCC, dcc=dcc) == [f"dcc.{field}"], dcc


@given(
    amount=st.integers(1, AMOUNT_MAX_MINOR // 1000),
    currency=st.sampled_from(sorted(set(EXPONENT) - {"JPY"})),
    rate=st.integers(1, 10**6),
    scale=st.integers(0, 6),
)
def test_dcc_amount_may_be_rounded_up_or_down(
    amount: int, currency: str, rate: int, scale: int
) -> None:
    """A currency-converted amount passes validation whether it was rounded up or down."""
    text = f"{rate / 10**scale:.{scale}f}"
    exact, rest = divmod(amount * rate * 10 ** EXPONENT[currency], 10**scale)
    for card_amount in {exact, exact + (rest > 0)}:
        if 0 < card_amount <= AMOUNT_MAX_MINOR:
            dcc = Dcc(card_amount, currency, text)
            assert invalid_fields(service=Service.DCC, amount_minor=amount, dcc=dcc) == []


# --- card numbers ------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "text",
    [
        "4111 - 1111 - 1111 - 1111",
        "card4111111111111111.",
        "ＶＩＳＡ４１１１１１１１１１１１１１１１",
        "４１１１－１１１１－１１１１－１１１１",
        *(dash.join(["４１１１", *["１１１１"] * 3]) for dash in "\u30fc\uff70\u30fb\u2009\u200b"),
        "2 x 4111111111111111 1",
        "tel 03 1234 / 4111111111111111",
        "1 2 3 4111 1111 1111 1111 9 9",
    ],
)
def test_card_number_in_a_memo_is_detected_despite_separators_or_full_width_digits(
    text: str,
) -> None:
    assert invalid_fields(memo=text) == ["memo"]


def test_card_number_detection_ignores_other_digit_strings() -> None:
    for text in (
        "4111111111111112",
        "41111111111",
        "4111/1111/1111/1111",
        "T0001.20261123.000042.0200",
        "99999999994444444444",
    ):
        assert not holds_card_number(text), text


def test_card_number_is_rejected_in_the_brand_and_card_token() -> None:
    assert invalid_fields(brand=f"VISA-{PAN}") == ["brand"]
    for token in (PAN, f"tok-{PAN}", "tok_4111-1111-1111-1111", f"{PAN}D25121010000000F"):
        assert invalid_fields(card_token=token) == ["card_token"], token


def test_card_number_search_is_bounded_for_long_fields(monkeypatch: pytest.MonkeyPatch) -> None:
    """Validation scans only a limited length of an oversized field for card numbers."""
    searched: list[str] = []

    def search(text: str) -> bool:
        """Record the searched text, and return whether it holds a card number."""
        searched.append(text)
        return holds_card_number(text)

    monkeypatch.setattr(validation, "holds_card_number", search)
    texts = [name for name, value in SALE.items() if isinstance(value, str)]
    for part in ("1", "1 ", "4111-", "T1.", "あ"):
        assert set(invalid_fields(**dict.fromkeys(texts, part * 5_000))) == set(texts)
    assert searched
    assert all(len(text) <= validation.SEARCHED_CHARACTERS for text in searched)


def test_merchant_and_terminal_ids_that_pass_the_luhn_check_are_accepted() -> None:
    """Numeric merchant and terminal ids that look like card numbers still pass validation.

    One numeric id in ten passes it by chance.
    """
    for number in range(100):
        terminal, merchant = str(4_970_100_000_000 + number), str(378_282_246_310_000 + number)
        key = f"{terminal}.20261123.000041.0200"
        ids = {"terminal_id": terminal, "merchant_id": merchant}
        assert invalid_fields(**ids) == []
        assert invalid_fields(**ids, kind=Type.REFUND, original_key=key) == []
        assert invalid_close_fields(**ids) == []
        assert check_interim(merchant, terminal, 0) == []
        assert check_key(key) == []


@given(st.uuids() | st.binary(min_size=32, max_size=32).map(bytes.hex))
@example("11111111-1111-4111-8111-411111111111")
@example("4111111111111111" * 4)
def test_uuid_or_hash_token_is_not_mistaken_for_a_card_number(token: object) -> None:
    assert invalid_fields(card_token=str(token)) == []


def test_long_dcc_rate_is_not_mistaken_for_a_card_number() -> None:
    """An exchange rate with many digits passes validation, and is not taken for a card number."""
    for rate in range(100):
        dcc = Dcc(667, "USD", f"0.006670000000{rate:02d}")
        assert invalid_fields(service=Service.DCC, dcc=dcc) == []


@given(st.text("0123456789", min_size=11, max_size=18), st.sampled_from(["", " ", "-", "　"]))
def test_any_luhn_valid_number_is_detected_as_a_card_number(digits: str, between: str) -> None:
    check = next(digit for digit in "0123456789" if passes_luhn(digits + digit))
    assert holds_card_number(between.join(digits + check))
    wrong = str((int(check) + 1) % 10)
    assert not passes_luhn(digits + wrong)


# --- closes, interim totals, inquiries -----------------------------------------------------------


def invalid_close_fields(**changes: Any) -> list[str]:
    close: dict[str, Any] = {
        "merchant_id": "SHOP-1",
        "terminal_id": "T0001",
        "business_date": 20261123,
        "stan": 42,
        "service": 0,
        "expected": (),
    }
    return [problem.field for problem in check_close(**(close | changes))]


@pytest.mark.parametrize(
    ("service", "expected", "at_fault"),
    [
        *((service, (), []) for service in range(8)),
        *((service, (), ["service"]) for service in (8, -1)),
        (1, (ServiceTotal(1, 2, 3),), []),
        (1, (ServiceTotal(2),), ["expected[0].service"]),
        (0, (ServiceTotal(0),), ["expected[0].service"]),
        (0, (ServiceTotal(1), ServiceTotal(1)), ["expected[1].service"]),
        (0, (ServiceTotal(1, -1),), ["expected[0].count"]),
        (0, (ServiceTotal(1, 1, -1),), ["expected[0].captured_minor"]),
        (0, (ServiceTotal(1, 1, 1, SUM_MAX_MINOR + 1),), ["expected[0].voided_minor"]),
        (0, (ServiceTotal(1, 1, 1, 1, 2**63 - 1),), ["expected[0].refunded_minor"]),
    ],
)
def test_close_validation_checks_the_service_and_expected_totals(
    service: int, expected: tuple[ServiceTotal, ...], at_fault: list[str]
) -> None:
    """Validating a daily-close request names its service or expected totals if they are invalid."""
    assert invalid_close_fields(service=service, expected=expected) == at_fault


def test_interim_validation_checks_merchant_terminal_and_service() -> None:
    """A running-totals request with a bad merchant, terminal and service gets an error for each."""
    assert check_interim("SHOP-1", "T0001", 0) == []
    problems = check_interim("", "T.1", 8)
    assert [problem.field for problem in problems] == ["merchant_id", "terminal_id", "service"]


def test_inquiry_requires_a_complete_idempotency_key() -> None:
    assert check_key(ORIGINAL) == []
    for key in ("", "T0001", PAN, ORIGINAL + "\n"):
        assert [problem.field for problem in check_key(key)] == ["idempotency_key"]


def test_a_withdrawn_currency_is_refused_for_new_payments_only(harness):
    """New payments in a discontinued currency are refused; retries and refunds are accepted."""
    lev = Dcc(1100, "BGN", "0.011")
    earlier = harness.command(Service.DCC, Type.SALE, dcc=lev)
    harness.apply(earlier, log_format=3)
    for kind in (Type.SALE, Type.AUTHORISE):
        assert (
            harness.admit(harness.command(Service.DCC, kind, dcc=lev)).field == "dcc.card_currency"
        )
    assert harness.admit(earlier).replayed
    assert harness.admit(harness.command(Service.DCC, Type.REFUND, of=earlier.key, dcc=lev)) is None
