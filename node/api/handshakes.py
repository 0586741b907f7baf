"""Accepts new connections, and lets gRPC have only a few TLS handshakes at a time.

gRPC has one thread pool in a process. It performs the handshakes, and also carries the etcd lease
and the connected clients. If gRPC accepted a fleet itself, those would wait behind all of it.

A connection is *silent* until its whole hello has arrived, and then *waiting* until there is room
in the `HandshakeWindow`. A client that gives up before that has cost no cryptography. The newest
waiting one starts first: its client is the least likely to give up during the handshake, and a
latecomer need not wait for a whole fleet.

A fleet that gives up and redials every second can use up a small node with accepting alone. The
ports are then *narrowed*: each turn of the event loop accepts only a few connections, and the
kernel drops the SYNs beyond a short queue. See docs/overload.md#new-connections.
"""

import asyncio
import select
import socket
from collections import OrderedDict
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NamedTuple

from node.api.handshake_window import HandshakeWindow
from node.api.port_sockets import BACKLOG, has_whole_hello, open_listeners, speaks_another_protocol

CHECK_S: Final = 0.005
"""How often to look for answered handshakes, which gRPC does not report."""

SILENCE_TIMEOUT_S: Final = 120.0
"""A silent connection is then closed. gRPC allows a handshake as long."""

UPKEEP_S: Final = 1.0
"""How often to close silent connections, and to retry a listener that ran out of files."""

IMPATIENT_S: Final = 5.0
IMPATIENT_CLIENTS: Final = 100
"""The ports narrow once this many clients have sent a hello and left within `IMPATIENT_S`. The
count restarts, and the ports widen, when none has done so for `UPKEEP_S`."""

NARROW_BACKLOG: Final = 16
"""Four turns' worth. In a long queue, every client would have left before it is accepted."""

_SOCKETS_PER_TURN: Final = 16  # even a node with a fraction of a core must get to its heartbeats
_HAS_LEFT: Final = select.EPOLLRDHUP | select.EPOLLHUP | select.EPOLLERR

HandOver = Callable[[socket.socket, socket.socket], None]
"""Takes a listener and a connection of it, and makes the server the owner of the latter."""


class _Connection(NamedTuple):
    """A connection that gRPC does not have yet."""

    listener: socket.socket
    socket: socket.socket
    accepted_at_s: float


