"""Every payment is approved when all terminals call at once, as they do after a failover."""

import asyncio
from pathlib import Path

import grpc.aio
import pytest

from coordinator.runtime.open_files import raise_file_limit
from coordinator.tls.connections import dial
from kessai_wire import settlement_pb2 as pb
from kessai_wire.settlement_pb2_grpc import SettlementStub
from tests.node.api.fake_server import sale, served
from tests.node.driver.alone import leading

CONNECTION = (("grpc.use_local_subchannel_pool", 1),)
"""Without it all channels to one address share a connection."""


async def pay_at_once(stubs: list[SettlementStub]) -> None:
    """Send one payment per stub concurrently, and check that each gets its own approval."""
    terminals = [f"T{number:05}" for number in range(len(stubs))]
    replies = await asyncio.gather(
        *(
            stub.Settle(sale(terminal_id=terminal), timeout=300, wait_for_ready=True)
            for stub, terminal in zip(stubs, terminals, strict=True)
        )
    )
    assert [reply.idempotency_key.partition(".")[0] for reply in replies] == terminals
    assert {reply.outcome for reply in replies} == {pb.OUTCOME_APPROVED}


# gRPC's own bound is 3,000.
@pytest.mark.parametrize("calls", [3500, 10_000])
@pytest.mark.soak
async def test_thousands_of_concurrent_payments_on_one_connection_are_all_approved(
    tmp_path: Path, calls: int
) -> None:
    async with (
        leading(tmp_path) as engine,
        served(engine) as address,
        dial(address) as channel,
    ):
        await pay_at_once([SettlementStub(channel)] * calls)


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("connections", [200, pytest.param(2000, marks=pytest.mark.soak)])
async def test_payments_on_many_simultaneous_new_connections_are_all_approved(
    tmp_path: Path, connections: int
) -> None:
    raise_file_limit()
    async with leading(tmp_path) as engine, served(engine) as address:
        channels = [grpc.aio.insecure_channel(address, CONNECTION) for _ in range(connections)]
        try:
            await pay_at_once([SettlementStub(channel) for channel in channels])
        finally:
            await asyncio.gather(*(channel.close() for channel in channels))
