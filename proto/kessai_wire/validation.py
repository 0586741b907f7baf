"""Stateless validation of request fields, applied by clients and again by nodes."""

import re
from collections.abc import Sequence
from datetime import date
from typing import Final, NamedTuple

from kessai_wire.keys import business_date_of, idempotency_key, terminal_of
from kessai_wire.services import (
    ALLOWED,
    AMOUNT_MAX_MINOR,
    BEGINS,
    KEEPS_ACCOUNT,
    NAMES_ORIGINAL,
    PAIRS,
    SETTLEMENT_CURRENCY,
    SUM_MAX_MINOR,
)
from kessai_wire.values import CardWrite, Dcc, Service, ServiceTotal, Type

DIGITS_MIN: Final = 12
DIGITS_MAX: Final = 19

# Space, hyphen, and what a Japanese input method, a word processor or a web page makes of them.
_BETWEEN: Final = (
    r"[\s\-\u2010-\u2015\u2043\u2212\ufe58\ufe63\uff0d"  # spaces and dashes
    r"\u30fc\uff70\u2500\u2501\u301c\uff5e\u30fb\uff65"  # kana length marks, lines, waves, dots
    r"\u00ad\u200b-\u200f\u2060\ufeff]"  # invisible characters
)
_LONG_RUN: Final = re.compile(rf"\d(?:{_BETWEEN}{{0,3}}\d){{{DIGITS_MIN - 1},}}")
_GROUP: Final = re.compile(r"\d+")


def holds_card_number(text: str) -> bool:
    """Whether any run of digit groups in `text` reads as a card number."""
    run = _LONG_RUN.search(text)
    while run is not None:
        if _groups_form_card_number(_GROUP.findall(run.group())):
            return True
        run = _LONG_RUN.search(text, run.end())
    return False


def passes_luhn(digits: str) -> bool:
    """Whether a digit string passes the Luhn checksum that card numbers use.

    See ISO/IEC 7812-1, annex B. `digits` are decimal digits of any script.
    """
    total = 0
    for place, digit in enumerate(reversed(digits)):
        value = int(digit)
        if place % 2:
            value = value * 2 - 9 if value > 4 else value * 2
        total += value
    return total % 10 == 0


def _groups_form_card_number(groups: list[str]) -> bool:
    """Whether any consecutive digit groups join into a Luhn-valid number of card length."""
    for first in range(len(groups)):
        digits = ""
        for group in groups[first:]:
            digits += group
            if len(digits) > DIGITS_MAX:
                break
            if len(digits) >= DIGITS_MIN and passes_luhn(digits):
                return True
    return False


_CODES: Final[dict[int, str]] = {
    0: "BIF CLP DJF GNF ISK JPY KMF KRW PYG RWF UGX VND VUV XAF XOF XPF",
    2: (
        "AED AFN ALL AMD AOA ARS AUD AWG AZN BAM BBD BDT BGN BMD BND BOB BRL BSD BTN BWP BYN BZD "
        "CAD CDF CHF CNY COP CRC CUP CVE CZK DKK DOP DZD EGP ERN ETB EUR FJD FKP GBP GEL GHS GIP "
        "GMD GTQ GYD HKD HNL HTG HUF IDR ILS INR IRR JMD KES KGS KHR KPW KYD KZT LAK LBP LKR LRD "
        "LSL MAD MDL MGA MKD MMK MNT MOP MRU MUR MVR MWK MXN MYR MZN NAD NGN NIO NOK NPR NZD PAB "
        "PEN PGK PHP PKR PLN QAR RON RSD RUB SAR SBD SCR SDG SEK SGD SHP SLE SOS SRD SSP STN SVC "
        "SYP SZL THB TJS TMT TOP TRY TTD TWD TZS UAH USD UYU UZS VED VES WST XCD XCG YER ZAR ZMW "
        "ZWG"
    ),
    3: "BHD IQD JOD KWD LYD OMR TND",
}

EXPONENT: Final[dict[str, int]] = {
    code: exponent for exponent, codes in _CODES.items() for code in codes.split()
}
"""Digits below the unit of each currency: JPY 0, USD 2, KWD 3."""

RATE_MAX_CHARACTERS: Final = 16
_RATE: Final = re.compile(r"[0-9]+(?:\.[0-9]+)?")


