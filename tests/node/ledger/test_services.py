"""Transaction types per service, reference numbers, declines, and the services of a site."""

from collections.abc import Sequence
from functools import partial

import msgspec
import pytest

from node.ledger.admission import Admit, Refusal, RefusalKind, admit
from node.ledger.apply import approval_code
from node.ledger.availability import with_offered_check
from node.ledger.commands import Command, Receipt, Service, State, Type
from node.ledger.services import AMOUNT_MAX_MINOR, SUM_MAX_MINOR, WORDINGS
from node.ledger.tables import MemoryStorage, Table
from tests.node.ledger.harness import LedgerHarness, approved, declined

CARD = {Type.AUTHORISE, Type.CAPTURE, Type.SALE, Type.VOID, Type.REFUND, Type.REVERSAL}
TABLE = {
    Service.CREDIT: CARD,
    Service.UNIONPAY: CARD,
    Service.J_DEBIT: {Type.SALE, Type.REFUND, Type.REVERSAL},
    Service.E_MONEY: {
        Type.SALE,
        Type.REFUND,
        Type.TOP_UP,
        Type.BALANCE,
        Type.ADVICE,
        Type.REVERSAL,
    },
    Service.POINT: {Type.EARN, Type.REDEEM, Type.CANCEL, Type.BALANCE, Type.REVERSAL},
    Service.COUPON: {Type.REDEEM, Type.CANCEL, Type.REVERSAL},
    Service.DCC: CARD,
}
ALL = [(service, kind) for service in Service for kind in Type if kind < Type.CLOSE]


@pytest.mark.parametrize(("service", "kind"), ALL)
def test_transaction_type_unsupported_by_the_service_is_refused_and_declined(
    harness: LedgerHarness, service: Service, kind: Type
) -> None:
    """A transaction type that its payment service does not support is declined with code 57."""
    command = harness.command(service, kind, of="T1.20261123.999999.0200")
    answer = harness.admit(command)
    refused = isinstance(answer, Refusal) and answer.kind is RefusalKind.NOT_ALLOWED
    assert refused == (kind not in TABLE[service])
    if refused:
        declined(harness.apply(command)[0], "57")


def test_rrn_and_approval_code_depend_only_on_the_log_position() -> None:
    """A payment's reference number and approval code depend only on its position in the log."""
    harness, other = LedgerHarness(), LedgerHarness()
    first = harness.apply(*(harness.command(Service.CREDIT, Type.SALE) for _ in range(3)))
    second = harness.apply(harness.command(Service.CREDIT, Type.SALE))
    references = [receipt.rrn for receipt in (*first, *second)]
    assert references == ["000000001000", "000000001001", "000000001002", "000000002000"]
    codes = [receipt.approval_code for receipt in (*first, *second)]
    assert len(set(codes)) == 4
    assert all(len(code) == 6 and code.isdigit() for code in codes)
    again = other.apply(*(other.command(Service.J_DEBIT, Type.SALE, 5) for _ in range(3)))
    assert [receipt.rrn for receipt in again] == references[:3]
    assert [receipt.approval_code for receipt in again] == codes[:3]


def test_approval_codes_are_unique_across_16_full_batches() -> None:
    codes = {approval_code(index, place) for index in range(16) for place in range(4096)}
    assert len(codes) == 16 * 4096


@pytest.mark.parametrize(
    "ending",
    ["DECLINE05", "LOST41", "STOLEN43", "NOFUNDS51", "EXPIRED54", "NOTPERMITTED57", "LIMIT61"],
)
@pytest.mark.parametrize(
    ("service", "kind"),
    [
        (Service.CREDIT, Type.AUTHORISE),
        (Service.CREDIT, Type.SALE),
        (Service.J_DEBIT, Type.SALE),
        (Service.E_MONEY, Type.TOP_UP),
        (Service.E_MONEY, Type.BALANCE),
        (Service.POINT, Type.EARN),
        (Service.COUPON, Type.REDEEM),
    ],
)
def test_card_token_is_declined_with_the_response_code_in_its_suffix(
    harness: LedgerHarness, service: Service, kind: Type, ending: str
) -> None:
    """A test card token that ends in a decline code is declined with that code."""
    receipt = declined(harness.do(service, kind, token=f"tok-7f-{ending}"), ending[-2:])
    assert receipt.state == State.DECLINED
    assert receipt.approval_code == ""
    assert receipt.reason
    assert harness.state(receipt.key) is State.DECLINED
    assert harness.open() == ()


