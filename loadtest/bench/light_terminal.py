"""A terminal that costs little more than its TLS handshake, so that one process can run thousands.

It speaks just enough HTTP/2 for one `Settle` call at a time. Real terminals have a processor each,
so a dial must be cheap here: otherwise a fleet's attempts time out in its own event loop.
"""

import asyncio
import random
import socket
import ssl
import struct
from dataclasses import dataclass
from typing import Final

from coordinator.runtime.addresses import split_address
from kessai_client import wire
from kessai_client.request import Call
from kessai_wire import settlement_pb2 as pb
from loadtest.stress.closed_loop import BenchError

_DATA, _HEADERS, _RST_STREAM, _SETTINGS, _PING, _WINDOW_UPDATE = 0, 1, 3, 4, 6, 8
_END_STREAM, _ACK, _END_HEADERS = 1, 1, 4
_FRAME_HEADER: Final = struct.Struct(">BHBBI")  # the length takes the first two fields
_MESSAGE_HEADER: Final = struct.Struct(">?I")
_RETRY_S: Final = 0.2
_REQUEST_HEADERS: Final = b"".join(
    b"\0%c%b%c%b" % (len(name), name, len(value), value)  # HPACK literals
    for name, value in (
        (b":method", b"POST"),
        (b":scheme", b"https"),
        (b":path", wire.METHODS[Call.SETTLE].path.encode()),
        (b":authority", wire.SHARED_SERVER_NAME.encode()),
        (b"content-type", b"application/grpc"),
        (b"te", b"trailers"),
    )
)


@dataclass(frozen=True, slots=True)
class Dialling:
    """When a client abandons a connection attempt, and the least time between two attempts."""

    timeout_s: float
    interval_s: float


_OPTIONS: Final = dict(wire.CHANNEL_OPTIONS)
DIALLING: Final = {
    "current": Dialling(
        _OPTIONS["grpc.min_reconnect_backoff_ms"] / 1000,
        _OPTIONS["grpc.max_reconnect_backoff_ms"] / 1000,
    ),
    "0.4.0": Dialling(1.0, 0.2),
}


class RedialPacer:
    """Limits how often a fleet's refused terminals dial, all together.

    A refusal happens in the kernel, and takes nothing from the node's process. But thousands of
    terminals that dial five times a second would take a core from the cluster on the same machine.
    """

    def __init__(self, dials_per_s: float) -> None:
        self._interval_s = 1 / dials_per_s
        self._next_at_s = 0.0

    def reserve(self, now_s: float) -> float:
        """Return the time of the next free dial."""
        self._next_at_s = max(now_s, self._next_at_s + self._interval_s)
        return self._next_at_s


class _TlsSession:
    """The client's side of TLS, in memory, with its first message ready.

    Until a node has answered that message, it can be sent again on another connection. asyncio's
    own TLS transport cannot do that, and takes a buffer of 256 KiB for each connection.
    """

    def __init__(self, context: ssl.SSLContext) -> None:
        self.incoming = ssl.MemoryBIO()
        self.outgoing = ssl.MemoryBIO()
        self.state = context.wrap_bio(
            self.incoming, self.outgoing, server_hostname=wire.SHARED_SERVER_NAME
        )
        self.advance_handshake()
        self.hello = self.outgoing.read()
        self.is_answered = False

    def advance_handshake(self) -> bool:
        """Process the input so far, and return whether the handshake is complete."""
        try:
            self.state.do_handshake()
        except ssl.SSLWantReadError:
            return False
        return True