def dcc_problem(amount_minor: int, dcc: Dcc) -> tuple[str, str] | None:
    """Return the invalid field of a currency conversion offer and its problem, or None.

    The field is named within `dcc`, and the offer is for `amount_minor` JPY.
    The card amount must be the JPY amount times the rate, in minor units of the card currency, give
    or take one: schemes round in different directions. So an amount stated with another currency's
    exponent does not pass.
    """
    exponent = EXPONENT.get(dcc.card_currency)
    if exponent is None or dcc.card_currency == SETTLEMENT_CURRENCY:
        return "card_currency", f"an ISO 4217 currency other than {SETTLEMENT_CURRENCY}"
    if not 0 < dcc.card_amount_minor <= AMOUNT_MAX_MINOR:
        return "card_amount_minor", f"from 1 to {AMOUNT_MAX_MINOR}"
    if len(dcc.rate) > RATE_MAX_CHARACTERS or not _RATE.fullmatch(dcc.rate):
        return "rate", f"a decimal number of at most {RATE_MAX_CHARACTERS} characters"
    whole, _, fraction = dcc.rate.partition(".")
    rate, scale = int(whole + fraction), 10 ** len(fraction)
    if rate == 0:
        return "rate", "above zero"
    difference = amount_minor * rate * 10**exponent - dcc.card_amount_minor * scale
    if abs(difference) > scale:
        return "card_amount_minor", f"not the amount times the rate in {dcc.card_currency}"
    return None


MEMO_MAX_CHARACTERS: Final = 64
STAN_MAX: Final = 999_999

SEARCHED_CHARACTERS: Final = 64
"""No text field may be longer. What follows is not searched for card numbers: that takes the leader
0.01 ms a character, and the text is refused for its length."""


class FieldProblem(NamedTuple):
    """An invalid request field and a description of the expected value."""

    field: str
    description: str


_MERCHANT: Final = re.compile(r"[A-Z0-9a-z-]{1,15}").fullmatch
_TERMINAL: Final = re.compile(r"[A-Z0-9a-z-]{1,13}").fullmatch
_BRAND: Final = re.compile(r"[A-Z0-9a-z_-]{0,24}").fullmatch
_TOKEN: Final = re.compile(r"[A-Z0-9a-z_-]{4,64}").fullmatch
_MADE_TOKEN: Final = re.compile(
    r"[0-9A-Fa-f]{8}(?:-[0-9A-Fa-f]{4}){3}-[0-9A-Fa-f]{12}|[0-9A-Fa-f]{64}"
).fullmatch
"""UUIDs and 256-bit hashes are exempt from the card number check. 32 digits could be track 2."""
_LAST4: Final = re.compile(r"[0-9]{4}").fullmatch
_KEY: Final = re.compile(r"[A-Z0-9a-z-]{1,13}\.[0-9]{8}\.[0-9]{6}\.[0-9]{4}").fullmatch
_CONTROL: Final = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028\u2029]").search
_ZERO: Final = frozenset({int(Type.BALANCE), int(Type.ADVICE)})
_BALANCE: Final = int(Type.BALANCE)
_ADVICE: Final = int(Type.ADVICE)
_DCC: Final = int(Service.DCC)
_DCC_NEEDED: Final = frozenset({int(Type.AUTHORISE), int(Type.SALE)})


