"""Outgoing connections to other replicas. Their replies arrive at `node.transport.listener`.

Messages may be lost on disconnection or overflow, and reordered across paths; the protocol
tolerates both. The priority is fast failure detection. An unresponsive path is replaced quickly,
and a closed connection is reopened at once, because a refusal shows that the peer is down (T2).
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import ssl
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Final, cast

from coordinator.addresses import split_address
from coordinator.tls import Credentials
from node.replication.messages import HealthReport, PeerMessage
from node.transport.frames import (
    MESSAGES,
    PING,
    PREFACE,
    FrameError,
    FrameReader,
    WireFormatMismatch,
)
from node.transport.handshake import (
    ANSWER,
    OPENING,
    OPENING_BYTES,
    Hello,
    LogRateLimiter,
    Refusal,
    Welcome,
    other_format,
    wrong_certificate,
)
from node.transport.paths import PathSelector

PATH_CHECK_S: Final = 0.05

WAITING_BYTES: Final = 4_194_304
"""Messages are dropped while the write buffer exceeds this size."""

RETRY_S: Final = 0.005
RETRY_MAX_S: Final = 0.5
"""Maximum reconnect backoff. Early retries are fast because a killed process takes a moment to
refuse connections; later ones would only waste CPU.
"""

REJECTED_S: Final = 0.25
CONNECT_S: Final = 2.0  # a busy machine needs some time for a TLS handshake
WELCOME_S: Final = 2.0

TCP_USER_TIMEOUT_MS: Final = 2_000
"""Close a connection with data unacknowledged for this long. Reconnecting recovers faster than TCP
retransmission.
"""

_KEPT_ALIVE: Final = {"TCP_KEEPIDLE": 5, "TCP_KEEPINTVL": 1, "TCP_KEEPCNT": 5}


class PeerLink:
    """Sends messages to one peer over the best of its network paths."""

    def __init__(
        self,
        node: str,
        addresses: Sequence[str],
        hello: Callable[[], Hello],
        on_refused: Callable[[str], None],
        on_rejected: Callable[[str, str], None] = lambda node, reason: None,
        *,
        now_s: Callable[[], float] = time.monotonic,
        tls: Credentials | None = None,
    ) -> None:
        """`addresses` lists the primary first. `on_refused` is called when the peer is down, and
        `on_rejected`, rate-limited, when a handshake fails.
        """
        self.node = node
        self._on_refused = on_refused
        self._on_rejected = on_rejected
        self._now_s = now_s
        self._log_limiter = LogRateLimiter(now_s)
        self.paths = PathSelector(len(addresses))
        self._connections = tuple(
            Connection(node, address, hello, self, number, tls)
            for number, address in enumerate(addresses)
        )
        self._used = self._connections[0]
        self._tending: asyncio.TimerHandle | None = None

    @property
    def connected(self) -> bool:
        """Whether any path is connected."""
        return self.paths.stand

    @property
    def address(self) -> str:
        """The peer's address over which messages go now."""
        return self._used.address

    def send(self, message: PeerMessage) -> None:
        """Send a message; without a connection it is dropped (M3). Where the path changes, it may
        come before what was sent earlier.
        """
        if len(self._connections) > 1:
            self._used = self._connections[self.paths.choose(self._now_ms())]
            self._tend()
        self._used.send(message)

    def start(self) -> None:
        """Begin to connect."""
        for connection in self._connections:
            connection.start()

    async def stop(self) -> None:
        """Close the connections and stop."""
        if self._tending is not None:
            self._tending.cancel()
        await asyncio.gather(*(connection.stop() for connection in self._connections))

    def _tend(self) -> None:
        """Start the path health checks unless they are running."""
        if self._tending is None:
            self._look()

    def _look(self) -> None:
        now = self._now_ms()
        for number in self.paths.ask(now):
            self._connections[number].ask()
        for number in self.paths.stuck(now):
            self._connections[number].anew()
        busy = self.paths.busy(now)
        self._tending = (
            asyncio.get_running_loop().call_later(PATH_CHECK_S, self._look) if busy else None
        )

    # -- what its connections tell --------------------------------------------------------------

    def answered(self, number: int) -> None:
        """The peer has answered over this path."""
        self.paths.answered(number, self._now_ms())

    def refused(self) -> None:
        """Nothing listens at an address."""
        if self.paths.refused(self._now_ms()):
            self._on_refused(self.node)
        if len(self._connections) > 1:
            self._tend()

    def rejected(self, reason: str) -> None:
        """Report a failed handshake, rate-limited."""
        if self._log_limiter.allow(reason):
            self._on_rejected(self.node, reason)

    def _now_ms(self) -> float:
        return self._now_s() * 1000.0


