"""Opens a payment port's listening sockets, and asks Linux how far a handshake has come."""

import socket
import struct
from contextlib import suppress
from typing import Final

from coordinator.runtime.addresses import split_address

PEER_TIMEOUT_MS: Final = 10_000
"""A connection ends when its client has acknowledged nothing for this long."""

BACKLOG: Final = 65_535  # Linux lowers it to net.core.somaxconn
_ESTABLISHED: Final = 1
_TCP_INFO: Final = struct.Struct("=B151xII")  # tcpi_state, tcpi_data_segs_in, tcpi_data_segs_out
_TLS_RECORD: Final = struct.Struct(">3xH")  # the length of what follows
_TLS_MAJOR_VERSION: Final = 3  # a record's second byte, in every version of TLS


def open_listeners(address: str) -> list[socket.socket]:
    """Listen on `host:port` as gRPC would. Raises `OSError` or `ValueError`.

    Either wildcard means both IPv4 and IPv6, and a name means all its addresses that can be bound.
    """
    host, port = split_address(address)
    if host in ("0.0.0.0", "::"):
        host = "::" if socket.has_dualstack_ipv6() else "0.0.0.0"
    listeners = []
    for family, *_, found in socket.getaddrinfo(host, port, type=socket.SOCK_STREAM):
        with suppress(OSError):
            listener = socket.create_server(
                (found[0], port, *found[2:]),
                family=family,
                backlog=BACKLOG,
                dualstack_ipv6=family == socket.AF_INET6 and socket.has_dualstack_ipv6(),
            )
            listeners.append(listener)
            port = listener.getsockname()[1]
            listener.setblocking(False)
            # Connections inherit these. gRPC sets them only on listeners of its own.
            listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, PEER_TIMEOUT_MS)
    if not listeners:
        raise OSError(f"cannot bind {address}")
    return listeners


def has_whole_hello(connection: socket.socket) -> bool:
    """Whether the first TLS record has arrived in full."""
    if not (header := _peek(connection, _TLS_RECORD.size)):
        return False
    (length,) = _TLS_RECORD.unpack(header)
    return bool(_peek(connection, _TLS_RECORD.size + length))


def speaks_another_protocol(connection: socket.socket) -> bool:
    """Whether enough has arrived for gRPC to refuse the connection as not being TLS."""
    header = _peek(connection, _TLS_RECORD.size)
    return bool(header) and header[1] != _TLS_MAJOR_VERSION


def _peek(connection: socket.socket, size: int) -> bytes:
    """Return the first `size` bytes and leave them unread; nothing if fewer have arrived."""
    try:
        data = connection.recv(size, socket.MSG_PEEK | socket.MSG_DONTWAIT)
    except OSError:
        return b""
    return data if len(data) == size else b""


def count_segments(connection: socket.socket) -> tuple[int, int]:
    """Return how many segments with data a connection has received and sent.

    Both are 0 once either side has closed it, or if the kernel does not tell, as in some sandboxes.
    """
    try:
        info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
        state, received, sent = _TCP_INFO.unpack(info)
    except OSError, struct.error:
        return 0, 0
    return (received, sent) if state == _ESTABLISHED else (0, 0)