@pytest.mark.parametrize("amount", [0, -1, AMOUNT_MAX_MINOR + 1, 2**63 - 1, -(2**63)])
def test_sale_with_an_out_of_range_amount_is_declined_when_applied(
    harness: LedgerHarness, amount: int
) -> None:
    declined(harness.do(Service.CREDIT, Type.SALE, amount), "13")


def test_payment_that_would_overflow_a_total_is_declined(harness: LedgerHarness) -> None:
    sale = approved(harness.do(Service.CREDIT, Type.SALE, AMOUNT_MAX_MINOR))
    full = SUM_MAX_MINOR - 5
    storage = MemoryStorage(harness.storage)
    storage.put(Table.TOTAL, [("T1", msgspec.msgpack.encode({1: [1, 1, 1, full, full, full]}))])
    harness.storage, kept = storage, harness.storage
    declined(harness.do(Service.CREDIT, Type.SALE, 6), "61")
    declined(harness.do(Service.CREDIT, Type.VOID, AMOUNT_MAX_MINOR, of=sale.key), "61")
    declined(harness.do(Service.CREDIT, Type.REFUND, 6, of=sale.key), "61")
    hold = approved(harness.do(Service.CREDIT, Type.AUTHORISE, 6))
    declined(harness.do(Service.CREDIT, Type.CAPTURE, 6, of=hold.key), "61")
    approved(harness.do(Service.CREDIT, Type.SALE, 5))
    harness.storage = kept


def admit_at_site(
    harness: LedgerHarness, command: Command, offered: Sequence[str] = ("CREDIT",)
) -> object:
    """Return the admission result at site b, which offers only these services."""
    ask: Admit = partial(admit, harness.storage)
    (answer,) = with_offered_check("b", offered, ask)([command])
    return answer


@pytest.mark.parametrize("service", [each for each in Service if each is not Service.CREDIT])
def test_service_not_offered_by_the_site_is_refused_with_fallback_advice(service: Service) -> None:
    """A payment for a service that the site lacks is refused, with advice on how else to pay."""
    harness = LedgerHarness()
    refused = admit_at_site(harness, harness.command(service, Type.SALE))
    assert isinstance(refused, Refusal)
    assert refused.kind is RefusalKind.SERVICE_NOT_OFFERED
    assert (refused.response_code, refused.field) == ("91", "")
    facts = dict(refused.facts)
    assert facts == {
        "service": service.name,
        "site": "b",
        "offered": "CREDIT",
        "fallback": WORDINGS[service].fallback,
        "fallback_ja": WORDINGS[service].fallback_ja,
    }
    assert facts["fallback"] in refused.message
    assert facts["fallback_ja"] in refused.message


def test_site_accepts_retries_reversals_and_closes_of_a_service_it_does_not_offer() -> None:
    """A site that lacks a service still lets terminals finish or undo earlier payments of it."""
    harness = LedgerHarness()
    topped_up = harness.command(Service.E_MONEY, Type.TOP_UP)
    harness.apply(topped_up)
    again = admit_at_site(harness, topped_up)
    assert isinstance(again, Receipt)
    assert again.replayed
    reversal = harness.command(Service.E_MONEY, Type.REVERSAL, of="T1.20261123.000009.0200")
    close = harness.command(0, Type.CLOSE, 0)
    assert admit_at_site(harness, reversal) is admit_at_site(harness, close) is None


def test_site_offers_every_service_if_none_is_listed() -> None:
    harness = LedgerHarness()
    assert admit_at_site(harness, harness.command(Service.E_MONEY, Type.SALE), ()) is None
