"""Runs a real API server over a fake engine, and unpacks the details of rejected calls."""

from collections import Counter
from collections.abc import AsyncIterator, Awaitable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

import grpc
import grpc.aio
import pytest
from google.rpc import error_details_pb2, status_pb2

from coordinator.tls.connections import dial
from kessai_wire import settlement_pb2 as pb
from node.api import control, held, messages, retention, sales
from node.api.backup import BackupHandler
from node.api.health import payment_health
from node.api.server import build_server, listen
from node.api.settlement import SettlementService
from node.engine import Engine
from tests.node.api.fake_engine import FakeEngine

MESSAGE_BYTES = 65536


@dataclass
class CountingObserver:
    """Counts the settlements and refusals that the service reports."""

    settlements: Counter[tuple[int, int]] = field(default_factory=Counter)
    refusals: Counter[str] = field(default_factory=Counter)

    def record_reply(self, service: int, outcome: int, seconds: float) -> None:
        assert seconds >= 0
        self.settlements[service, outcome] += 1

    def record_rejection(self, reason: str) -> None:
        self.refusals[reason] += 1


@asynccontextmanager
async def api_channel(
    engine: FakeEngine, tally: CountingObserver | None = None, *, stream_requests: int = 1024
) -> AsyncIterator[grpc.aio.Channel]:
    """Serve every service of a node over `engine`; yields a channel to it."""
    async with (
        served(engine, tally, stream_requests=stream_requests) as address,
        dial(address) as channel,
    ):
        yield channel


@asynccontextmanager
async def served(
    engine: Engine,
    tally: CountingObserver | None = None,
    *,
    stream_requests: int = 1024,
    address: str = "127.0.0.1:0",
    test_retention: bool = False,
) -> AsyncIterator[str]:
    """Serve every service of a node over `engine`; yields the address."""
    settlement = SettlementService(
        engine, tally or CountingObserver(), stream_requests=stream_requests
    )
    # These have no store here, so they can only reject malformed requests.
    readers = (
        sales.build_handler(None, (), None),
        held.build_handler(None, None),
        retention.build_handler(engine, allows_test_retention=test_retention),
        BackupHandler(None, engine.status, None, 1).handler(),
    )
    server = build_server(
        (settlement.handler(), control.build_handler(engine), *readers),
        services=(messages.SERVICE, control.SERVICE),
        health=payment_health(engine.status),
        message_bytes=MESSAGE_BYTES,
        admission=engine.admission,
    )
    port = listen(server, address)
    await server.start()
    try:
        yield f"127.0.0.1:{port}"
    finally:
        if isinstance(engine, FakeEngine):
            engine.release()
        await server.stop(0)


@dataclass(frozen=True)
class Refused:
    """A refused call, its details unpacked; None where a detail was not sent."""

    code: grpc.StatusCode
    message: str
    fields: dict[str, str]
    advice: pb.RetryAdvice
    reason: str
    retry_after_ms: int | None
    facts: dict[str, str]


async def refused(call: Awaitable[object]) -> Refused:
    """Await a call that must be rejected, and unpack its status details."""
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await call
    error = caught.value
    metadata = dict(error.trailing_metadata() or ())
    status = status_pb2.Status.FromString(metadata["grpc-status-details-bin"])
    assert status.code == error.code().value[0]
    bad, advice = error_details_pb2.BadRequest(), pb.RetryAdvice()
    info, retry = error_details_pb2.ErrorInfo(), error_details_pb2.RetryInfo()
    waits = False
    for detail in status.details:
        detail.Unpack(bad)
        detail.Unpack(advice)
        detail.Unpack(info)
        waits = detail.Unpack(retry) or waits
    return Refused(
        code=error.code(),
        message=error.details() or "",
        fields={each.field: each.description for each in bad.field_violations},
        advice=advice,
        reason=info.reason,
        retry_after_ms=retry.retry_delay.ToMilliseconds() if waits else None,
        facts=dict(info.metadata),
    )


def sale(**changes: object) -> pb.SettleRequest:
    """A valid card sale, with some fields changed."""
    fields: dict[str, object] = {
        "merchant_id": "M0001",
        "terminal_id": "T0001",
        "service": pb.SERVICE_CREDIT,
        "brand": "VISA",
        "type": pb.TRANSACTION_TYPE_SALE,
        "amount_minor": 1200,
        "currency": "JPY",
        "business_date": 20261123,
        "stan": 42,
        "card_token": "tok-3f9a",
        "card_last4": "4242",
    }
    return pb.SettleRequest(**{**fields, **changes})  # type: ignore[arg-type]


KEY = "T0001.20261123.000042.0200"
