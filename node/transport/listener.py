"""The replication port: validates each peer, then delivers its messages in batches."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Hashable, Mapping, Sequence
from typing import Final, cast

from coordinator.configuration import ReplicaId
from coordinator.runtime.addresses import split_address
from coordinator.tls.connections import Credentials
from node.replication.messages import PeerMessage
from node.transport.frames import (
    FRAME_BYTES,
    MESSAGES,
    PING,
    PREFACE,
    Body,
    FrameError,
    FrameReader,
    WireFormatMismatch,
)
from node.transport.handshake import (
    ANSWER,
    OPENING,
    OPENING_BYTES,
    HandshakeValidator,
    Hello,
    LogRateLimiter,
    Refusal,
    SnapshotRequest,
    Welcome,
    check_peer_certificate,
    wire_format_error,
)
from node.transport.peers import enable_keepalive
from node.transport.rejections import RejectedPeers

OPENING_S: Final = 5.0
"""Timeout for a new connection's first frame."""

SendSnapshot = Callable[[SnapshotRequest, asyncio.StreamWriter], Awaitable[None]]
"""Answers the request on a connection that is its own, and closes it."""


class Listener:
    """Accepts replication and snapshot connections from other replicas. Event loop only."""

    def __init__(
        self,
        hello: Callable[[], Hello],
        sites: Mapping[str, str],
        on_messages: Callable[[ReplicaId, Sequence[PeerMessage]], None],
        on_stranger: Callable[[str], None],
        send_snapshot: SendSnapshot,
        *,
        on_rejected_peer: Callable[[str], None],
        now_s: Callable[[], float] = time.monotonic,
        tls: Credentials | None = None,
    ) -> None:
        """Create a listener for connections from peer nodes.

        `sites` maps known peers to sites. `on_stranger` receives rate-limited rejections.
        `on_rejected_peer` receives the reason once for each peer whose handshake is rejected.
        """
        self.hello = hello
        self.validator = HandshakeValidator(hello, sites, now_s)
        self.rejected = RejectedPeers(now_s, on_rejected_peer)
        self.on_messages = on_messages
        self._on_stranger = on_stranger
        self.send_snapshot = send_snapshot
        self._log_limiter = LogRateLimiter(now_s)
        self.tls = tls
        self._servers: list[asyncio.Server] = []
        self.transports: set[asyncio.Transport] = set()
        self.sending: set[asyncio.Future[None]] = set()

    async def listen(self, address: str) -> int:
        """Listen on `host:port` (0 for any) and return the port. Raises `OSError`."""
        host, port = split_address(address)
        tls = self.tls
        server = await asyncio.get_running_loop().create_server(
            lambda: _InboundConnection(self), host, port, ssl=tls.server_context() if tls else None
        )
        self._servers.append(server)
        return int(server.sockets[0].getsockname()[1])

    async def stop(self) -> None:
        """Close the listening sockets, so that reconnects are refused, then the connections."""
        for server in self._servers:
            server.close()
        for transport in self.transports:
            transport.abort()
        for sending in self.sending:
            sending.cancel()
        await asyncio.gather(*self.sending, return_exceptions=True)

    def report_rejection(self, subject: Hashable, description: str) -> None:
        """Report that a peer's connection was rejected, rate-limiting repeated reports.

        The limit applies per `subject`.
        """
        if self._log_limiter.allow(subject):
            self._on_stranger(description)


