"""Replica connections over loopback: handshake, rejection of peers, and message delivery."""

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, get_args
from unittest.mock import Mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace as with_fields

from coordinator.configuration import ReplicaId
from coordinator.tls.connections import Credentials
from coordinator.tls.names import CLUSTER_CA, SHOPS_CA
from deploy.tls import certificates
from deploy.topology import find
from node.replication.log import Entry
from node.replication.messages import Ack, Append, HealthReport, Message
from node.transport.frames import (
    FRAME_BYTES,
    MAGIC,
    MESSAGES,
    PING,
    PREFACE,
    WIRE_FORMAT,
)
from node.transport.handshake import (
    ALIVE_S,
    ANSWER,
    OPENING,
    Hello,
    LogRateLimiter,
    SnapshotRequest,
    Welcome,
)
from node.transport.listener import Listener
from node.transport.peers import (
    DEFERRAL_S,
    RETRY_MAX_S,
    STANDBY_PATH_S,
    WAITING_BYTES,
    Connection,
    PeerLink,
    Peers,
)
from tests.node.acquirers.front_harness import in_virtual_time
from tests.node.transport.test_frames import messages_of
from tests.ports import free_port
from tests.waiting import until_async

A1 = Hello("kessai", "c1", "a1", "disk-a1", "a")
A2 = Hello("kessai", "c1", "a2", "disk-a2", "a")
SITES = {"a1": "a", "a2": "a", "a3": "a", "b1": "b"}


@dataclass
class RecordingListener:
    """Records the messages and rejections that a listener reports."""

    messages: list[tuple[ReplicaId, Message]] = field(default_factory=list)
    strangers: list[str] = field(default_factory=list)

    def on_messages(self, sender: ReplicaId, messages: Sequence[Message]) -> None:
        """Record each received message with its sender."""
        self.messages += [(sender, message) for message in messages]

    async def wait_for_messages(self, many: int) -> None:
        await until_async(lambda: len(self.messages) >= many)

    async def wait_for_rejection(self) -> str:
        """Wait for the first rejected peer, and return the reason."""
        await until_async(lambda: self.strangers)
        return self.strangers[0]


@dataclass
class RecordingLink:
    """An outgoing link, with the refusals and rejections that it reported."""

    link: PeerLink
    refused: list[str]
    rejected: list[tuple[str, str]]

    async def wait_until_connected(self) -> None:
        await until_async(lambda: self.link.connected)

    async def wait_until_rejected(self) -> None:
        await until_async(lambda: self.rejected)

    async def send_until_received(self, index: int, inbox: RecordingListener, disk: str) -> None:
        """Resend an Ack until the listener has received it from `disk`."""
        expected = Ack(1, 1, index)
        while not any(sender.disk == disk and each == expected for sender, each in inbox.messages):
            self.link.send(expected)
            await asyncio.sleep(0.01)


async def unexpected_snapshot_request(
    request: SnapshotRequest, writer: asyncio.StreamWriter
) -> None:
    """Fail the test, because no snapshot should be requested."""
    raise AssertionError(request)


@asynccontextmanager
async def listening(
    inbox: RecordingListener,
    hello: Hello = A1,
    *,
    at: str = "127.0.0.1:0",
    now_s: Callable[[], float] = lambda: 0.0,
    tls: Credentials | None = None,
) -> AsyncIterator[str]:
    """Run a listener for the node `hello`, and yield its address."""
    listener = Listener(
        lambda: hello,
        SITES,
        inbox.on_messages,
        inbox.strangers.append,
        unexpected_snapshot_request,
        on_rejected_peer=lambda reason: None,
        now_s=now_s,
        tls=tls,
    )
    port = await listener.listen(at)
    try:
        yield f"127.0.0.1:{port}"
    finally:
        await listener.stop()


@asynccontextmanager
async def linked(
    address: str,
    hello: Hello,
    *others: str,
    to: str = "a1",
    now_s: Callable[[], float] = time.monotonic,
    tls: Credentials | None = None,
) -> AsyncIterator[RecordingLink]:
    """Run a link from the node in `hello` to node `to` at the given addresses."""
    refused: list[str] = []
    rejected: list[tuple[str, str]] = []
    link = PeerLink(
        to,
        (address, *others),
        lambda: hello,
        refused.append,
        lambda node, reason: rejected.append((node, reason)),
        now_s=now_s,
        tls=tls,
    )
    link.start()
    try:
        yield RecordingLink(link, refused, rejected)
    finally:
        await link.stop()


