"""Access control: the roles that may call each RPC, rate limits and certificate revocation."""

import asyncio
import contextlib
import itertools
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection_pb2, reflection_pb2_grpc

from coordinator.tls.connections import Credentials, dial
from coordinator.tls.names import Role
from deploy.tls import certificates
from deploy.topology import find
from kessai_wire import control_pb2, settlement_pb2
from kessai_wire.settlement_pb2_grpc import SettlementStub
from node.api.access import MAY_CALL, OPERATOR, Access
from node.api.forwarding import CALLER_KEY, HOPS_KEY, Relay
from node.api.health import Health
from node.api.server import build_server, listen
from node.api.settlement import SettlementService
from node.api.shedding import AdmissionQueue
from node.engine import NotLeader
from node.settings import Gateway, Limits
from tests.node.api.fake_engine import FakeEngine
from tests.node.api.fake_server import CountingObserver, sale

METHODS = {
    f"/{service.full_name}/{method.name}": method
    for file in (control_pb2, settlement_pb2)
    for service in file.DESCRIPTOR.services_by_name.values()
    for method in service.methods
}


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    root = tmp_path_factory.mktemp("certificates")
    certificates.create(root, find("one-site-3node"))
    return root


class EchoServer(grpc.GenericRpcHandler):
    """A server that returns an empty response to every authorised call."""

    def __init__(self, folder: Path, *gateways: Gateway) -> None:
        self.folder = folder
        self.tls = tls = Credentials(folder / "a1")
        self.server = build_server(
            [self],
            services=[],
            health=Health({}),
            message_bytes=65536,
            admission=AdmissionQueue(Limits()),
            access=Access(tls, gateways),
        )
        self.port = listen(self.server, "127.0.0.1:0", tls.server(shops=True))

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> Any:
        method = METHODS.get(handler_call_details.method)
        if method is None:
            return None

        async def answer(request: Any, context: grpc.aio.ServicerContext[Any, Any]) -> bytes:
            return b""

        async def stream(request: Any, context: grpc.aio.ServicerContext[Any, Any]) -> None:
            while method.client_streaming and await context.read() is not grpc.aio.EOF:
                await context.write(b"")

        request = getattr(settlement_pb2, method.input_type.name, None) or getattr(
            control_pb2, method.input_type.name
        )
        kind: Any = grpc.unary_unary_rpc_method_handler
        if method.server_streaming:
            kind = grpc.unary_stream_rpc_method_handler
        if method.client_streaming:
            kind = grpc.stream_stream_rpc_method_handler
        return kind(stream if method.server_streaming else answer, request.FromString)

    @asynccontextmanager
    async def connect_as(self, role: Role, name: str) -> AsyncIterator[grpc.aio.Channel]:
        own = certificates.issue(self.folder, find("one-site-3node").cluster, role, name)
        async with dial(f"127.0.0.1:{self.port}", Credentials(own)) as channel:
            yield channel


@pytest.fixture
async def echo(folder: Path) -> AsyncIterator[EchoServer]:
    echo = EchoServer(folder)
    await echo.server.start()
    yield echo
    await echo.server.stop(None)


async def _code(channel: Any, method: str, request: bytes = b"") -> grpc.StatusCode:
    """Call an RPC of any streaming kind, and return its final status code."""
    kind = METHODS[method]
    call: Any
    if kind.client_streaming:
        call = channel.stream_stream(method)(timeout=30)
        with contextlib.suppress(asyncio.InvalidStateError, grpc.aio.AioRpcError):
            if request:  # a stream that is refused while one writes may end with another code
                await call.write(request)
            await call.done_writing()
    elif kind.server_streaming:
        call = channel.unary_stream(method)(request, timeout=10)
    else:
        call = channel.unary_unary(method)(request, timeout=10)
    if kind.server_streaming:
        with contextlib.suppress(grpc.aio.AioRpcError):
            async for _ in call:
                pass
    code: grpc.StatusCode = await call.code()
    return code


@pytest.mark.soak(ci=True)
async def test_each_rpc_accepts_only_its_permitted_roles(echo: EchoServer) -> None:
    for role in Role:
        name = "M42/T7" if role is Role.TERMINAL else "all"
        async with echo.connect_as(role, name) as channel:
            for method, kind in METHODS.items():
                request = b""
                if kind.client_streaming:
                    pass
                elif role is Role.TERMINAL and kind.input_type.name == "InquireRequest":
                    request = b"\x0a\x12T7.20261223.000001"
                elif role is Role.TERMINAL:
                    request = b"\x0a\x03M42\x12\x02T7"
                code = await _code(channel, method, request)
                may = role in MAY_CALL.get(method, OPERATOR)
                expected = grpc.StatusCode.OK if may else grpc.StatusCode.PERMISSION_DENIED
                if role is Role.COORDINATOR and method.endswith("/Inquire"):
                    expected = grpc.StatusCode.PERMISSION_DENIED  # of any key but the probe's
                assert code is expected, (role, method, code)


async def test_terminal_cannot_act_for_another_terminal_or_merchant(echo: EchoServer) -> None:
    settle = "/kessai.settlement.v1.Settlement/Settle"
    inquire = "/kessai.settlement.v1.Settlement/Inquire"
    own = settlement_pb2.SettleRequest(merchant_id="M42", terminal_id="T7")
    beside = settlement_pb2.SettleRequest(merchant_id="M42", terminal_id="T8")
    other = settlement_pb2.SettleRequest(merchant_id="M43", terminal_id="T7")
    ok, refused = grpc.StatusCode.OK, grpc.StatusCode.PERMISSION_DENIED
    async with echo.connect_as(Role.TERMINAL, "M42/T7") as terminal:
        for request, expected in ((own, ok), (beside, refused), (other, refused)):
            assert await _code(terminal, settle, request.SerializeToString()) is expected
        foreign = settlement_pb2.InquireRequest(idempotency_key="T8.20261223.000001.0200")
        assert await _code(terminal, inquire, foreign.SerializeToString()) is refused