class Connection(asyncio.Protocol):
    """A non-blocking outgoing connection to one peer address, which reconnects automatically."""

    def __init__(
        self,
        node: str,
        address: str,
        hello: Callable[[], Hello],
        link: PeerLink,
        number: int,
        tls: Credentials | None,
    ) -> None:
        """`link` is told what becomes of it, as its path `number`."""
        self.address = address
        self._node = node
        self._hello = hello
        self._link = link
        self._number = number
        self._tls = tls
        self._frames = FrameReader(OPENING_BYTES)
        self._opened: asyncio.Transport | None = None
        self._transport: asyncio.Transport | None = None  # the same, once we are welcome
        self._answered = asyncio.Event()
        self._ended = asyncio.Event()
        self._problem = ""
        self._accepts_health = False
        self._task: asyncio.Task[None] | None = None

    def send(self, message: PeerMessage) -> None:
        """Send a message. Without a connection, or where too much waits, it is dropped (M3)."""
        if not self._accepts_health and isinstance(message, HealthReport):
            return
        transport = self._transport
        if transport is not None and transport.get_write_buffer_size() <= WAITING_BYTES:
            transport.write(MESSAGES.encode(message))

    def ask(self) -> None:
        """Send a ping."""
        if self._transport is not None:
            self._transport.write(PING)

    def anew(self) -> None:
        """Abort the connection so that it is reopened."""
        if self._opened is not None:
            self._opened.abort()

    def start(self) -> None:
        """Begin to connect."""
        self._task = asyncio.get_running_loop().create_task(self._run())

    async def stop(self) -> None:
        """Close the connection and stop."""
        if self._task is not None:
            self._task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await self._task

    async def _run(self) -> None:
        loop, pause_s = asyncio.get_running_loop(), RETRY_S
        while True:
            self._problem = ""
            try:
                await self._open()
                if self._transport is not None:
                    began_s = loop.time()
                    await self._ended.wait()
                    if loop.time() - began_s > RETRY_MAX_S:  # else it may be ended at once again
                        pause_s = 0.0
            except ConnectionRefusedError:
                self._link.refused()
            except ssl.SSLError as problem:
                self._problem = f"{self.address} failed the TLS handshake: {problem}"
            except OSError:
                pass  # a time-out is one, too
            finally:
                self.anew()
            if self._problem:
                # A person must put it right: tell one, and do not knock as fast as one could.
                self._link.rejected(self._problem)
                pause_s = REJECTED_S
            await asyncio.sleep(pause_s)
            pause_s = min(max(RETRY_S, 2 * pause_s), RETRY_MAX_S)

    async def _open(self) -> None:
        """Connect, and wait for an answer or the end. Raises `OSError`."""
        self._frames = FrameReader(OPENING_BYTES)
        self._answered.clear()
        self._ended.clear()
        host, port = split_address(self.address)
        async with asyncio.timeout(CONNECT_S):
            await asyncio.get_running_loop().create_connection(
                lambda: self, host, port, ssl=self._tls.to_connect() if self._tls else None
            )
        async with asyncio.timeout(WELCOME_S):
            await self._answered.wait()

    # -- called by the transport ----------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Send the preface and our Hello."""
        self._opened = cast(asyncio.Transport, transport)
        enable_keepalive(self._opened, TCP_USER_TIMEOUT_MS)
        self._opened.write(PREFACE + OPENING.encode(self._hello()))

    def data_received(self, data: bytes) -> None:
        """Handle the handshake reply; any later data is a ping reply."""
        if self._transport is not None:
            self._link.answered(self._number)
            return
        try:
            bodies = self._frames.feed(data)
            if not bodies:
                return
            self._problem = self._judge(ANSWER.decode(bodies[0]))
        except WireFormatMismatch as other:
            self._problem = other_format(other.number, self._node, self._hello().node)
        except FrameError:
            self._problem = self._misled("is not a replication port")
        if not self._problem:
            self._transport = self._opened
            self._link.paths.began(self._number)
        self._answered.set()

    def connection_lost(self, problem: Exception | None) -> None:
        """Wake the reconnect loop."""
        if self._transport is not None:
            self._link.paths.ended(self._number)
        if self._tls is not None and self._opened is not None:
            self._tls.closed(self._opened.abort)
        self._opened = self._transport = None
        self._answered.set()
        self._ended.set()

    def _judge(self, answer: Welcome | Refusal) -> str:
        """The reason why the handshake failed, or ""."""
        if isinstance(answer, Refusal):
            return answer.reason
        if answer.node != self._node:
            return self._misled(f"is {answer.node}, not {self._node}")
        self._accepts_health = answer.accepts_health
        assert self._opened is not None, "it answers over a connection"
        return wrong_certificate(self._tls, self._opened, self._node)

    def _misled(self, found: str) -> str:
        return f"{self.address} {found}: correct the addresses in the settings"


class Peers:
    """The outgoing links to all other replicas, by node name."""

    def __init__(self, links: Mapping[str, PeerLink]) -> None:
        self._links = dict(links)

    def send(self, node: str, message: PeerMessage) -> None:
        """Send a message to `node`; unknown names are dropped."""
        link = self._links.get(node)
        if link is not None:
            link.send(message)

    def connected(self) -> dict[str, bool]:
        """Whether each peer is connected."""
        return {node: link.connected for node, link in self._links.items()}

    def address(self, node: str) -> str:
        """The `host:port` over which `node` is reached best now. Raises `KeyError`."""
        return self._links[node].address

    def start(self) -> None:
        """Begin to connect to every peer."""
        for link in self._links.values():
            link.start()

    async def replace(self, link: PeerLink) -> None:
        """Start `link` and close the previous link to the same peer."""
        previous, self._links[link.node] = self._links[link.node], link
        link.start()
        await previous.stop()

    async def stop(self) -> None:
        """Close all."""
        await asyncio.gather(*(link.stop() for link in self._links.values()))


def enable_keepalive(transport: asyncio.Transport, unheard_ms: int = 0) -> None:
    """Enable TCP keepalive, and a user timeout of `unheard_ms`, to detect a dead host."""
    ours = transport.get_extra_info("socket")
    ours.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in (*_KEPT_ALIVE.items(), ("TCP_USER_TIMEOUT", unheard_ms)):
        if hasattr(socket, name):  # not everywhere, and a connection works without
            ours.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