async def test_peer_stays_connected_when_one_of_its_two_addresses_closes() -> None:
    inbox = RecordingListener()
    async with AsyncExitStack() as both, AsyncExitStack() as one:
        second = await both.enter_async_context(listening(inbox))
        first = await one.enter_async_context(listening(inbox))
        a2 = await both.enter_async_context(linked(first, A2, second, now_s=lambda: 0.0))
        await a2.send_until_received(1, inbox, "disk-a2")
        await one.aclose()
        while a2.link.address == first:
            await a2.send_until_received(2, inbox, "disk-a2")
        await a2.send_until_received(3, inbox, "disk-a2")
        assert (a2.link.connected, a2.refused) == (True, [])


@pytest.mark.parametrize("hello", [A2, with_fields(A2, cluster_id="")], ids=["", "of no cluster"])
async def test_messages_from_a_known_peer_are_delivered_with_its_replica_id(hello: Hello) -> None:
    inbox = RecordingListener()
    async with listening(inbox) as address, linked(address, hello) as a2:
        await a2.send_until_received(7, inbox, "disk-a2")
        assert Peers({"a1": a2.link}).connected() == {"a1": True}
    assert inbox.messages[0] == (ReplicaId("a2", "disk-a2"), Ack(1, 1, 7))
    assert (inbox.strangers, a2.rejected) == ([], [])


@pytest.mark.parametrize(
    ("hello", "expected"),
    [
        (with_fields(A2, cluster="other"), "belongs to cluster 'other'"),
        (with_fields(A2, cluster_id="c2"), "data of another cluster (c2, here it is c1)"),
        (with_fields(A2, site="b"), "site 'b', a1 expects site 'a': correct `site`"),
        (with_fields(A2, node="a9"), "no node 'a9' is known to a1"),
        (
            with_fields(A2, node="a1"),
            "duplicate node name a1: disk disk-a2 connected to disk disk-a1",
        ),
    ],
)
async def test_misconfigured_peers_handshake_is_rejected_and_both_nodes_report_why(
    hello: Hello, expected: str
) -> None:
    inbox = RecordingListener()
    async with listening(inbox) as address, linked(address, hello) as stranger:
        await stranger.wait_until_rejected()
        assert not stranger.link.connected
    assert expected in stranger.rejected[0][1]
    assert stranger.rejected[0] == ("a1", inbox.strangers[0])
    assert inbox.messages == []


@pytest.mark.parametrize("old", ["a1", "a2"])
async def test_E6_peer_without_support_for_the_log_format_is_refused_and_told_to_upgrade(
    old: str,
) -> None:
    inbox = RecordingListener()
    a1, a2 = (
        hello if hello.node == old else with_fields(hello, log_format_max=2, log_format=2)
        for hello in (A1, A2)
    )
    async with listening(inbox, a1) as address, linked(address, a2) as speaker:
        await speaker.wait_until_rejected()
        assert not speaker.link.connected
    reason = f"{old} reads log entries up to format 1, its cluster writes format 2: upgrade {old}"
    assert speaker.rejected[0] == ("a1", reason)


async def test_duplicate_node_name_is_rejected_without_disturbing_the_first_connection() -> None:
    inbox = RecordingListener()
    async with listening(inbox) as address, linked(address, A2) as first:
        await first.send_until_received(1, inbox, "disk-a2")
        async with linked(address, with_fields(A2, disk_id="other")) as second:
            await second.wait_until_rejected()
            await first.send_until_received(2, inbox, "disk-a2")
            assert not second.link.connected
    ((_, reason),) = second.rejected
    assert "duplicate node name a2: disk other is refused while disk disk-a2" in reason
    assert inbox.strangers == [reason]
    assert first.rejected == []
    assert {sender.disk for sender, _ in inbox.messages} == {"disk-a2"}


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("ended", [True, False])
async def test_peer_with_a_new_disk_is_accepted_once_its_old_connection_closes_or_idles(
    ended: bool,
) -> None:
    inbox, now = RecordingListener(), [0.0]
    async with listening(inbox, now_s=lambda: now[0]) as address, linked(address, A2) as first:
        await first.send_until_received(1, inbox, "disk-a2")
        async with linked(address, with_fields(A2, disk_id="new")) as second:
            await second.wait_until_rejected()
            if ended:
                await first.link.stop()
            else:
                now[0] += ALIVE_S
            await second.send_until_received(2, inbox, "new")


