"""The queue of new connections, on real sockets: before a passive server, and before gRPC."""

import asyncio
import errno
import os
import socket
import struct
from contextlib import ExitStack, asynccontextmanager, closing, suppress

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc

from coordinator.runtime.addresses import join_address
from coordinator.tls.connections import Credentials, dial
from coordinator.tls.names import Role
from deploy.tls import certificates
from deploy.topology import find
from kessai_client.wire import SHARED_SERVER_NAME
from node.api import handshake_window, handshakes, port_sockets
from node.api.handshake_window import BURST_S, MAX_LAG_S, MAX_UNANSWERED, HandshakeWindow
from node.api.handshakes import HandshakeQueue
from node.api.health import Health
from node.api.server import ListenError, build_server, listen
from node.api.shedding import AdmissionQueue
from node.settings import Limits
from tests.ports import free_port
from tests.waiting import LIMIT_S, until_async

HELLO = b"\x16\x03\x01\x00\x05hello"
PLAIN_HTTP = b"GET / HTTP/1.0\r\n\r\n"
RESET_ON_CLOSE = (socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))


class Port:
    """A queue whose server does only what the test tells it to, and its clients."""

    def __init__(self, stack):
        self._stack = stack
        self.logged = []
        self.started = []
        self.queue = HandshakeQueue(lambda *line: self.logged.append(line))
        # IPv4 clients then have mapped addresses, as behind a wildcard.
        self.number = self.queue.listen(f"[::ffff:127.0.0.1]:{free_port()}", self._take)
        self.queue.start()
        stack.callback(self.queue.stop)

    def _take(self, listener, connection):
        self.started.append(self._stack.enter_context(socket.socket(fileno=connection.detach())))

    def dial(self, count, hello=HELLO):
        address = ("127.0.0.1", self.number)
        clients = [socket.create_connection(address, LIMIT_S) for _ in range(count)]
        for client in clients:
            self._stack.enter_context(client).sendall(hello)
        return clients

    async def settles_at(self, *, started, waiting):
        await until_async(lambda: (len(self.started), self.queue.waiting) == (started, waiting))
        timer = self.queue._check_timer
        await until_async(lambda: timer is None or self.queue._check_timer is not timer)
        assert (len(self.started), self.queue.waiting) == (started, waiting)

    async def fill(self):
        clients = self.dial(MAX_UNANSWERED)
        await self.settles_at(started=MAX_UNANSWERED, waiting=0)
        return clients


@pytest.fixture
async def port(monkeypatch):
    monkeypatch.setattr(handshake_window, "TIMEOUT_S", 10 * LIMIT_S)
    monkeypatch.setattr(handshake_window, "BURST_S", 10 * LIMIT_S)
    monkeypatch.setattr(handshake_window, "BURST_LAG_S", 10 * LIMIT_S)
    monkeypatch.setattr(handshakes, "UPKEEP_S", 0.01)
    with ExitStack() as stack:
        yield Port(stack)


async def test_each_answer_admits_the_newest_waiting_connection(port):
    await port.fill()
    port.dial(20)
    await port.settles_at(started=MAX_UNANSWERED, waiting=20)
    (newest,) = port.dial(1)
    assert port.started[0].recv(100) == HELLO  # gRPC reads long before it has time to answer
    await port.settles_at(started=MAX_UNANSWERED, waiting=21)
    port.started[0].send(b"answer")
    await port.settles_at(started=MAX_UNANSWERED + 1, waiting=20)
    assert port.started[-1].getpeername()[1] == newest.getsockname()[1]


async def test_clients_that_never_reply_to_the_answer_hold_no_place(port):
    for count in range(MAX_UNANSWERED, 150, MAX_UNANSWERED):
        port.dial(MAX_UNANSWERED)
        await until_async(lambda count=count: len(port.started) == count)
        for connection in port.started[-MAX_UNANSWERED:]:
            connection.send(b"answer")


