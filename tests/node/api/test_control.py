"""Control, health and reflection, as an operator's tools see them."""

from typing import Any

import grpc
import grpc.aio
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection_pb2, reflection_pb2_grpc

from kessai_wire import control_pb2 as pb
from kessai_wire.control_pb2 import NodeStatus, PeerStatus
from kessai_wire.control_pb2_grpc import ControlStub
from node.api.server import ListenError, build_server, listen
from node.engine import AuditUnavailable, EngineError, EtcdUnavailable, StorageDown
from tests.node.api.fake_engine import FakeEngine, altered
from tests.node.api.fake_server import api_channel, refused

STATUS = NodeStatus(
    node="n1",
    role="leader",
    leader_endpoint="127.0.0.1:7101",
    commit_index=40,
    in_sync=("n1/d1", "n2/d2"),
    serving=True,
    peers=(PeerStatus(node="n3", lag=41, silent_ms=-1),),
)


OK, DOWN = grpc.StatusCode.OK, grpc.StatusCode.UNAVAILABLE
REFUSED = grpc.StatusCode.FAILED_PRECONDITION
METHODS = [method.name for method in pb.DESCRIPTOR.services_by_name["Control"].methods]


async def test_status_rpc_returns_the_engine_status() -> None:
    """The Status RPC returns, unchanged, the node status that the payment engine reports."""
    async with api_channel(FakeEngine(node_status=STATUS)) as channel:
        status = await ControlStub(channel).Status(pb.StatusRequest(), timeout=5)
    assert status == STATUS


@pytest.mark.parametrize(("named", "taken"), [("n3", "n3"), ("n" * 60_000, "n" * 100)])
async def test_handover_and_site_switch_pass_their_target_to_the_engine(
    named: str, taken: str
) -> None:
    """The Handover and SwitchSite RPCs pass the requested node or site name to the engine.

    An overlong target is truncated.
    """
    engine = FakeEngine()
    async with api_channel(engine) as channel:
        control = ControlStub(channel)
        handover = await control.Handover(pb.HandoverRequest(target=named), timeout=5)
        switch = await control.SwitchSite(pb.SwitchSiteRequest(site=named), timeout=5)
    assert handover == pb.MoveReply(started=True, target=taken)
    assert switch == pb.MoveReply(started=True, target=f"{taken}1")
    assert engine.handed_to == engine.switched_to == [taken]


@pytest.mark.parametrize(
    ("call", "error", "code", "reason", "message"),
    [
        ("Audit", AuditUnavailable("index 12 has passed"), REFUSED, "", "index 12 has passed"),
        ("Fence", StorageDown("the disk is full"), DOWN, "STORAGE_DOWN", "the disk is full"),
        ("Fence", EtcdUnavailable("it is away"), DOWN, "ETCD_AWAY", "nothing was done: retry"),
    ],
)
async def test_engine_errors_map_to_status_codes_with_a_reason(
    call: str, error: EngineError, code: grpc.StatusCode, reason: str, message: str
) -> None:
    """A failed Audit or Fence RPC returns the gRPC status and message that match its cause."""
    async with api_channel(FakeEngine(read_error=error)) as channel:
        request = pb.AuditRequest(at_index=12) if call == "Audit" else pb.FenceRequest(epoch=9)
        rejected = await refused(getattr(ControlStub(channel), call)(request, timeout=5))
    assert rejected.code == code
    assert reason in ("", rejected.reason)
    assert message in rejected.message
    assert bool(rejected.retry_after_ms) is isinstance(error, EtcdUnavailable)


@pytest.mark.parametrize("error", [None, AuditUnavailable("index 3 has passed"), StorageDown("")])
@pytest.mark.parametrize(
    ("method", "request_", "lines"),
    [
        ("Export", pb.ExportRequest(at_index=3), ['{"a":1}', '{"b":2}', '{"c":3}']),
        ("Since", pb.SinceRequest(after_index=40), [f'{{"index":{n}}}' for n in (41, 42, 43)]),
    ],
)
async def test_export_streams_lines_in_order_and_ends_with_the_error_status(
    method: str, request_: Any, lines: list[str], error: EngineError | None
) -> None:
    """A ledger export streams its lines in order; a failure midway ends it with a gRPC error."""
    async with api_channel(FakeEngine(read_error=error)) as channel:
        call = getattr(ControlStub(channel), method)(request_, timeout=5)
        found = list((await call.read()).lines)
        if error is None:
            found += (await call.read()).lines
            assert await call.read() is grpc.aio.EOF
        code = {AuditUnavailable: REFUSED, StorageDown: DOWN}.get(type(error), OK)
        assert await call.code() == code
    assert found == (lines[:2] if error else lines)


