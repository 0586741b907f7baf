"""Measures the backlog of TLS handshakes in gRPC (docs/overload.md#new-connections).

gRPC accepts every connection, and performs its handshake even if the client has left. It does not
report how many are waiting, so the node asks Linux.
"""

from __future__ import annotations

import asyncio
import os
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from kessai_wire.control_pb2 import NodeStatus
from node.api.port_sockets import count_unanswered, listening_descriptors

TICK_S: Final = 0.5

BUSY_CONNECTIONS: Final = 15
"""Counting takes time for each open connection, so it starts only once this many new ones have
arrived within a tick. Fewer cannot form a backlog."""

PAUSE_PER_COUNT: Final = 50
"""The next count waits for this many times the CPU time of the last one."""


class HandshakeMonitor:
    """Watches the listening sockets of a gRPC server.

    `connections_begun` returns a running total.
    If Linux refuses a count, `log` gets the reason once.
    """

    def __init__(
        self, connections_begun: Callable[[], int], log: Callable[[str, str], None]
    ) -> None:
        self._connections_begun = connections_begun
        self._begun_before = 0
        self._log = log
        self._listeners: list[socket.socket] = []
        self._backlog = 0
        self._timer: asyncio.TimerHandle | None = None
        self._has_logged = False

    @contextmanager
    def adopting_listeners(self) -> Iterator[None]:
        """Watch the sockets that start to listen within the block."""
        before = listening_descriptors()
        yield
        for descriptor in listening_descriptors() - before:
            # `socket.dup` would also make gRPC's socket blocking.
            self._listeners.append(socket.socket(fileno=os.dup(descriptor)))

    def start(self) -> None:
        """Start watching, on the running event loop."""
        if self._listeners:
            self._tick()

    def stop(self) -> None:
        """Stop, and release the port. Call it before gRPC closes its listeners."""
        if self._timer is not None:
            self._timer.cancel()
        while self._listeners:
            self._listeners.pop().close()

    def add_to(self, status: NodeStatus) -> None:
        """Fill in the handshake field of `status`."""
        status.waiting_handshakes = self._backlog

    def _tick(self) -> None:
        """Count the backlog if there may be one, and schedule the next tick."""
        pause_s = TICK_S
        backlog = 0
        begun = self._connections_begun()
        is_busy = max(self._backlog, begun - self._begun_before) >= BUSY_CONNECTIONS
        self._begun_before = begun
        try:
            if is_busy:
                cpu_before_s = time.thread_time()
                backlog = sum(count_unanswered(each) for each in self._listeners)
                cpu_s = time.thread_time() - cpu_before_s
                pause_s = max(TICK_S, PAUSE_PER_COUNT * cpu_s)
        except OSError as problem:
            if not self._has_logged:
                self._has_logged = True
                self._log("handshakes", f"cannot count new connections: {problem}")
        self._backlog = backlog
        self._timer = asyncio.get_running_loop().call_later(pause_s, self._tick)