@pytest.mark.parametrize("end", ["reply", "departure", "timeout", "end of the backlog"])
async def test_replies_are_awaited_briefly_during_a_lasting_backlog(port, monkeypatch, end):
    monkeypatch.setattr(handshake_window, "MAX_AWAITED", 1)
    (client,) = port.dial(1)
    await until_async(lambda: port.started)
    now_s = handshake_window.BURST_S
    with closing(HandshakeWindow()) as window:

        def has_room(after_s=0, has_backlog=True):
            window.update(now_s + after_s, lag_s=0, has_backlog=has_backlog)
            return window.room

        assert has_room(-now_s)
        window.add(port.started[0], now_s)
        port.started[0].send(b"answer")
        client.recv(100)
        assert not has_room()
        if end == "reply":
            client.send(b"reply")
        elif end == "departure":
            client.close()
        after_s = handshake_window.REPLY_S if end == "timeout" else 0
        await until_async(lambda: has_room(after_s, end != "end of the backlog"))
        assert not window.needs_update


async def test_clients_that_have_left_never_reach_the_server(port):
    await port.fill()
    clients = port.dial(4)
    await port.settles_at(started=MAX_UNANSWERED, waiting=4)
    clients[0].setsockopt(*RESET_ON_CLOSE)
    for client in clients:
        client.close()
    await port.settles_at(started=MAX_UNANSWERED, waiting=0)


def backlog_of(queue):
    (listener,) = queue._listeners
    info = listener.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 32)
    return struct.unpack("28xI", info)[0]  # a listener reports it as tcpi_sacked


@pytest.mark.parametrize(
    ("count", "sent", "impatient_s", "narrows"),
    [
        (3, HELLO, LIMIT_S, True),
        (2, HELLO, LIMIT_S, False),
        (3, b"", LIMIT_S, False),
        (3, PLAIN_HTTP, LIMIT_S, False),
        (3, HELLO, 0, False),
    ],
)
async def test_port_narrows_only_while_many_clients_give_up_early(
    port, monkeypatch, count, sent, impatient_s, narrows
):
    monkeypatch.setattr(handshakes, "UPKEEP_S", 10 * LIMIT_S)
    monkeypatch.setattr(handshakes, "IMPATIENT_CLIENTS", 3)
    monkeypatch.setattr(handshakes, "IMPATIENT_S", impatient_s)
    for client in port.dial(count, sent):
        client.close()
    await port.fill()
    assert (backlog_of(port.queue) == handshakes.NARROW_BACKLOG) == narrows
    monkeypatch.setattr(handshakes, "UPKEEP_S", 0)
    port.queue._upkeep_timer.cancel()
    port.queue._keep_up()
    assert backlog_of(port.queue) > handshakes.NARROW_BACKLOG


@pytest.mark.parametrize("cut", [0, 1, 5, -1])
async def test_split_hello_holds_no_place_and_then_waits_like_any_other(port, cut):
    clients = port.dial(20, HELLO[:cut])
    await port.fill()
    for client in clients:
        client.send(HELLO[cut:])
    await port.settles_at(started=MAX_UNANSWERED, waiting=20)


@pytest.mark.parametrize("cut", [0, -1])
async def test_client_may_finish_its_hello_later_but_not_for_ever(port, monkeypatch, cut):
    late, mute = port.dial(2, HELLO[:cut])
    await until_async(lambda: len(port.queue._silent) == 2)
    late.send(HELLO[cut:])
    await port.settles_at(started=1, waiting=0)
    monkeypatch.setattr(handshakes, "SILENCE_TIMEOUT_S", 0)
    await asyncio.to_thread(read_until_closed, mute)


def read_until_closed(client):
    with suppress(ConnectionResetError):
        while client.recv(100):
            pass


async def test_handshakes_that_never_end_give_up_their_places(port, monkeypatch):
    monkeypatch.setattr(handshake_window, "TIMEOUT_S", 0.01)
    port.dial(20)
    await port.settles_at(started=20, waiting=0)


