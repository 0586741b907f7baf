"""Opens a payment port's listening sockets, and asks Linux how far a handshake has come."""

from __future__ import annotations

import fcntl
import os
import socket
import struct
from contextlib import suppress
from typing import Final

from coordinator.runtime.addresses import split_address

PEER_TIMEOUT_MS: Final = 10_000
"""A connection ends when its client has acknowledged nothing for this long."""

BACKLOG: Final = 65_535  # Linux lowers it to net.core.somaxconn
_FIRST_CONNECTION_FILE: Final = 2048  # above all other files of a node
_ESTABLISHED: Final = 1
_TCP_INFO: Final = struct.Struct("=B151xII")  # tcpi_state, tcpi_data_segs_in, tcpi_data_segs_out
_TLS_RECORD: Final = struct.Struct(">3xH")  # the length of what follows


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
                dualstack_ipv6=family == socket.AF_INET6,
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


def renumber(connection: socket.socket) -> socket.socket:
    """Move a connection to a file descriptor that no other thread will get, if one is free.

    gRPC closes the descriptor twice if the client resets during the hand-over. Linux reuses the
    lowest number first, so the second close could hit a file that another thread has just opened.
    """
    lowest = min(_FIRST_CONNECTION_FILE, os.sysconf("SC_OPEN_MAX") // 2)
    try:
        descriptor = fcntl.fcntl(connection, fcntl.F_DUPFD_CLOEXEC, lowest)
    except OSError:
        return connection
    with connection:
        return socket.socket(connection.family, connection.type, connection.proto, descriptor)


def has_whole_hello(connection: socket.socket) -> bool:
    """Whether the first TLS record has arrived in full. It stays unread."""
    flags = socket.MSG_PEEK | socket.MSG_DONTWAIT
    try:
        (length,) = _TLS_RECORD.unpack(connection.recv(_TLS_RECORD.size, flags))
        size: int = _TLS_RECORD.size + length
        return len(connection.recv(size, flags)) == size
    except (OSError, struct.error):
        return False


def count_segments(connection: socket.socket) -> tuple[int, int]:
    """Return how many segments with data a connection has received and sent.

    Both are 0 once either side has closed it, or if the kernel does not tell, as in some sandboxes.
    """
    try:
        info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
        state, received, sent = _TCP_INFO.unpack(info)
    except (OSError, struct.error):
        return 0, 0
    return (received, sent) if state == _ESTABLISHED else (0, 0)
