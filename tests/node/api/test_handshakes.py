"""The count of waiting TLS handshakes, on real sockets."""

import errno
import socket
from contextlib import ExitStack

import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc

from coordinator.tls.connections import Credentials, Role, dial
from deploy.tls import certificates
from deploy.topology import find
from kessai_wire.control_pb2 import NodeStatus
from node.api import handshakes
from node.api.handshakes import HandshakeMonitor
from node.api.health import Health
from node.api.port_sockets import count_unanswered
from node.api.server import build_server, listen
from node.api.settlement import SettlementService
from node.api.shedding import AdmissionQueue
from node.settings import Limits
from tests.node.api.fake_engine import FakeEngine
from tests.node.api.fake_server import CountingObserver
from tests.ports import free_port
from tests.waiting import LIMIT_S, until_async


class Port:
    """A listener whose server does only what the test tells it to, and its clients."""

    def __init__(self, stack, host="127.0.0.1", port=None):
        self._stack = stack
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        self.listener = stack.enter_context(socket.socket(family))
        self.listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self.listener.bind((host, port or free_port()))
        self.listener.listen(1024)
        self.bound = (family, *self.listener.getsockname()[:2])
        self.address = (host.removeprefix("::ffff:"), self.listener.getsockname()[1])

    def dial(self, count, hello=b"hello"):
        clients = [socket.create_connection(self.address, LIMIT_S) for _ in range(count)]
        for client in clients:
            self._stack.enter_context(client).sendall(hello)
        return clients

    def accept(self, count):
        return [self._stack.enter_context(self.listener.accept()[0]) for _ in range(count)]


def answer(connections):
    for connection in connections:
        connection.sendall(b"answer")


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@pytest.mark.parametrize("host", ["127.0.0.1", "::ffff:127.0.0.1", "::1"])
def test_connection_waits_until_it_is_answered_whether_accepted_or_not(stack, host):
    port = Port(stack, host)
    port.dial(10)
    accepted = port.accept(10)
    port.dial(5)
    assert count_unanswered(port.bound) == 15
    for connection in accepted[:3]:
        connection.recv(100)  # gRPC reads a first message long before it has time to answer
    assert count_unanswered(port.bound) == 15
    answer(accepted)
    assert count_unanswered(port.bound) == 5


def test_silent_clients_do_not_count_and_those_that_left_do(stack):
    port = Port(stack)
    port.dial(3, hello=b"")
    for client in port.dial(2):
        client.close()
    port.accept(5)
    assert count_unanswered(port.bound) == 2


def test_same_port_at_another_address_is_not_counted(stack):
    port = Port(stack)
    neighbour = Port(stack, "127.0.1.1", port=port.address[1])
    neighbour.dial(5)
    assert count_unanswered(neighbour.bound) == 5
    assert count_unanswered(port.bound) == 0


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    root = tmp_path_factory.mktemp("certificates")
    certificates.create(root, find("one-site-3node"))
    return root


def grpc_server(folder, address, log=print):
    tls = Credentials(certificates.folder_of(folder, Role.NODE, "a1"))
    monitor = HandshakeMonitor(lambda: tls.connections_begun, log)
    server = build_server(
        [SettlementService(FakeEngine(), CountingObserver()).handler()],
        services=[],
        health=Health({"": lambda: True}),
        message_bytes=1024,
        admission=AdmissionQueue(Limits()),
        handshakes=monitor,
    )
    listen(server, address, tls.server())
    return server, monitor


def status_of(monitor):
    monitor.add_to(status := NodeStatus())
    return status


async def check_health(channel):
    stub = health_pb2_grpc.HealthStub(channel)
    await stub.Check(health_pb2.HealthCheckRequest(), timeout=LIMIT_S, wait_for_ready=True)


async def test_status_shows_the_backlog_of_a_grpc_server_until_it_ends(folder, stack, monkeypatch):
    monkeypatch.setattr(handshakes, "BUSY_CONNECTIONS", 1)
    monkeypatch.setattr(handshakes, "TICK_S", 0.01)
    address = ("127.0.0.1", free_port())
    server, monitor = grpc_server(folder, f"127.0.0.1:{address[1]}")
    await server.start()
    try:
        for _ in range(20):
            # The start of a TLS record, which keeps the handshake waiting.
            stack.enter_context(socket.create_connection(address, LIMIT_S)).sendall(b"\x16\x03")
        await until_async(lambda: status_of(monitor).waiting_handshakes == 20)
        stack.close()
        await until_async(lambda: status_of(monitor).waiting_handshakes == 0)
    finally:
        await server.stop(0)
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(address, LIMIT_S)


async def test_server_keeps_serving_if_linux_refuses_to_count(folder, monkeypatch):
    def refuse(*_):
        refusals.append(1)
        raise OSError(errno.EPERM, "not permitted")

    refusals, logged, target = [], [], f"127.0.0.1:{free_port()}"
    monkeypatch.setattr(handshakes, "BUSY_CONNECTIONS", 0)
    monkeypatch.setattr(handshakes, "TICK_S", 0.01)
    monkeypatch.setattr(handshakes, "count_unanswered", refuse)
    server, _ = grpc_server(folder, target, lambda *line: logged.append(line))
    await server.start()
    try:
        await until_async(lambda: len(refusals) > 1)
        tls = Credentials(certificates.folder_of(folder, Role.NODE, "a2"))
        async with dial(target, tls) as channel:
            await check_health(channel)
    finally:
        await server.stop(0)
    assert [kind for kind, _ in logged] == ["handshakes"]