async def test_all_are_admitted_if_the_kernel_reports_no_counters(port, monkeypatch):
    monkeypatch.setattr(socket, "TCP_INFO", 9999)
    port.dial(20)
    await port.settles_at(started=20, waiting=0)


async def test_unforeseen_error_loses_only_one_connection(port, monkeypatch):
    add = HandshakeWindow.add

    def fail_once(*_):
        monkeypatch.setattr(HandshakeWindow, "add", add)
        raise RuntimeError

    monkeypatch.setattr(HandshakeWindow, "add", fail_once)
    port.dial(3)
    await port.settles_at(started=2, waiting=0)


async def test_port_recovers_from_a_lack_of_files_and_logs_it_once(port, monkeypatch):
    refusals = []

    def refuse(_):
        refusals.append(1)
        raise OSError(errno.EMFILE, "too many open files")

    with monkeypatch.context() as patch:
        patch.setattr(socket.socket, "accept", refuse)
        port.dial(1)
        await until_async(lambda: len(refusals) > 1)
    await port.settles_at(started=1, waiting=0)
    assert [kind for kind, _ in port.logged] == ["handshakes"]


async def test_connection_has_the_options_that_grpc_would_set(port):
    await port.fill()
    option = port.started[0].getsockopt
    assert option(socket.IPPROTO_TCP, socket.TCP_NODELAY)
    assert option(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) == port_sockets.PEER_TIMEOUT_MS


def test_late_event_loop_slows_handshakes_and_never_stops_them():
    def rooms_at(now_s, lag_s, *, has_backlog=True):
        rooms = []
        for _ in range(MAX_UNANSWERED + 2):
            window.update(now_s, lag_s=lag_s, has_backlog=has_backlog)
            rooms.append(window.room)
        return set(rooms[-2:])

    window = HandshakeWindow()
    late_s = 2 * MAX_LAG_S
    assert rooms_at(0, late_s) == {MAX_UNANSWERED}
    assert rooms_at(0, 2 * handshake_window.BURST_LAG_S) == {0, 1}  # heartbeats go first at once
    assert rooms_at(BURST_S, late_s) == {0, 1}
    assert rooms_at(BURST_S, 0) == {MAX_UNANSWERED}
    assert rooms_at(BURST_S, late_s, has_backlog=False) == {MAX_UNANSWERED}


@pytest.mark.parametrize("wildcard", ["0.0.0.0", "::"])
def test_either_wildcard_serves_ipv4_and_ipv6(wildcard):
    number = free_port()
    (listener,) = port_sockets.open_listeners(join_address(wildcard, number))
    with closing(listener):
        for host in ("127.0.0.1", "::1"):
            socket.create_connection((host, number), LIMIT_S).close()


def test_name_with_an_ipv6_address_is_bound_on_a_host_without_ipv6(monkeypatch):
    number = free_port()
    found = [
        socket.getaddrinfo(host, number, type=socket.SOCK_STREAM)[0]
        for host in ("::1", "127.0.0.1")
    ]
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: found)
    monkeypatch.setattr(socket, "has_dualstack_ipv6", lambda: False)
    with ExitStack() as stack:
        listeners = map(stack.enter_context, port_sockets.open_listeners(f"localhost:{number}"))
        assert "127.0.0.1" in [listener.getsockname()[0] for listener in listeners]


@pytest.fixture(scope="module")
def tls(tmp_path_factory):
    root = tmp_path_factory.mktemp("certificates")
    certificates.create(root, find("one-site-3node"))
    return Credentials(certificates.folder_of(root, Role.NODE, "a1"))


@asynccontextmanager
async def grpc_server(tls, *addresses):
    """Yield the server's queue, and the kinds of the events that it logs."""
    logged = []
    queue = HandshakeQueue(lambda kind, _: logged.append(kind))
    server = build_server(
        [],
        services=[],
        health=Health({"": lambda: True}),
        message_bytes=1024,
        admission=AdmissionQueue(Limits()),
        handshakes=queue,
    )
    try:
        for address in addresses:
            listen(server, address, tls.server())
        await server.start()
        yield queue, logged
    finally:
        await server.stop(0)