class _InboundConnection(asyncio.Protocol):
    """Handles the handshake and messages of one incoming replica connection."""

    def __init__(self, listener: Listener) -> None:
        self._listener = listener
        self._frames = FrameReader(OPENING_BYTES)
        self._sender: ReplicaId | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Start the handshake timeout."""
        self._transport = cast(asyncio.Transport, transport)
        self._listener.transports.add(self._transport)
        enable_keepalive(self._transport)
        loop = asyncio.get_running_loop()
        self._handshake_timer = loop.call_later(OPENING_S, self._transport.abort)

    def connection_lost(self, problem: Exception | None) -> None:
        """Unregister the peer, so that its node may reconnect with another disk."""
        self._handshake_timer.cancel()
        self._listener.transports.discard(self._transport)
        if self._listener.tls is not None:
            self._listener.tls.unregister_stream(self._transport.abort)
        if self._sender is not None:
            self._listener.validator.forget(self._sender)

    def data_received(self, data: bytes) -> None:
        """Validate the handshake, then deliver messages."""
        try:
            bodies = self._frames.feed(data)
            if self._sender is None and bodies:
                self._handle_handshake(OPENING.decode(bodies.pop(0)))
            if self._sender is not None and bodies:
                self._receive(self._sender, bodies)
        except WireFormatMismatch as other:
            description = wire_format_error(
                other.number, self._peer_host(), self._listener.hello().node
            )
            self._listener.report_rejection(description, description)
            self._transport.write(PREFACE)  # from which it learns the same
            self._transport.close()
        except FrameError as problem:
            who = self._sender.node if self._sender is not None else self._peer_host()
            self._listener.report_rejection(who, f"{who} sent {problem}: its connection is closed")
            self._transport.abort()

    def _peer_host(self) -> str:
        """Return the IP address at the remote end of this connection."""
        return str(self._transport.get_extra_info("peername")[0])

    def _handle_handshake(self, opening: Hello | SnapshotRequest) -> None:
        """Accept or refuse the peer, or start a snapshot transfer, based on its first frame."""
        self._handshake_timer.cancel()
        self._transport.write(PREFACE)
        listener = self._listener
        problem = check_peer_certificate(listener.tls, self._transport, opening.node)
        if isinstance(opening, SnapshotRequest) and not problem:
            self._serve_snapshot(opening)
            return
        if isinstance(opening, Hello) and not problem:
            problem = listener.validator.rejection_reason(opening)
            listener.rejected.record_handshake(ReplicaId(opening.node, opening.disk_id), problem)
        if problem:
            listener.report_rejection((opening.node, problem), problem)
            self._transport.write(ANSWER.encode(Refusal(problem)))
            self._transport.close()
            return
        assert isinstance(opening, Hello)
        us = listener.hello()
        self._sender = ReplicaId(opening.node, opening.disk_id)
        listener.validator.record_activity(self._sender)
        self._frames.max_bytes = FRAME_BYTES
        welcome = Welcome(us.node, us.disk_id, accepts_health=True, accepts_links=True)
        self._transport.write(ANSWER.encode(welcome))

    def _receive(self, sender: ReplicaId, bodies: Sequence[Body]) -> None:
        """Decode and deliver a peer's messages, and reply to its pings."""
        messages = [MESSAGES.decode(body) for body in bodies if body]
        self._listener.validator.record_activity(sender)
        if len(messages) < len(bodies):
            self._transport.write(PING)  # its own answer
        if messages:
            self._listener.on_messages(sender, messages)

    def _serve_snapshot(self, request: SnapshotRequest) -> None:
        """Pass the connection to the snapshot sender."""
        listener, transport = self._listener, self._transport
        loop = asyncio.get_running_loop()
        reader = asyncio.StreamReader()
        protocol = asyncio.StreamReaderProtocol(reader)
        transport.set_protocol(protocol)
        protocol.connection_made(transport)
        writer = asyncio.StreamWriter(transport, protocol, reader, loop)
        sending = asyncio.ensure_future(listener.send_snapshot(request, writer))
        listener.sending.add(sending)

        def on_transfer_done(_: object) -> None:
            """Unregister the connection when the snapshot transfer ends."""
            listener.sending.discard(sending)
            listener.transports.discard(transport)
            if listener.tls is not None:
                listener.tls.unregister_stream(transport.abort)

        sending.add_done_callback(on_transfer_done)