@pytest.mark.parametrize("method", METHODS)
async def test_control_rpc_rejects_malformed_bytes_as_invalid_argument(method: str) -> None:
    async with api_channel(FakeEngine()) as channel:
        path = f"/kessai.control.v1.Control/{method}"
        streams = pb.DESCRIPTOR.services_by_name["Control"].methods_by_name[method].server_streaming
        call: Any = (channel.unary_stream if streams else channel.unary_unary)(path)
        assert await call(b"\xff\xff", timeout=5).code() == grpc.StatusCode.INVALID_ARGUMENT


@pytest.mark.parametrize(
    ("node_status", "state"),
    [
        (altered(STATUS, serving=True), "SERVING"),
        (altered(STATUS, serving=False, leader_endpoint="127.0.0.1:7102"), "SERVING"),
        (altered(STATUS, serving=False, leader_endpoint=""), "NOT_SERVING"),
    ],
)
async def test_settlement_health_is_serving_if_the_node_leads_or_knows_the_leader(
    node_status: NodeStatus, state: str
) -> None:
    """The payment service's gRPC health check passes only if the node can route a payment."""
    async with api_channel(FakeEngine(node_status=node_status)) as channel:
        check = health_pb2_grpc.HealthStub(channel).Check
        whole = await check(health_pb2.HealthCheckRequest(), timeout=5)
        settlement = await check(
            health_pb2.HealthCheckRequest(service="kessai.settlement.v1.Settlement"), timeout=5
        )
        nobody = check(health_pb2.HealthCheckRequest(service="nobody"), timeout=5)
        assert await nobody.code() == grpc.StatusCode.NOT_FOUND
    status = health_pb2.HealthCheckResponse.ServingStatus
    assert whole.status == status.Value("SERVING")
    assert settlement.status == status.Value(state)


async def test_health_watch_streams_a_status_change() -> None:
    engine = FakeEngine(node_status=STATUS)
    status = health_pb2.HealthCheckResponse.ServingStatus
    async with api_channel(engine) as channel:
        call = health_pb2_grpc.HealthStub(channel).Watch(
            health_pb2.HealthCheckRequest(service="kessai.settlement.v1.Settlement"), timeout=10
        )
        assert (await call.read()).status == status.Value("SERVING")
        engine.node_status = altered(STATUS, serving=False, leader_endpoint="")
        assert (await call.read()).status == status.Value("NOT_SERVING")
        call.cancel()


async def test_health_watchers_share_one_status_poll(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fifty gRPC health watch streams share one poll of the node's status, not one each.

    A client with health checks opens one watch per channel.
    """

    class Counting(FakeEngine):
        looks = 0

        def status(self) -> NodeStatus:
            self.looks += 1
            return super().status()

    monkeypatch.setattr("node.api.health.WATCH_MS", 600_000)
    engine = Counting()
    async with api_channel(engine) as channel:
        request = health_pb2.HealthCheckRequest(service="kessai.settlement.v1.Settlement")
        calls = [health_pb2_grpc.HealthStub(channel).Watch(request, timeout=10) for _ in range(50)]
        for call in calls:
            assert await call.read() is not grpc.aio.EOF
        for call in calls:
            call.cancel()
    assert engine.looks == 2  # once per health name


async def test_reflection_lists_every_service_and_describes_its_messages() -> None:
    async with api_channel(FakeEngine()) as channel:
        call = reflection_pb2_grpc.ServerReflectionStub(channel).ServerReflectionInfo(timeout=5)
        await call.write(reflection_pb2.ServerReflectionRequest(list_services=""))
        listed = await call.read()
        await call.write(
            reflection_pb2.ServerReflectionRequest(
                file_containing_symbol="kessai.settlement.v1.SettleRequest"
            )
        )
        described = await call.read()
        await call.done_writing()
    assert {service.name for service in listed.list_services_response.service} == {
        "kessai.settlement.v1.Settlement",
        "kessai.control.v1.Control",
        "grpc.health.v1.Health",
        "grpc.reflection.v1alpha.ServerReflection",
    }
    assert described.file_descriptor_response.file_descriptor_proto


async def test_listen_fails_with_the_address_if_the_port_is_in_use() -> None:
    first, second = (
        build_server((), services=(), health=None, message_bytes=1024) for _ in range(2)
    )
    port = listen(first, "127.0.0.1:0")
    with pytest.raises(ListenError, match=f"127.0.0.1:{port}"):
        listen(second, f"127.0.0.1:{port}")
    await first.start()
    await first.stop(0)
