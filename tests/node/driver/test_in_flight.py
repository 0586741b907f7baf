"""Requests that refer to a payment that is still in flight, on a single-node leader."""

import asyncio
from pathlib import Path

import pytest

from kessai_wire import settlement_pb2 as pb
from node.api import messages
from node.ledger.apply import Interim
from node.ledger.commands import Command, Receipt, Type
from tests.node.api.fake_server import sale
from tests.node.driver.alone import leading

SALE = "T0001.20261123.000001.0200"


def make_command(stan: int, kind: Type = Type.SALE, **fields: object) -> Command:
    """Build a validated command. The default is a credit sale."""
    command = messages.settle_command(sale(stan=stan, type=int(kind), **fields))
    assert isinstance(command, Command), command
    return command


@pytest.mark.parametrize("kind", [Type.VOID, Type.REFUND, Type.REVERSAL])
@pytest.mark.parametrize("queued", [True, False])
async def test_C5_in_flight_sale_can_be_voided_refunded_or_reversed(
    tmp_path: Path, kind: Type, queued: bool
) -> None:
    """A void, refund or reversal is approved even if its sale is still being committed."""
    async with leading(tmp_path) as engine:
        selling = engine.submit(make_command(1))
        if not queued:
            await asyncio.sleep(0)  # it is on its way into the log
        undone = await engine.submit(make_command(2, kind, original_key=SALE))
        assert (await selling).response_code == "00"
        assert isinstance(undone, Receipt), undone
        assert undone.response_code == "00"


async def test_C5_in_flight_capture_can_be_voided(tmp_path: Path) -> None:
    """Voiding an authorisation is approved while its capture is still being committed.

    Until the capture is applied, the stored authorisation cannot be voided.
    """
    async with leading(tmp_path) as engine:
        hold = make_command(1, Type.AUTHORISE)
        await engine.submit(hold)
        capturing = engine.submit(make_command(2, Type.CAPTURE, original_key=hold.key))
        voided = await engine.submit(make_command(3, Type.VOID, original_key=hold.key))
        captured = await capturing
        assert captured.response_code == "00"
        assert isinstance(voided, Receipt), voided
        assert voided.response_code == "00"


async def test_C5_concurrent_sale_close_and_void_apply_in_submission_order(tmp_path: Path) -> None:
    async with leading(tmp_path) as engine:
        closing = messages.close_command(
            pb.CloseRequest(
                merchant_id="M0001", terminal_id="T0001", business_date=20261123, stan=2
            )
        )
        assert isinstance(closing, Command)
        engine.submit(make_command(1))
        closed = engine.submit(closing)
        voided = await engine.submit(make_command(3, Type.VOID, original_key=SALE))
        assert isinstance(voided, Receipt), voided
        total = await closed
        assert isinstance(total, Receipt), total
        assert [each.count for each in total.totals] == [1]
        found = await engine.read_interim_totals("T0001", 0)
        assert isinstance(found, Interim)
        (open_,) = found.totals
        assert (open_.captured_minor, open_.voided_minor) == (0, 1200)


async def test_C5_inquiry_waits_for_an_in_flight_payment(tmp_path: Path) -> None:
    async with leading(tmp_path) as engine:
        selling = engine.submit(make_command(1))
        found = (await engine.inquire(SALE)).record
        assert found is not None
        assert found.receipt == await selling