class LightTerminal:
    """One terminal with one connection. Use it on one event loop at a time, and `close` it."""

    def __init__(self, context: ssl.SSLContext, sale: pb.SettleRequest, pacer: RedialPacer) -> None:
        self.dials = 0
        self.handshakes = 0
        """The TLS handshakes that the terminal has completed."""
        self._context = context
        self._sale = sale
        self._pacer = pacer
        self._socket: socket.socket | None = None
        self._tls = _TlsSession(context)
        self._received = b""
        self._stream = -1

    async def pay(self, address: str, dialling: Dialling) -> None:
        """Send a new sale, and reconnect and retry until it is approved.

        Raises `BenchError` if it is declined.
        """
        loop = asyncio.get_running_loop()
        self._sale.stan += 1
        while True:
            redial_at_s = loop.time() + dialling.interval_s * random.uniform(0.8, 1.2)
            try:
                if self._socket is None:
                    async with asyncio.timeout(dialling.timeout_s):
                        await self._connect(address)
                while not await self._settle():  # noqa: ASYNC110
                    await asyncio.sleep(_RETRY_S)
                return
            except ConnectionRefusedError:
                self.close()
                redial_at_s = max(redial_at_s, self._pacer.reserve(loop.time()))
            except OSError:  # includes the timeout
                self.close()
            await asyncio.sleep(max(0.0, redial_at_s - loop.time()))

    async def stay_connected(self) -> None:
        """Answer the node's pings, until it closes the connection."""
        try:
            while True:
                await self._read_frame()
        except OSError:
            self.close()

    def close(self) -> None:
        """Close the connection, if there is one."""
        if self._socket is not None:
            self._socket.close()
            self._socket = None

    def prepare(self) -> None:
        """Compute the next connection's first message. The current one is unusable afterwards."""
        if self._tls.is_answered:
            self._tls = _TlsSession(self._context)

    async def _connect(self, address: str) -> None:
        """Connect, and wait for the node's HTTP/2 settings as gRPC does. Raises `OSError`."""
        host, port = split_address(address)
        self.prepare()
        self.dials += 1
        self._socket = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
        self._socket.setblocking(False)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._socket.connect_ex((host, port))  # an error shows when sending
        await asyncio.get_running_loop().sock_sendall(self._socket, self._tls.hello)
        await self._receive()
        while not self._tls.advance_handshake():
            await self._receive()
        self.handshakes += 1
        self._received, self._stream = b"", -1
        self._send(
            b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
            _frame(_SETTINGS, 0, 0),
            _frame(_WINDOW_UPDATE, 0, 0, struct.pack(">I", 2**30)),
        )
        await self._read_frame()

    async def _settle(self) -> bool:
        """Send the sale once, and return whether the node approved it. Raises `OSError`."""
        self._stream += 2
        request = self._sale.SerializeToString()
        message = _MESSAGE_HEADER.pack(False, len(request)) + request
        self._send(
            _frame(_HEADERS, _END_HEADERS, self._stream, _REQUEST_HEADERS),
            _frame(_DATA, _END_STREAM, self._stream, message),
        )
        response = b""
        while True:
            kind, flags, stream, payload = await self._read_frame()
            if stream != self._stream:
                continue
            if kind == _DATA:
                response += payload
            elif kind == _RST_STREAM or (kind == _HEADERS and flags & _END_STREAM):
                break
        if not response:  # an error status
            return False
        reply = pb.SettleReply.FromString(response[_MESSAGE_HEADER.size :])
        if reply.outcome != pb.OUTCOME_APPROVED:
            raise BenchError(f"a sale was not approved: {reply.response_code} {reply.reason}")
        return True

    async def _read_frame(self) -> tuple[int, int, int, bytes]:
        """Return the next frame's type, flags, stream and payload, after any acknowledgement."""
        high, low, kind, flags, stream = _FRAME_HEADER.unpack(await self._read(_FRAME_HEADER.size))
        payload = await self._read(high << 16 | low)
        if kind in (_SETTINGS, _PING) and not flags & _ACK:
            self._send(_frame(kind, _ACK, 0, payload if kind == _PING else b""))
        return kind, flags, stream, payload

    async def _read(self, size: int) -> bytes:
        """Return the next `size` bytes of plain text. Raises `OSError`."""
        while len(self._received) < size:
            try:
                data = self._tls.state.read(4096)
            except ssl.SSLWantReadError:
                await self._receive()
                continue
            if not data:
                raise ConnectionResetError
            self._received += data
        data, self._received = self._received[:size], self._received[size:]
        return data

    async def _receive(self) -> None:
        """Pass the node's next bytes to TLS. Raises `OSError`."""
        assert self._socket is not None
        data = await asyncio.get_running_loop().sock_recv(self._socket, 4096)
        if not data:
            raise ConnectionResetError
        self._tls.is_answered = True
        self._tls.incoming.write(data)

    def _send(self, *parts: bytes) -> None:
        """Encrypt and send a few hundred bytes, which always fit into the socket's buffer."""
        assert self._socket is not None
        self._tls.state.write(b"".join(parts))
        self._socket.sendall(self._tls.outgoing.read())


def _frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    """Encode an HTTP/2 frame of less than 64 KiB."""
    return _FRAME_HEADER.pack(0, len(payload), kind, flags, stream) + payload
