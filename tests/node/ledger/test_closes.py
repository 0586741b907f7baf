"""The daily close and interim totals: their contents, resets and mismatches."""

import pytest

from node.api.messages import interim_reply
from node.ledger.admission import admit
from node.ledger.commands import CardWrite, Outcome, Receipt, Service, ServiceTotal, Type
from node.ledger.tables import Table
from tests.node.driver.alone import leading
from tests.node.driver.test_in_flight import make_command
from tests.node.ledger.harness import LedgerHarness, approved, declined

CREDIT, POINT = Service.CREDIT, Service.POINT


def close(
    harness: LedgerHarness,
    service: Service | int = 0,
    *,
    terminal: str = "T1",
    expected: tuple[ServiceTotal, ...] | None = None,
) -> Receipt:
    """Apply a terminal's daily close, and return its receipt."""
    return harness.do(service, Type.CLOSE, terminal=terminal, token="", expected=expected)


def test_daily_close_returns_the_totals_of_one_service_or_of_all_services_in_order(
    harness: LedgerHarness,
) -> None:
    """A daily close returns the requested service's totals, or by default every service's."""
    approved(harness.do(POINT, Type.EARN, 10))
    approved(harness.do(CREDIT, Type.SALE))
    assert approved(close(harness, POINT)).totals == (ServiceTotal(POINT, 1, 10),)
    assert harness.open() == (ServiceTotal(CREDIT, 1, 1000),)
    approved(harness.do(POINT, Type.EARN, 10))
    assert [total.service for total in approved(close(harness)).totals] == [CREDIT, POINT]


def test_daily_close_without_transactions_is_approved_with_empty_totals(
    harness: LedgerHarness,
) -> None:
    assert approved(close(harness)).totals == ()
    assert approved(close(harness, CREDIT)).totals == (ServiceTotal(CREDIT),)
    assert not list(harness.storage.scan(Table.CLOSING))


def test_reading_interim_totals_does_not_reset_them(harness: LedgerHarness) -> None:
    """Reading a terminal's running totals since its last daily close leaves them unchanged.

    The totals exclude declines, balance inquiries and authorisations.
    """
    harness.do(CREDIT, Type.SALE, token="tok-DECLINE05")
    harness.do(POINT, Type.BALANCE)
    harness.do(CREDIT, Type.AUTHORISE)
    assert harness.open() == ()
    approved(harness.do(CREDIT, Type.SALE))
    assert harness.open() == harness.open() == (ServiceTotal(CREDIT, 1, 1000),)
    assert harness.open(CREDIT) == (ServiceTotal(CREDIT, 1, 1000),)
    assert harness.open(POINT) == (ServiceTotal(POINT),)
    assert harness.open(terminal="T-NEW") == ()


@pytest.mark.parametrize(
    "expected",
    [
        (ServiceTotal(CREDIT, 1, 1000),),
        (ServiceTotal(POINT), ServiceTotal(CREDIT, 1, 1000), ServiceTotal(Service.DCC)),
    ],
)
def test_daily_close_is_approved_when_the_expected_totals_match(
    harness: LedgerHarness, expected: tuple[ServiceTotal, ...]
) -> None:
    approved(harness.do(CREDIT, Type.SALE))
    approved(close(harness, expected=expected))
    assert harness.open() == ()


@pytest.mark.parametrize(
    "expected",
    [
        (),
        (ServiceTotal(CREDIT, 1, 999),),
        (ServiceTotal(CREDIT, 2, 1000),),
        (ServiceTotal(POINT, 1, 1000),),
        (ServiceTotal(CREDIT, 1, 1000), ServiceTotal(POINT, 1, 1)),
    ],
)
def test_daily_close_with_wrong_totals_returns_both_and_resets_nothing(
    harness: LedgerHarness, expected: tuple[ServiceTotal, ...]
) -> None:
    """A daily close with wrong terminal totals reports both sides' totals and closes nothing."""
    approved(harness.do(CREDIT, Type.SALE))
    command = harness.command(0, Type.CLOSE, token="", expected=expected)
    (receipt,) = harness.apply(command)
    assert (receipt.outcome, receipt.response_code) == (Outcome.MISMATCH, "95")
    assert receipt.totals == (ServiceTotal(CREDIT, 1, 1000),)
    assert receipt.expected == expected
    assert receipt.reason
    assert harness.open() == receipt.totals
    (again,) = admit(harness.storage, (command,))
    assert isinstance(again, Receipt)
    assert (again.replayed, again.totals, again.expected) == (True, receipt.totals, expected)
    assert approved(close(harness)).totals == receipt.totals, "a new key closes what is there"


def test_a_terminal_id_changes_merchant_only_after_its_totals_are_closed(harness):
    """Another merchant can charge on a terminal only after the first merchant's daily close."""
    sale = approved(harness.do(CREDIT, Type.SALE, 50_000, merchant="M42"))
    assert declined(harness.do(0, Type.CLOSE, merchant="M43"), "58").totals == ()
    foreign = declined(harness.do(POINT, Type.EARN, merchant="M43"), "58")
    approved(harness.do(POINT, Type.REVERSAL, of=foreign.key, merchant="M43"))
    assert harness.do(0, Type.CLOSE, merchant="M42").totals == (ServiceTotal(CREDIT, 1, 50_000),)

    approved(harness.do(CREDIT, Type.SALE, 700, merchant="M43"))
    for kind in (Type.REFUND, Type.VOID, Type.REVERSAL):
        declined(harness.do(CREDIT, kind, 50_000, of=sale.key, merchant="M42"), "58")
    approved(harness.do(CREDIT, Type.VOID, 50_000, of=sale.key, merchant="M42", terminal="T2"))
    assert harness.do(0, Type.CLOSE, merchant="M43").totals == (ServiceTotal(CREDIT, 1, 700),)


def test_terminal_in_use_by_one_merchant_can_authorise_but_not_capture_for_another(harness):
    """A terminal with one merchant's open totals can place holds for another, but not charge."""
    approved(harness.do(CREDIT, Type.SALE, merchant="M42"))
    hold = approved(harness.do(CREDIT, Type.AUTHORISE, merchant="M43"))
    declined(harness.do(CREDIT, Type.CAPTURE, of=hold.key, merchant="M43"), "58")
    approved(harness.do(CREDIT, Type.CAPTURE, of=hold.key, merchant="M43", terminal="T2"))


def test_daily_close_succeeds_after_another_merchant_reports_a_failed_top_up(harness):
    """A terminal's daily close includes a top-up that another merchant reported as failed."""
    key = approved(harness.do(Service.E_MONEY, Type.TOP_UP)).key
    approved(harness.do(Service.E_MONEY, Type.ADVICE, of=key, write=CardWrite.UNKNOWN))
    elsewhere = {"merchant": "M43", "terminal": "T2", "write": CardWrite.NOT_WRITTEN}
    approved(harness.do(Service.E_MONEY, Type.ADVICE, of=key, **elsewhere))
    assert harness.do(0, Type.CLOSE).totals == (ServiceTotal(Service.E_MONEY, 2, 1000, 1000),)


async def test_interim_totals_are_hidden_from_another_merchant(tmp_path):
    """A merchant that asks for the running totals of another merchant's terminal gets none."""
    async with leading(tmp_path) as engine:
        await engine.submit(make_command(1, merchant_id="M42", terminal_id="T7"))
        found = await engine.read_interim_totals("T7", 0)
    assert [len(interim_reply(found, each).totals) for each in ("M42", "M43")] == [1, 0]