@asynccontextmanager
async def raw_connection(
    address: str,
) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
    host, _, port = address.rpartition(":")
    reader, writer = await asyncio.open_connection(host, int(port))
    try:
        yield reader, writer
    finally:
        writer.close()


async def read_until_closed(reader: asyncio.StreamReader) -> bytes:
    """Return all bytes received until the other side closes the connection."""
    found = b""
    try:
        while data := await reader.read(65536):
            found += data
    except ConnectionResetError:
        pass
    return found


LONG_NAME = with_fields(A2, node="a" * 1000)  # strangers are logged and remembered


@pytest.mark.parametrize(
    "sent",
    [
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
        b"GET /metrics HTTP/1.1\r\n\r\n",
        PREFACE + b"\0\0\0\2\xff\xff",
        PREFACE + b"\xff\xff\xff\xff",
        PREFACE + PING,
        PREFACE + MESSAGES.encode(Ack(1, 1, 1)),
        PREFACE + OPENING.encode(LONG_NAME),
    ],
)
async def test_connection_without_a_valid_hello_is_closed_and_logged_once(sent: bytes) -> None:
    inbox = RecordingListener()
    async with listening(inbox) as address, raw_connection(address) as (reader, writer):
        writer.write(sent)
        assert await read_until_closed(reader) == b""
        assert "127.0.0.1 sent" in await inbox.wait_for_rejection()
        async with raw_connection(address) as (again, writer):
            writer.write(sent)
            await read_until_closed(again)
    assert len(inbox.strangers) == 1, "the same is said once in a while"


