"""Decides how many TLS handshakes may start, from the progress of those that gRPC has.

A handshake counts until gRPC has answered the client's hello. The next step is the client's, and
one that stalls must not keep others out. gRPC does not report its answer, so TCP's counters do.
"""

from __future__ import annotations

import math
import socket
from typing import Final, NamedTuple

from node.api.port_sockets import is_unanswered

MAX_UNANSWERED: Final = 4
"""Enough to keep gRPC busy between two updates. Its other work waits for at most this many."""

TIMEOUT_S: Final = 3.0
"""A handshake then stops counting, so that a hello which gRPC never answers frees its place."""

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
    deadline_s: float


class HandshakeWindow:
    """The handshakes in progress on one server. Times are from any one monotonic clock."""

    def __init__(self) -> None:
        self._unanswered: list[_Handshake] = []
        self._limit = MAX_UNANSWERED
        self._burst_ends_s = math.inf

    @property
    def room(self) -> int:
        """How many more may start now."""
        return max(0, self._limit - len(self._unanswered))

    @property
    def has_unanswered(self) -> bool:
        """Whether gRPC owed an answer at the last update, or has got a handshake since."""
        return bool(self._unanswered)

    def add(self, connection: socket.socket, now_s: float) -> None:
        """Count a connection whose hello gRPC is about to get. Raises `OSError`."""
        self._unanswered.append(_Handshake(connection.dup(), now_s + TIMEOUT_S))

    def update(self, now_s: float, *, lag_s: float, has_backlog: bool) -> None:
        """Release the handshakes that gRPC has answered, and adapt to the event loop's lag."""
        self._burst_ends_s = min(self._burst_ends_s, now_s + BURST_S) if has_backlog else math.inf
        if lag_s > (BURST_LAG_S if now_s < self._burst_ends_s else MAX_LAG_S):
            # Even one at a time can use up a small node, so every other turn may start none.
            self._limit = self._limit // 2 if self._limit else 1
        else:
            self._limit = min(MAX_UNANSWERED, self._limit + 1)
        due = self._unanswered
        self._unanswered = []
        for handshake in due:
            if now_s < handshake.deadline_s and is_unanswered(handshake.duplicate):
                self._unanswered.append(handshake)
            else:
                handshake.duplicate.close()

    def close(self) -> None:
        """Release the duplicates. gRPC's connections stay open."""
        for handshake in self._unanswered:
            handshake.duplicate.close()
