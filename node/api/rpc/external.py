"""Gives gRPC connections that the node has accepted itself (docs/decisions/0006-front.md).

gRPC's core supports that for its C++ API, and grpcio has no wrapper for it. For an address that
starts with `external:`, the core opens no socket. It creates a `TcpServerFdHandler` instead, and
stores a pointer to it where the server's option of the same name points.
"""

import ctypes
import socket
from typing import Any, Final

import grpc

from node.api.handshakes import HandOver

_ADDRESS: Final = "external:kessai"

_TESTED_VERSION: Final = "1.86."
"""A release that changed the handler's methods would crash the process, so none is presumed.

Before you raise it, read `tcp_server.h`, and run the tests of a reset during the hand-over under
strace: gRPC must close that socket exactly once, because a second close could hit another file.
"""

# void Handle(int listener_fd, int fd, grpc_byte_buffer* pending_read), with `this` in front
_Handle: Final = ctypes.CFUNCTYPE(
    None, ctypes.c_void_p, ctypes.c_int, ctypes.c_int, ctypes.c_void_p
)
_HANDLE_INDEX: Final = 2  # in Linux's C++ ABI, the virtual destructor takes the first two entries


class ExternalPorts:
    """Adds ports without a socket to one `cygrpc.Server`, which must be created with `option`."""

    def __init__(self) -> None:
        self._handler = ctypes.c_void_p()
        self.option = (_ADDRESS, self)

    def __int__(self) -> int:
        """Return the pointer that grpcio passes as the option's value."""
        return ctypes.addressof(self._handler)

    def add(self, core: Any, credentials: Any) -> HandOver | None:
        """Add a port, and return the function that gives it a connection; None if unsupported.

        Call that function only between the server's start and its shutdown, which frees the port.
        """
        if not grpc.__version__.startswith(_TESTED_VERSION):
            return None
        self._handler.value = None
        core.add_http2_port(_ADDRESS.encode(), credentials)
        if not self._handler:
            return None
        handler = self._handler.value
        methods = ctypes.cast(self._handler, ctypes.POINTER(ctypes.POINTER(_Handle)))[0]
        handle = methods[_HANDLE_INDEX]

        def hand_over(listener: socket.socket, connection: socket.socket) -> None:
            """Make gRPC the owner of a non-blocking connection."""
            handle(handler, listener.fileno(), connection.detach(), None)

        return hand_over