async def test_peer_connection_is_closed_if_its_handshake_times_out(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("node.transport.listener.OPENING_S", 0.05)
    async with (
        listening(RecordingListener()) as address,
        raw_connection(address) as (reader, writer),
    ):
        writer.write(PREFACE + OPENING.encode(A2)[:-1])
        assert await read_until_closed(reader) == b""


@pytest.mark.parametrize(
    ("bad", "expected"),
    [
        (b"\0\0\0\2\xff\xff", "a2 sent a malformed or unexpected frame"),
        ((FRAME_BYTES + 1).to_bytes(4, "big"), "a2 sent a frame of 16777217 bytes"),
        (OPENING.encode(A2), "a2 sent a malformed or unexpected frame"),
    ],
)
async def test_invalid_frame_closes_only_the_peer_connection_that_sent_it(
    bad: bytes, expected: str
) -> None:
    inbox = RecordingListener()
    async with listening(inbox) as address, linked(address, A2) as a2:
        async with raw_connection(address) as (reader, writer):
            writer.write(PREFACE + OPENING.encode(A2))
            assert await reader.read(1000) == PREFACE + ANSWER.encode(
                Welcome("a1", "disk-a1", True, True)
            )
            writer.write(bad)
            assert await read_until_closed(reader) == b""
        assert expected in await inbox.wait_for_rejection()
        await a2.send_until_received(1, inbox, "disk-a2")


async def test_peer_listener_replies_to_pings_without_delivering_them_as_messages() -> None:
    inbox = RecordingListener()
    async with listening(inbox) as address, raw_connection(address) as (reader, writer):
        writer.write(PREFACE + OPENING.encode(A2) + PING)
        welcome = PREFACE + ANSWER.encode(Welcome("a1", "disk-a1", True, True))
        assert await reader.readexactly(len(welcome) + 4) == welcome + PING
        writer.write(MESSAGES.encode(Ack(1, 1, 7)) + PING)
        assert await reader.readexactly(4) == PING
    assert inbox.messages == [(ReplicaId("a2", "disk-a2"), Ack(1, 1, 7))]


async def test_peer_messages_received_together_are_delivered_in_one_batch() -> None:
    calls: list[Sequence[Message]] = []
    inbox = RecordingListener()

    def on_messages(sender: ReplicaId, messages: Sequence[Message]) -> None:
        """Record each batch of messages, and pass it on to the recording listener."""
        calls.append(messages)
        RecordingListener.on_messages(inbox, sender, messages)

    inbox.on_messages = on_messages  # type: ignore[method-assign]
    expected = [Ack(1, 1, index) for index in range(20)]
    async with listening(inbox) as address, raw_connection(address) as (_, writer):
        writer.write(PREFACE + OPENING.encode(A2) + b"".join(map(MESSAGES.encode, expected)))
        await inbox.wait_for_messages(20)
    assert calls == [expected]


@pytest.mark.parametrize(("number", "older"), [(WIRE_FORMAT + 1, "a1"), (0, "127.0.0.1")])
async def test_wire_format_mismatch_is_refused_naming_the_node_to_upgrade(
    number: int, older: str
) -> None:
    inbox, preface = RecordingListener(), MAGIC + number.to_bytes(2, "big")
    async with listening(inbox) as address, raw_connection(address) as (reader, writer):
        writer.write(preface + b"and what this release cannot read")
        assert await read_until_closed(reader) == PREFACE, "from which the other learns the same"
        assert f"upgrade {older}," in await inbox.wait_for_rejection()


async def fixed_reply_server(answer: bytes) -> asyncio.Server:
    """Start a server that sends `answer` on every connection."""

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Send the fixed reply, and wait for the client to close the connection."""
        writer.write(answer)
        await read_until_closed(reader)
        writer.close()

    return await asyncio.start_server(handle, "127.0.0.1", 0)


@pytest.mark.parametrize(
    ("answer", "expected"),
    [
        (MAGIC + b"\0\0", "a1 speaks wire format 0, a2 speaks 2: upgrade a1, which runs"),
        (MAGIC + b"\0\3", "a1 speaks wire format 3, a2 speaks 2: upgrade a2, which runs"),
        (b"\0\0\x12\4\0\0\0\0\0", "is not a replication port: correct the addresses"),
        (PREFACE + MESSAGES.encode(Ack(1, 1, 1)), "is not a replication port"),
        (PREFACE + ANSWER.encode(Welcome("a3", "d")), "is a3, not a1: correct the addresses"),
    ],
)
async def test_unexpected_handshake_response_is_reported_with_its_cause(
    answer: bytes, expected: str
) -> None:
    async with await fixed_reply_server(answer) as server:
        address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        async with linked(address, A2) as a2:
            await a2.wait_until_rejected()
            assert not a2.link.connected
    assert expected in a2.rejected[0][1]


async def test_reconnect_backoff_grows_if_the_peer_closes_every_connection(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The reconnect delay grows to its maximum if a peer closes each connection after handshake.

    Otherwise hundreds of handshakes per second would use up the CPU of both nodes.
    """
    calls, pauses = 0, list[float]()
    sleep = asyncio.sleep

    async def welcome(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Count the connection, accept its handshake, and close it at once."""
        nonlocal calls
        calls += 1
        writer.write(PREFACE + ANSWER.encode(Welcome("a1", "disk-a1")))
        writer.close()

    async def pause(seconds: float) -> None:
        """Record the requested reconnect delay instead of sleeping."""
        pauses.append(seconds)
        await sleep(0)

    server = await asyncio.start_server(welcome, "127.0.0.1", 0)
    monkeypatch.setattr(asyncio, "sleep", pause)
    async with server, linked(f"127.0.0.1:{server.sockets[0].getsockname()[1]}", A2):
        await until_async(lambda: calls == 12)
    assert max(pauses) == RETRY_MAX_S


@given(st.lists(st.one_of([messages_of(kind) for kind in get_args(Message)]), max_size=30))
@settings(max_examples=20)
def test_every_replication_message_type_is_delivered_in_both_directions(
    expected: list[Any],
) -> None:

    async def converse() -> None:
        """Send every message both ways between two nodes, and assert that all arrive."""
        first, second = RecordingListener(), RecordingListener()
        async with (
            listening(first) as at_a1,
            listening(second, A2) as at_a2,
            linked(at_a1, A2) as a2,
            linked(at_a2, A1, to="a2") as a1,
        ):
            await asyncio.gather(a1.wait_until_connected(), a2.wait_until_connected())
            for message in expected:
                a1.link.send(message)
                a2.link.send(message)
            await asyncio.gather(
                first.wait_for_messages(len(expected)), second.wait_for_messages(len(expected))
            )
        assert first.messages == [(ReplicaId("a2", "disk-a2"), message) for message in expected]
        assert second.messages == [(ReplicaId("a1", "disk-a1"), message) for message in expected]

    asyncio.run(converse())


async def test_send_buffer_is_bounded_if_the_peer_stops_reading() -> None:
    """A node's outgoing buffer stays near its limit when a peer stops reading the connection.

    Further messages are dropped instead of blocking the sender.
    """
    large = Append(1, 1, 1, 1, b"", (Entry(2, 1, bytes(1_000_000), b""),), 1)

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Accept the handshake, and never read from the connection."""
        writer.transport.pause_reading()  # type: ignore[attr-defined]
        writer.write(PREFACE + ANSWER.encode(Welcome("a1", "disk-a1")))
        writers.callback(writer.close)  # newer Pythons close a writer that nothing refers to

    async with (
        await asyncio.start_server(handle, "127.0.0.1", 0) as server,
        AsyncExitStack() as writers,
    ):
        address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        async with linked(address, A2) as a2:
            await a2.wait_until_connected()
            (open_one,) = a2.link._connections
            for _ in range(100):
                a2.link.send(large)
                await asyncio.sleep(0)
            assert open_one._transport is not None
            waiting = open_one._transport.get_write_buffer_size()
            assert WAITING_BYTES < waiting < WAITING_BYTES + 1_100_000


async def test_peer_link_reports_a_stopped_peer_and_reconnects_after_its_restart() -> None:
    before, after = RecordingListener(), RecordingListener()
    address = f"127.0.0.1:{free_port()}"
    async with AsyncExitStack() as life:
        await life.enter_async_context(listening(before, at=address))
        async with linked(address, A2) as a2:
            await a2.send_until_received(1, before, "disk-a2")
            await life.aclose()
            await until_async(lambda: len(a2.refused) > 1)
            assert not a2.link.connected
            async with listening(after, at=address):
                await a2.send_until_received(2, after, "disk-a2")
    assert (set(a2.refused), a2.rejected) == ({"a1"}, [])


@pytest.mark.soak(ci=True)
async def test_handshake_fails_for_a_wrong_untrusted_or_revoked_certificate(tmp_path: Path) -> None:
    inbox = RecordingListener()
    certificates.create(tmp_path, find("one-site-3node"))
    mine, theirs = Credentials(tmp_path / "a1"), Credentials(tmp_path / "a2")
    async with listening(inbox, tls=mine) as address:
        async with linked(address, A2, tls=theirs) as a2:
            await a2.send_until_received(1, inbox, "disk-a2")
        async with linked(address, A2, tls=Credentials(tmp_path / "a3")) as other:
            await other.wait_until_rejected()
        (tmp_path / "a3" / CLUSTER_CA).write_bytes((tmp_path / SHOPS_CA).read_bytes())
        async with linked(address, A2, tls=Credentials(tmp_path / "a3")) as distrustful:
            await distrustful.wait_until_rejected()
        async with linked(address, A2, tls=theirs) as a2:
            await a2.send_until_received(2, inbox, "disk-a2")
            mine.revoke({"node/a2": datetime.now(UTC)})
            await a2.wait_until_rejected()
    assert "the certificate of node/a2 has been revoked" in a2.rejected[0][1]
    assert "a2 has the certificate of node/a3" in other.rejected[0][1]
    assert "failed the TLS handshake" in distrustful.rejected[0][1]


async def test_nothing_is_sent_to_a_peer_whose_certificate_is_revoked(tmp_path: Path) -> None:
    inbox = RecordingListener()
    certificates.create(tmp_path, find("one-site-3node"))
    mine = Credentials(tmp_path / "a2")
    async with (
        listening(inbox, tls=Credentials(tmp_path / "a1")) as address,
        linked(address, A2, tls=mine) as a2,
    ):
        await a2.send_until_received(1, inbox, "disk-a2")
        mine.revoke({"node/a1": datetime.now(UTC)})
        await a2.wait_until_rejected()
        assert not a2.link.connected
    assert "the certificate of node/a1 has been revoked" in a2.rejected[0][1]


def test_log_rate_limiter_allows_each_subject_once_per_interval() -> None:
    now = [0.0]
    sparingly = LogRateLimiter(lambda: now[0], every_s=5)
    assert [sparingly.allow("a") for _ in range(3)] == [True, False, False]
    assert sparingly.allow("b")
    now[0] = 5
    assert sparingly.allow("a")
    assert all(sparingly.allow(number) for number in range(1000))


async def test_second_path_to_a_silent_peer_is_retried_later_than_the_first(monkeypatch):
    pauses_s = {}

    async def time_out(connection):
        asyncio.current_task().set_name(connection.address)
        raise TimeoutError

    async def note_pause(pause_s):
        pauses_s[asyncio.current_task().get_name()] = pause_s
        if len(pauses_s) == 2:
            both_paused.set()
        await asyncio.Event().wait()

    both_paused = asyncio.Event()
    monkeypatch.setattr("node.transport.peers.Connection._open", time_out)
    monkeypatch.setattr(asyncio, "sleep", note_pause)
    link = PeerLink("a2", ["127.0.0.1:1", "127.0.0.2:1"], lambda: A1, print)
    link.start()
    await both_paused.wait()
    await link.stop()
    assert pauses_s["127.0.0.1:1"] < RETRY_MAX_S <= pauses_s["127.0.0.2:1"]


@pytest.mark.parametrize(
    ("failure", "message", "back", "early"),
    [
        (TimeoutError, Ack(1, 1, 1), {1, 2}, {1}),
        (TimeoutError, Ack(1, 1, 1), {2}, {2}),
        (TimeoutError, Mock(HealthReport), {1, 2}, set()),
        (ConnectionRefusedError, Mock(HealthReport), {1, 2}, {1, 2}),
    ],
)
@in_virtual_time
async def test_handshakes_after_a_partition_wait_unless_a_message_needs_one(
    monkeypatch, failure, message, back, early
):
    reachable, handshakes = set(), set()

    async def connect(factory, host, port, ssl=None):
        if port not in reachable:
            raise failure
        protocol, transport = factory(), Mock()
        if isinstance(protocol, Connection):
            handshakes.add(port)
            protocol.connection_made(transport)
            protocol.data_received(PREFACE + ANSWER.encode(Welcome("a2", "disk-a2")))
        return transport, protocol

    monkeypatch.setattr(asyncio.get_running_loop(), "create_connection", connect)
    monkeypatch.setattr("node.transport.peers.random.uniform", min)
    link = PeerLink("a2", ("127.0.0.1:1", "127.0.0.1:2"), lambda: A1, lambda node: None)
    link.start()
    await asyncio.sleep(10)
    reachable.update(back)
    link.send(message)
    await asyncio.sleep(RETRY_MAX_S + STANDBY_PATH_S + 0.1)
    assert handshakes == early
    await asyncio.sleep(max(DEFERRAL_S))
    assert handshakes == back
    await link.stop()


@asynccontextmanager
async def link_after_a_partition(monkeypatch):
    """Yield a link with two paths, whose peer returned 3 s ago and answers no ping."""
    loop = asyncio.get_running_loop()
    repaired_at_s = loop.time() + 10

    async def connect(factory, host, port, ssl=None):
        if loop.time() < repaired_at_s:
            raise TimeoutError
        protocol = factory()
        if isinstance(protocol, Connection):
            protocol.connection_made(Mock(get_write_buffer_size=lambda: 0))
            protocol.data_received(PREFACE + ANSWER.encode(Welcome("a2", "disk-a2")))
        return Mock(), protocol

    monkeypatch.setattr(loop, "create_connection", connect)
    monkeypatch.setattr("node.transport.peers.random.uniform", min)
    addresses = ("127.0.0.1:1", "127.0.0.1:2")
    link = PeerLink("a2", addresses, lambda: A1, lambda node: None, now_s=loop.time)
    link.start()
    link.send(Ack(1, 1, 1))
    await asyncio.sleep(13)
    try:
        yield link
    finally:
        await link.stop()


@in_virtual_time
async def test_path_whose_handshake_is_deferred_is_not_reported_as_failed(monkeypatch):
    async with link_after_a_partition(monkeypatch) as link:
        assert [status.state for status in link.statuses()] == ["up", "connecting"]


@in_virtual_time
async def test_switch_that_fails_soon_after_a_repair_is_bypassed(monkeypatch):
    async with link_after_a_partition(monkeypatch) as link:
        for _ in range(10):
            link.send(Ack(1, 1, 1))
            await asyncio.sleep(0.05)
        assert link.address == "127.0.0.1:2"
