"""Asks Linux about the sockets of a port that gRPC serves, which grpcio does not expose."""

from __future__ import annotations

import os
import socket
import struct
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

# See sock_diag(7), linux/inet_diag.h and linux/tcp.h.
_NETLINK_SOCK_DIAG: Final = 4
_SOCK_DIAG_BY_FAMILY: Final = 20
_DUMP_REQUEST: Final = 0x301
_ERROR, _DONE = 2, 3
_INET_DIAG_INFO: Final = 2
_ESTABLISHED_OR_CLOSE_WAIT: Final = 1 << 1 | 1 << 8
_REQUEST: Final = struct.Struct("=IHH8x BBBxI 2s46x")
_HEADER: Final = struct.Struct("=IH10x")  # length, type
_SOCKET: Final = struct.Struct("=8x16s48x")  # local address
_ATTRIBUTE: Final = struct.Struct("=HH")  # length, type
_TCP_INFO: Final = struct.Struct("=152xII")  # tcpi_data_segs_in, tcpi_data_segs_out


Listener = tuple[int, str, int]
"""The address family, IP address and port of a listening socket."""


def find_listeners() -> set[Listener]:
    """Return this process's listening TCP sockets. Raises `OSError`."""
    found = set()
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        # Not a duplicate: closing one of a database file would release that file's locks.
        with suppress(OSError):
            borrowed = socket.socket(fileno=descriptor)
            try:
                is_tcp = borrowed.family in (socket.AF_INET, socket.AF_INET6)
                if is_tcp and borrowed.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
                    host, port = borrowed.getsockname()[:2]
                    found.add((int(borrowed.family), host, port))
            finally:
                borrowed.detach()
    return found


def count_unanswered(listener: Listener) -> int:
    """Count a listener's unanswered connections, accepted or not. Raises `OSError`.

    A connection is unanswered if its client has sent something, and the server nothing. One whose
    client has left still counts, because gRPC still performs its handshake.
    """
    family, host, port = listener
    own_address = socket.inet_pton(family, host.partition("%")[0]).ljust(16, b"\0")
    is_wildcard = host in ("0.0.0.0", "::", "::ffff:0.0.0.0")
    unanswered = 0
    for data, start, end in _dump_sockets(family, port):
        (address,) = _SOCKET.unpack_from(data, start)
        if is_wildcard or address == own_address:
            segments_received, segments_sent = _read_tcp_info(data, start, end)
            if segments_received and not segments_sent:
                unanswered += 1
    return unanswered


def _dump_sockets(family: int, port: int) -> Iterator[tuple[bytes, int, int]]:
    """Yield a buffer and the bounds of an `inet_diag_msg` for each connection to a local port."""
    request = _REQUEST.pack(
        _REQUEST.size,
        _SOCK_DIAG_BY_FAMILY,
        _DUMP_REQUEST,
        family,
        socket.IPPROTO_TCP,
        1 << (_INET_DIAG_INFO - 1),
        _ESTABLISHED_OR_CLOSE_WAIT,
        port.to_bytes(2, "big"),
    )
    with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _NETLINK_SOCK_DIAG) as kernel:
        kernel.send(request)
        while True:
            data, offset = kernel.recv(65536, socket.MSG_DONTWAIT), 0
            while offset < len(data):
                length, kind = _HEADER.unpack_from(data, offset)
                if kind in (_ERROR, _DONE):
                    if code := -struct.unpack_from("=i", data, offset + _HEADER.size)[0]:
                        raise OSError(code, f"sock_diag: {os.strerror(code)}")
                    return
                yield data, offset + _HEADER.size, offset + length
                offset += _aligned(length)


def _read_tcp_info(data: bytes, start: int, end: int) -> tuple[int, int]:
    """Return the `_TCP_INFO` fields of an `inet_diag_msg`. Raises `OSError` without them."""
    offset = start + _SOCKET.size
    while offset < end:
        length, kind = _ATTRIBUTE.unpack_from(data, offset)
        if kind == _INET_DIAG_INFO and length >= _ATTRIBUTE.size + _TCP_INFO.size:
            return _TCP_INFO.unpack_from(data, offset + _ATTRIBUTE.size)
        offset += _aligned(length)
    raise OSError("sock_diag does not report the segments that a socket has sent")


def _aligned(length: int) -> int:
    """Round a length up to netlink's alignment of four bytes."""
    return (length + 3) & ~3