async def test_terminal_is_rate_limited_when_it_calls_continuously(echo: EchoServer) -> None:
    request = settlement_pb2.SettleRequest(merchant_id="M1", terminal_id="T1").SerializeToString()
    async with echo.connect_as(Role.TERMINAL, "M1/T1") as terminal:
        for _ in itertools.count():
            code = await _code(terminal, "/kessai.settlement.v1.Settlement/Settle", request)
            if code is grpc.StatusCode.RESOURCE_EXHAUSTED:
                break
            assert code is grpc.StatusCode.OK


async def test_gateway_with_a_very_low_rate_limit_is_allowed_its_first_call(folder: Path) -> None:
    """A gateway limited to 0.001 calls per second has one call served and the next refused."""
    echo = EchoServer(folder, Gateway("nightly", ("M1/*",), 0.001))
    await echo.server.start()
    request = settlement_pb2.SettleRequest(merchant_id="M1", terminal_id="T1").SerializeToString()
    settle = "/kessai.settlement.v1.Settlement/Settle"
    async with echo.connect_as(Role.GATEWAY, "nightly") as gateway:
        assert await _code(gateway, settle, request) is grpc.StatusCode.OK
        assert await _code(gateway, settle, request) is grpc.StatusCode.RESOURCE_EXHAUSTED
    await echo.server.stop(None)


async def test_revocation_ends_open_streams_but_accepts_a_reissued_certificate(
    echo: EchoServer,
) -> None:
    method = "/kessai.settlement.v1.Settlement/SettleStream"
    async with echo.connect_as(Role.GATEWAY, "all") as channel:
        call: Any = channel.stream_stream(method)()
        await call.write(b"")
        assert await call.read() == b""
        revoked = datetime.now(UTC)
        echo.tls.revoke({"gateway/all": revoked})
        assert await asyncio.wait_for(call.code(), 30) is grpc.StatusCode.UNAUTHENTICATED
        assert await _code(channel, method) is grpc.StatusCode.UNAUTHENTICATED
    async with echo.connect_as(Role.GATEWAY, "all") as channel:
        call = channel.stream_stream(method)()
        await call.write(b"")
        assert await call.read() == b""
        echo.tls.revoke({"gateway/all": revoked, "terminal/M1/T1": datetime.now(UTC)})
        await call.write(b"")
        assert await call.read() == b"", "another one's revocation ended it"


@pytest.mark.parametrize("role", Role)
async def test_every_role_may_use_reflection_and_health(echo, role):
    async with echo.connect_as(role, "M42/T7" if role is Role.TERMINAL else "other") as channel:
        request = reflection_pb2.ServerReflectionRequest(list_services="")
        call = reflection_pb2_grpc.ServerReflectionStub(channel).ServerReflectionInfo([request])
        (reply,) = [each async for each in call]
        assert "grpc.health.v1.Health" in str(reply.list_services_response)
        health = health_pb2_grpc.HealthStub(channel).Check(health_pb2.HealthCheckRequest())
        assert await health.code() is grpc.StatusCode.OK


async def test_the_leader_rejects_a_revoked_terminal_that_a_follower_relays(echo, folder):
    leader, engine, tls = f"127.0.0.1:{echo.port}", FakeEngine(), Credentials(folder / "a2")
    engine.raise_at_once = NotLeader(leader)
    relay = Relay(4, lambda: leader, tls)
    handler = SettlementService(engine, CountingObserver(), relay=relay).handler()
    follower = build_server(
        [handler],
        services=[],
        health=None,
        message_bytes=65536,
        admission=AdmissionQueue(Limits()),
        access=Access(tls),
    )
    port = listen(follower, "127.0.0.1:0", tls.server(shops=True))
    await follower.start()
    terminal = Credentials(certificates.issue(folder, "one-site", Role.TERMINAL, "M42/T7"))
    request = sale(merchant_id="M42", terminal_id="T7")
    try:
        async with dial(f"127.0.0.1:{port}", terminal) as channel:
            for expected in (grpc.StatusCode.OK, grpc.StatusCode.UNAUTHENTICATED):
                call = SettlementStub(channel).Settle(
                    request, timeout=30, metadata=((HOPS_KEY, "1"),)
                )
                assert await call.code() is expected
                echo.tls.revoke({"terminal/M42/T7": datetime.now(UTC)})
    finally:
        await follower.stop(None)
        await relay.close()


@pytest.mark.parametrize(
    ("role", "name", "claimed", "method"),
    [
        (Role.TERMINAL, "M42/T7", "gateway", "/kessai.settlement.v1.Settlement/Settle"),
        (Role.NODE, "other", "operator", "/kessai.control.v1.Control/Fence"),
    ],
)
async def test_forged_caller_metadata_grants_no_access(echo, folder, role, name, claimed, method):
    metadata = ((CALLER_KEY, (folder / claimed / "client-cert.pem").read_bytes()),)
    async with echo.connect_as(role, name) as channel:
        call = channel.unary_unary(method)(b"", timeout=30, metadata=metadata)
        assert await call.code() is grpc.StatusCode.PERMISSION_DENIED