class HandshakeQueue:
    """Serves the TLS ports of one gRPC server. Create and use it on one event loop."""

    def __init__(self, log: Callable[[str, str], None]) -> None:
        self.is_bypassed = False
        """Set by the server if gRPC must accept the connections of a TLS port itself."""
        self._loop = asyncio.get_running_loop()
        self._log = log
        self._last_problem = ""
        self._listeners: dict[socket.socket, HandOver] = {}
        # The event loop cannot watch for the end of a connection that has unread data.
        self._epoll = select.epoll()
        # Both are by file descriptor, the oldest first.
        self._silent: OrderedDict[int, _Connection] = OrderedDict()
        self._waiting: dict[int, _Connection] = {}
        self._window = HandshakeWindow()
        self._impatient = 0
        self._last_impatient_at_s = 0.0
        self._check_timer: asyncio.TimerHandle | None = None
        self._upkeep_timer: asyncio.TimerHandle | None = None

    @property
    def waiting(self) -> int:
        """How many clients wait for their handshake to start."""
        return len(self._waiting)

    @property
    def is_narrow(self) -> bool:
        """Whether the kernel drops the connections that the event loop has no time for."""
        return self._impatient >= IMPATIENT_CLIENTS

    def listen(self, address: str, hand_over: HandOver) -> int:
        """Bind `address` before `start`, and return its port. Raises `OSError` or `ValueError`."""
        listeners = open_listeners(address)
        self._listeners.update(dict.fromkeys(listeners, hand_over))
        return int(listeners[0].getsockname()[1])

    def start(self) -> None:
        """Start accepting connections."""
        self._loop.add_reader(self._epoll.fileno(), self._on_client_events)
        self._keep_up()

    def stop(self) -> None:
        """Close the ports, and the connections that gRPC does not have. Call it once."""
        for timer in filter(None, (self._check_timer, self._upkeep_timer)):
            timer.cancel()
        for listener in self._listeners:
            self._loop.remove_reader(listener.fileno())
            listener.close()
        for descriptor in (*self._silent, *self._waiting):
            self._take(descriptor).socket.close()
        self._window.close()
        self._loop.remove_reader(self._epoll.fileno())
        self._epoll.close()

    def report(self, problem: str) -> None:
        """Log a problem with new connections, unless it is the same as the last one."""
        if problem != self._last_problem:
            self._last_problem = problem
            self._log("handshakes", problem)

    def _keep_up(self) -> None:
        """Watch every listener, and close the connections that have been silent for too long."""
        self._upkeep_timer = self._loop.call_later(UPKEEP_S, self._keep_up)
        for listener in self._listeners:
            self._loop.add_reader(listener.fileno(), self._accept, listener)
        if self._loop.time() >= self._last_impatient_at_s + UPKEEP_S:
            self._set_impatient(0)
        while self._silent:
            descriptor, oldest = next(iter(self._silent.items()))
            if self._loop.time() < oldest.accepted_at_s + SILENCE_TIMEOUT_S:
                break
            self._take(descriptor).socket.close()

    def _set_impatient(self, count: int) -> None:
        """Set the count of impatient clients, and narrow or widen the ports accordingly."""
        was_narrow = self.is_narrow
        self._impatient = count
        if self.is_narrow != was_narrow:
            for listener in self._listeners:
                listener.listen(NARROW_BACKLOG if self.is_narrow else BACKLOG)

    def _accept(self, listener: socket.socket) -> None:
        """Take new connections from the kernel's queue."""
        for _ in range(NARROW_BACKLOG // 4 if self.is_narrow else _SOCKETS_PER_TURN):
            try:
                accepted, _ = listener.accept()
                self._epoll.register(accepted, select.EPOLLIN | _HAS_LEFT | select.EPOLLET)
            except BlockingIOError, ConnectionError:
                break
            except OSError as problem:
                # The listener stays readable, so the loop would spin. `_keep_up` tries again.
                self._loop.remove_reader(listener.fileno())
                self.report(f"cannot accept connections: {problem}")
                break
            self._silent[accepted.fileno()] = _Connection(listener, accepted, self._loop.time())
        self._on_client_events()

    def _on_client_events(self) -> None:
        """Queue the clients that gRPC can answer or refuse, and forget those that have left."""
        for descriptor, events in self._epoll.poll(0, _SOCKETS_PER_TURN):
            if events & _HAS_LEFT:
                self._on_departure(self._take(descriptor))
            elif descriptor in self._silent:
                accepted = self._silent[descriptor].socket
                if has_whole_hello(accepted) or speaks_another_protocol(accepted):
                    self._waiting[descriptor] = self._silent.pop(descriptor)
        self._start_handshakes()

    def _on_departure(self, connection: _Connection) -> None:
        """Close a connection whose client has left. One without a hello was a health check."""
        now_s = self._loop.time()
        with connection.socket:
            is_early = now_s < connection.accepted_at_s + IMPATIENT_S
            if is_early and has_whole_hello(connection.socket):
                self._last_impatient_at_s = now_s
                self._set_impatient(self._impatient + 1)

    def _check(self, due_s: float) -> None:
        """Replace the handshakes that gRPC has answered."""
        self._check_timer = None
        now_s = self._loop.time()
        has_backlog = bool(self._waiting) or self.is_narrow  # which keeps the fleet outside
        self._window.update(now_s, lag_s=now_s - due_s, has_backlog=has_backlog)
        self._start_handshakes()

    def _start_handshakes(self) -> None:
        """Give gRPC as many waiting connections as it has room for."""
        # The timer comes first, so that an unforeseen error loses only one connection.
        if self._check_timer is None and (self._waiting or self._window.needs_update):
            due_s = self._loop.time() + CHECK_S
            self._check_timer = self._loop.call_at(due_s, self._check, due_s)
        for _ in range(min(len(self._waiting), self._window.room)):
            newest = self._take(next(reversed(self._waiting)))
            # Without a free file for the window, the client dials again.
            with newest.socket as accepted, suppress(OSError):
                accepted.setblocking(False)
                self._window.add(accepted, self._loop.time())
                hand_over = self._listeners[newest.listener]
                hand_over(newest.listener, accepted)

    def _take(self, descriptor: int) -> _Connection:
        """Remove a silent or waiting connection, and return it."""
        self._epoll.unregister(descriptor)
        return self._silent.pop(descriptor, None) or self._waiting.pop(descriptor)
