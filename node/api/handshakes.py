"""Measures the backlog of TLS handshakes in gRPC (docs/overload.md#new-connections).

gRPC accepts every connection, and performs its handshake even if the client has left. It does not
report how many are waiting, so the node asks Linux.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from kessai_wire.control_pb2 import NodeStatus
from node.api.port_sockets import Listener, count_unanswered, find_listeners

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
        self._log = log
        self._listeners: set[Listener] = set()
        self._backlog = 0
        self._task: asyncio.Task[None] | None = None
        self._has_logged = False

    @contextmanager
    def adopting_listeners(self) -> Iterator[None]:
        """Watch the sockets that start to listen within the block."""
        before = find_listeners()
        yield
        self._listeners |= find_listeners() - before

    def start(self) -> None:
        """Start watching, on the running event loop."""
        if self._listeners:
            self._task = asyncio.create_task(self._run())

    def stop(self) -> None:
        """Stop watching."""
        if self._task is not None:
            self._task.cancel()

    def add_to(self, status: NodeStatus) -> None:
        """Fill in the handshake field of `status`."""
        status.waiting_handshakes = self._backlog

    async def _run(self) -> None:
        """Count the backlog whenever there may be one."""
        begun_before = 0
        while True:
            begun = self._connections_begun()
            cpu_s = 0.0
            if max(self._backlog, begun - begun_before) >= BUSY_CONNECTIONS:
                # On the event loop, a large fleet's count would delay heartbeats.
                self._backlog, cpu_s = await asyncio.to_thread(self._count)
            else:
                self._backlog = 0
            begun_before = begun
            await asyncio.sleep(max(TICK_S, PAUSE_PER_COUNT * cpu_s))

    def _count(self) -> tuple[int, float]:
        """Return the backlog, and the CPU time that counting it took."""
        before_s = time.thread_time()
        backlog = 0
        try:
            backlog = sum(map(count_unanswered, self._listeners))
        except OSError as problem:
            if not self._has_logged:
                self._has_logged = True
                self._log("handshakes", f"cannot count new connections: {problem}")
        return backlog, time.thread_time() - before_s