def check_settle(
    merchant_id: str,
    terminal_id: str,
    service: int,
    brand: str,
    kind: int,
    amount_minor: int,
    currency: str,
    business_date: int,
    stan: int,
    card_token: str,
    card_last4: str,
    original_key: str,
    dcc: Dcc | None,
    card_write: int,
    memo: str,
) -> list[FieldProblem]:
    """List the invalid fields of a SettleRequest, given its raw values in message order.

    `kind` is the message's `type`; `dcc` None and `card_write` 0 where the message has none.
    """
    problems: list[FieldProblem] = []
    _check_key_fields(problems, merchant_id, terminal_id, business_date, stan)
    if (service, kind) not in PAIRS:
        problems.append(_describe_invalid_service_or_type(service, kind))
    if brand and not _BRAND(brand):
        problems.append(FieldProblem("brand", "up to 24 of A-Z a-z 0-9 - _"))
    if not 0 < amount_minor <= AMOUNT_MAX_MINOR and (amount_minor != 0 or kind not in _ZERO):
        problems.append(FieldProblem("amount_minor", f"from 1 to {AMOUNT_MAX_MINOR}"))
    if kind == _BALANCE and amount_minor:
        problems.append(FieldProblem("amount_minor", "0 for BALANCE"))
    if currency != SETTLEMENT_CURRENCY:
        problems.append(FieldProblem("currency", f"{SETTLEMENT_CURRENCY}, in whole yen"))
    _check_card(problems, service, kind, card_token, card_last4)
    if kind in NAMES_ORIGINAL:
        if not _KEY(original_key):
            problems.append(
                FieldProblem("original_key", "expected the key of the original transaction")
            )
    elif original_key and kind == Type.EARN:
        own_key = idempotency_key(terminal_id, business_date, stan, Type.EARN)
        if original_key == own_key or not _is_valid_receipt_key(original_key, business_date):
            problems.append(FieldProblem("original_key", "the key on an earlier receipt"))
    elif original_key:
        problems.append(FieldProblem("original_key", "only where another transaction is acted on"))
    if dcc is not None or service == _DCC:
        _check_dcc(problems, service, kind, amount_minor, dcc)
    if kind == _ADVICE:
        if not CardWrite.UNKNOWN <= card_write <= CardWrite.NOT_WRITTEN:
            problems.append(FieldProblem("card_write", "UNKNOWN, WRITTEN or NOT_WRITTEN"))
    elif card_write:
        problems.append(FieldProblem("card_write", "for ADVICE only"))
    if memo and (len(memo) > MEMO_MAX_CHARACTERS or _CONTROL(memo)):
        problems.append(
            FieldProblem("memo", f"up to {MEMO_MAX_CHARACTERS} characters, none of them control")
        )
    # Where a card or a person could put one. Ids of merchants and terminals, keys and rates are not
    # looked at: one in ten numeric ids passes the check, and could never pay.
    _check_card_numbers(problems, "brand", brand)
    if not _MADE_TOKEN(card_token):
        _check_card_numbers(problems, "card_token", card_token)
    _check_card_numbers(problems, "memo", memo)
    return problems


def check_close(
    merchant_id: str,
    terminal_id: str,
    business_date: int,
    stan: int,
    service: int,
    expected: Sequence[ServiceTotal],
) -> list[FieldProblem]:
    """List the invalid fields of a CloseRequest. `service` 0 is all; `expected` may be empty."""
    problems: list[FieldProblem] = []
    _check_key_fields(problems, merchant_id, terminal_id, business_date, stan)
    _check_service_or_all(problems, service)
    seen: set[int] = set()
    for place, total in enumerate(expected):
        name = f"expected[{place}]"
        if total.service not in _SERVICES or (service and total.service != service):
            problems.append(FieldProblem(f"{name}.service", "one of the services being closed"))
        elif total.service in seen:
            problems.append(FieldProblem(f"{name}.service", "each service once"))
        seen.add(total.service)
        for field in ("count", "captured_minor", "voided_minor", "refunded_minor"):
            if not 0 <= getattr(total, field) <= SUM_MAX_MINOR:
                problems.append(FieldProblem(f"{name}.{field}", f"from 0 to {SUM_MAX_MINOR}"))
        if len(seen) > len(_SERVICES):
            break
    return problems


def check_interim(merchant_id: str, terminal_id: str, service: int) -> list[FieldProblem]:
    """List the invalid fields of an InterimRequest. `service` 0 is all."""
    problems: list[FieldProblem] = []
    _check_merchant_and_terminal(problems, merchant_id, terminal_id)
    _check_service_or_all(problems, service)
    return problems


def check_key(idempotency_key: str) -> list[FieldProblem]:
    """Return a list with one problem if the idempotency key is malformed, else an empty one."""
    if _KEY(idempotency_key):
        return []
    return [
        FieldProblem(
            "idempotency_key",
            "expected TERMINAL.YYYYMMDD.STAN.CLASS, such as T0001.20261123.000042.0200",
        )
    ]


def check_inquiry(idempotency_key: str, merchant_id: str) -> list[FieldProblem]:
    """List the problems with an inquiry's idempotency key and optional merchant ID."""
    problems = check_key(idempotency_key)
    if merchant_id and not problems:
        _check_merchant_and_terminal(problems, merchant_id, terminal_of(idempotency_key))
    return problems


