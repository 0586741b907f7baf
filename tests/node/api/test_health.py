"""What load balancers see over gRPC and HTTP, and client keepalive."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection

import pytest
from grpc_health.v1.health_pb2 import HealthCheckResponse

from kessai_wire.control_pb2 import NodeStatus
from node.api import http, messages
from node.api.health import payment_health
from node.metrics import Metrics
from tests.node.api.fake_engine import FakeEngine
from tests.node.api.fake_server import served


@pytest.fixture
def status():
    return NodeStatus(node="a1")


@pytest.fixture
async def fetch(status):
    server = http.serve(Metrics(lambda: status, lambda: (0, 0.0)), lambda: status, "127.0.0.1:0")

    def request(path, method="GET", **headers):
        with closing(HTTPConnection("127.0.0.1", server.server_port, timeout=60)) as connection:
            connection.request(method, path, headers=headers)
            response = connection.getresponse()
            return response.status, response.read()

    yield request
    await asyncio.to_thread(server.shutdown)
    server.server_close()


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    ("leader", "serving", "ready"),
    [("a1", True, True), ("a2", False, True), ("", False, False), ("a1", False, False)],
    ids=["leader", "follower", "no leader", "leader without a quorum"],
)
async def test_leader_health_check_passes_only_on_a_node_that_accepts_payments(
    fetch, status, leader, serving, ready
):
    endpoint = leader and "127.0.0.1:7101"
    status.MergeFrom(NodeStatus(leader=leader, leader_endpoint=endpoint, serving=serving))
    health = payment_health(lambda: status)
    for path, service, passes in (
        ("/healthz", "", True),
        ("/readyz", messages.SERVICE, ready),
        ("/leader", "leader", serving),
    ):
        assert (health.state(service) == HealthCheckResponse.SERVING) is passes
        for method in ("GET", "HEAD", "OPTIONS"):
            code, _ = await asyncio.to_thread(fetch, path, method)
            assert code == (200 if passes else 503)


@pytest.mark.soak(ci=True)
async def test_liveness_fails_while_the_event_loop_is_blocked(fetch, monkeypatch):
    monkeypatch.setattr(http, "TIMEOUT_S", 0.5)
    monkeypatch.setattr("coordinator.runtime.wsgi_server._QuietHandler.timeout", 60)
    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(fetch, "/healthz").result()[0] == 503


@pytest.mark.soak(ci=True)
async def test_metrics_are_served_on_two_paths_and_any_other_returns_404(fetch):
    for path in ("/health", "/primary", "/leader/a1"):
        assert (await asyncio.to_thread(fetch, path))[0] == 404
    for path in ("/", "/metrics/?x=1"):
        code, body = await asyncio.to_thread(fetch, path)
        assert code == 200
        assert b"kessai_serving 0.0" in body


@pytest.mark.soak(ci=True)
async def test_a_client_may_ping_an_idle_connection_every_second():
    """The server does not disconnect a client that sends an HTTP/2 keepalive ping every second.

    Uses raw HTTP/2, because gRPC clients hide a GOAWAY. By default the fourth ping gets one.
    """
    settings, ping, goaway, ack = 4, 6, 7, 1

    def frame(kind, flags=0, payload=b""):
        return len(payload).to_bytes(3) + bytes([kind, flags]) + bytes(4) + payload

    async with served(FakeEngine()) as address, asyncio.timeout(120):
        reader, writer = await asyncio.open_connection(*address.split(":"))
        with closing(writer):
            writer.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(settings))
            for pause_s in (0, 1, 1, 1, 1):
                await asyncio.sleep(pause_s)
                writer.write(frame(ping, payload=bytes(8)))
                kind = flags = None
                while (kind, flags) != (ping, ack):
                    header = await reader.readexactly(9)
                    payload = await reader.readexactly(int.from_bytes(header[:3]))
                    kind, flags = header[3:5]
                    assert kind != goaway, payload
                    if kind in (settings, ping) and not flags:
                        writer.write(frame(kind, ack, payload if kind == ping else b""))
