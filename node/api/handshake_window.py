"""Decides how many TLS handshakes may start, from the progress of those that gRPC has.

A handshake costs the node twice: to answer the client's hello, and to check the client's reply,
which a first payment follows. It is *unanswered* until the former, and then *answered* until the
reply arrives. Both kinds are bounded. gRPC reports neither step, so TCP's counters stand in.
"""

from __future__ import annotations

import math
import socket
from collections import deque
from typing import Final, NamedTuple

from node.api.port_sockets import count_segments

MAX_UNANSWERED: Final = 4
"""Enough to keep gRPC busy between two updates. Its other work waits for at most this many."""

MAX_ANSWERED: Final = 128
"""Their replies may all arrive together. Clients that take 0.5 s still connect at 256 a second."""

TIMEOUT_S: Final = 3.0
"""A handshake then stops counting, so that clients which have vanished hold up no others."""

MAX_LAG_S: Final = 0.01
"""Fewer handshakes start while the event loop is later than this. A payment takes several turns of
the loop, so connected terminals feel a multiple of it."""

BURST_S: Final = 2.0
BURST_LAG_S: Final = 0.05
"""A backlog may cause this lag in its first `BURST_S`, which covers an ordinary failover. Much more
would delay the heartbeats until a follower campaigns."""


class _Handshake(NamedTuple):
    """A handshake in progress. gRPC may close its socket at any time, so this has a duplicate."""

    duplicate: socket.socket
    hello_segments: int
    deadline_s: float


class HandshakeWindow:
    """The handshakes in progress on one server. Times are from any one monotonic clock."""

    def __init__(self) -> None:
        self._unanswered: list[_Handshake] = []
        self._answered: deque[_Handshake] = deque()
        self._limit = MAX_UNANSWERED
        self._burst_ends_s = math.inf

    @property
    def room(self) -> int:
        """How many more may start now."""
        limit = min(self._limit, MAX_ANSWERED - len(self._answered))
        return max(0, limit - len(self._unanswered))

    @property
    def has_unanswered(self) -> bool:
        """Whether gRPC owed an answer at the last update, or has got a handshake since."""
        return bool(self._unanswered)

    def add(self, connection: socket.socket, now_s: float) -> None:
        """Count a connection whose hello gRPC is about to get. Raises `OSError`."""
        received, _ = count_segments(connection)
        self._unanswered.append(_Handshake(connection.dup(), received, now_s + TIMEOUT_S))

    def update(self, now_s: float, *, lag_s: float, has_backlog: bool) -> None:
        """Make room for the handshakes that have advanced, and adapt to the event loop's lag."""
        self._burst_ends_s = min(self._burst_ends_s, now_s + BURST_S) if has_backlog else math.inf
        if lag_s > (BURST_LAG_S if now_s < self._burst_ends_s else MAX_LAG_S):
            # Even one at a time can use up a small node, so every other turn may start none.
            self._limit = self._limit // 2 if self._limit else 1
        else:
            self._limit = min(MAX_UNANSWERED, self._limit + 1)
        due = self._unanswered
        self._unanswered = []
        # Each costs a system call, so the answered ones take turns.
        for _ in range(min(len(self._answered), MAX_UNANSWERED)):
            due.append(self._answered.popleft())
        for handshake in due:
            self._classify(handshake, now_s)

    def sweep(self, now_s: float) -> None:
        """Release every answered handshake that has ended, which `update` does only gradually."""
        for _ in range(len(self._answered)):
            self._classify(self._answered.popleft(), now_s)

    def close(self) -> None:
        """Release the duplicates. gRPC's connections stay open."""
        for handshake in (*self._unanswered, *self._answered):
            handshake.duplicate.close()

    def _classify(self, handshake: _Handshake, now_s: float) -> None:
        """File a handshake by its progress, or release it."""
        received, sent = count_segments(handshake.duplicate)
        has_replied = sent and received > handshake.hello_segments
        if not received or has_replied or now_s >= handshake.deadline_s:
            handshake.duplicate.close()
        elif sent:
            self._answered.append(handshake)
        else:
            self._unanswered.append(handshake)