def _check_merchant_and_terminal(
    problems: list[FieldProblem], merchant_id: str, terminal_id: str
) -> None:
    """Add a problem for a malformed merchant ID or terminal ID."""
    if not _MERCHANT(merchant_id):
        problems.append(FieldProblem("merchant_id", "1 to 15 of A-Z a-z 0-9 -"))
    if not _TERMINAL(terminal_id):
        problems.append(FieldProblem("terminal_id", "1 to 13 of A-Z a-z 0-9 -"))


def _check_key_fields(
    problems: list[FieldProblem], merchant_id: str, terminal_id: str, business_date: int, stan: int
) -> None:
    """Add a problem for each invalid merchant ID, terminal ID, business date or STAN."""
    _check_merchant_and_terminal(problems, merchant_id, terminal_id)
    if not _is_date(business_date):
        problems.append(FieldProblem("business_date", "a date as YYYYMMDD, from 2000 to 2099"))
    if not 0 < stan <= STAN_MAX:
        problems.append(FieldProblem("stan", f"from 1 to {STAN_MAX}"))


def _is_valid_receipt_key(key: str, latest_date: int) -> bool:
    """Whether a purchase's idempotency key is well-formed and not dated after a given day."""
    purchased = business_date_of(key)
    return bool(_KEY(key)) and _is_date(purchased) and purchased <= latest_date


def _is_date(yyyymmdd: int) -> bool:
    """Whether the number is a valid YYYYMMDD date in the years 2000 to 2099."""
    try:
        return 2000 <= date(yyyymmdd // 10_000, yyyymmdd // 100 % 100, yyyymmdd % 100).year <= 2099
    except ValueError, OverflowError:
        return False


def _check_service_or_all(problems: list[FieldProblem], service: int) -> None:
    """Add a problem unless `service` is a known service, or 0 for all services."""
    if service and service not in _SERVICES:
        problems.append(FieldProblem("service", "one of the seven services, or none for all"))


_SERVICES: Final = frozenset(int(service) for service in Service)


def _describe_invalid_service_or_type(service: int, kind: int) -> FieldProblem:
    """Describe an unknown service, or a transaction type that the service does not allow."""
    if service not in _SERVICES:
        return FieldProblem("service", "one of the seven services")
    allowed = " ".join(sorted(kind.name for kind in ALLOWED[Service(service)]))
    return FieldProblem("type", f"{Service(service).name} allows {allowed}")


def _check_card(
    problems: list[FieldProblem], service: int, kind: int, card_token: str, card_last4: str
) -> None:
    """Add a problem for a missing or malformed card token, or malformed last four digits."""
    if card_token:
        if not _TOKEN(card_token):
            problems.append(FieldProblem("card_token", "4 to 64 of A-Z a-z 0-9 - _"))
    elif kind in BEGINS or service in KEEPS_ACCOUNT:
        problems.append(FieldProblem("card_token", "needed: 4 to 64 of A-Z a-z 0-9 - _"))
    if card_last4 and not _LAST4(card_last4):
        problems.append(FieldProblem("card_last4", "4 digits"))


def _check_dcc(
    problems: list[FieldProblem], service: int, kind: int, amount_minor: int, dcc: Dcc | None
) -> None:
    """Add a problem if the currency conversion offer is missing, not allowed or invalid."""
    if dcc is None:
        if kind in _DCC_NEEDED:
            problems.append(FieldProblem("dcc", "needed: card amount, card currency and rate"))
    elif service != _DCC:
        problems.append(FieldProblem("dcc", "for service DCC only"))
    else:
        problem = dcc_problem(amount_minor, dcc)
        if problem is not None:
            problems.append(FieldProblem(f"dcc.{problem[0]}", problem[1]))


def _check_card_numbers(problems: list[FieldProblem], field: str, text: str) -> None:
    """Add a problem for `field` if its text contains a card number."""
    # Most texts are too short to hold one: that look costs next to nothing.
    if len(text) >= DIGITS_MIN and holds_card_number(text[:SEARCHED_CHARACTERS]):
        problems.append(FieldProblem(field, "holds a card number: send a token, never the number"))