async def check_health(address, tls):
    async with dial(address, tls, [("grpc.default_authority", SHARED_SERVER_NAME)]) as channel:
        stub = health_pb2_grpc.HealthStub(channel)
        await stub.Check(health_pb2.HealthCheckRequest(), timeout=LIMIT_S, wait_for_ready=True)


async def test_installed_grpcio_serves_queued_connections_at_every_address_until_it_stops(tls):
    number = free_port()
    addresses = [f"127.0.0.1:{number}", f"[::1]:{number}"]
    async with grpc_server(tls, *addresses) as (queue, logged):
        silent = socket.create_connection(("127.0.0.1", number), LIMIT_S)
        await until_async(lambda: queue._silent or logged)
        await asyncio.gather(*(check_health(each, tls) for each in addresses * MAX_UNANSWERED))
    with silent:
        assert not logged
        assert silent.recv(1) == b""
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(("127.0.0.1", number), LIMIT_S)


@pytest.mark.parametrize("sent", [PLAIN_HTTP, b"PRI * HTTP/2.0", b"PROXY", b"\r\n\r\n\0"])
async def test_client_without_tls_is_refused_at_once_and_frees_its_place(tls, monkeypatch, sent):
    monkeypatch.setattr(handshake_window, "TIMEOUT_S", 10 * LIMIT_S)
    number = free_port()
    async with grpc_server(tls, f"127.0.0.1:{number}"):
        with ExitStack() as stack:
            for _ in range(MAX_UNANSWERED + 1):
                client = socket.create_connection(("127.0.0.1", number), LIMIT_S)
                stack.enter_context(client).send(sent)
                await asyncio.to_thread(read_until_closed, client)


async def test_grpc_survives_a_reset_just_before_it_gets_the_connection(tls, monkeypatch):
    number = free_port()
    async with grpc_server(tls, f"127.0.0.1:{number}"):
        client = socket.create_connection(("127.0.0.1", number), LIMIT_S)
        client.setsockopt(*RESET_ON_CLOSE)
        monkeypatch.setattr(HandshakeWindow, "add", lambda *_: client.close())
        client.send(HELLO)
        await until_async(lambda: client.fileno() < 0)
        await check_health(f"127.0.0.1:{number}", tls)


def is_open(inode):
    for descriptor in os.listdir("/proc/self/fd"):
        with suppress(OSError):
            if os.readlink(f"/proc/self/fd/{descriptor}") == f"socket:[{inode}]":
                return True
    return False


async def test_reset_just_before_the_hand_over_leaks_no_file(tls, monkeypatch):
    number = free_port()
    inodes = []

    def reset(window, connection, now_s):
        inodes.append(os.fstat(connection.fileno()).st_ino)
        client.close()

    monkeypatch.setattr(HandshakeWindow, "add", reset)
    async with grpc_server(tls, f"127.0.0.1:{number}"):
        client = socket.create_connection(("127.0.0.1", number), LIMIT_S)
        client.setsockopt(*RESET_ON_CLOSE)
        client.send(HELLO)
        await until_async(lambda: inodes)
    assert not is_open(inodes[0])


async def test_untested_grpcio_accepts_connections_itself(tls, monkeypatch):
    monkeypatch.setattr(grpc, "__version__", "9.0.0")
    address = f"127.0.0.1:{free_port()}"
    async with grpc_server(tls, address) as (_, logged):
        await check_health(address, tls)
    assert logged == ["handshakes"]


async def test_port_in_use_is_refused(tls):
    address = f"127.0.0.1:{free_port()}"
    with pytest.raises(ListenError, match=address):
        async with grpc_server(tls, address, address):
            pass
