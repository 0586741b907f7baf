"""Decides how many TLS handshakes may start, from the progress of those that gRPC has.

A handshake counts until gRPC has answered the client's hello. The next step is the client's, and
one that stalls must not keep others out. gRPC does not report its answer, so TCP's counters do.

A hello is only a small part of a connection's cost. During a lasting backlog, the node could answer
thousands before their replies arrive, all together. It then waits briefly for those replies too.
"""

import math
import socket
from collections import deque
from typing import Final, NamedTuple

from node.api.port_sockets import count_segments

MAX_UNANSWERED: Final = 4
"""Enough to keep gRPC busy between two updates. Its other work waits for at most this many."""

MAX_AWAITED: Final = 128
REPLY_S: Final = 0.75
"""Once a backlog has lasted `BURST_S`, this many replies are awaited at most, each for this long.
About 150 handshakes a second still start if no client replies."""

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
    hello_segments: int
    deadline_s: float


class HandshakeWindow:
    """The handshakes in progress on one server. Times are from any one monotonic clock."""

    def __init__(self) -> None:
        self._unanswered: list[_Handshake] = []
        self._awaited: deque[_Handshake] = deque()
        self._limit = MAX_UNANSWERED
        self._burst_ends_s = math.inf

    @property
    def room(self) -> int:
        """How many more may start now."""
        return max(0, min(self._limit, MAX_AWAITED - len(self._awaited)) - len(self._unanswered))

    @property
    def needs_update(self) -> bool:
        """Whether any handshake still counts."""
        return bool(self._unanswered or self._awaited)

    def add(self, connection: socket.socket, now_s: float) -> None:
        """Count a connection whose hello gRPC is about to get. Raises `OSError`."""
        received, _ = count_segments(connection)
        self._unanswered.append(_Handshake(connection.dup(), received, now_s + TIMEOUT_S))

    def update(self, now_s: float, *, lag_s: float, has_backlog: bool) -> None:
        """Release the handshakes that have advanced, and adapt to the event loop's lag."""
        self._burst_ends_s = min(self._burst_ends_s, now_s + BURST_S) if has_backlog else math.inf
        if lag_s > (BURST_LAG_S if now_s < self._burst_ends_s else MAX_LAG_S):
            # Even one at a time can use up a small node, so every other turn may start none.
            self._limit = self._limit // 2 if self._limit else 1
        else:
            self._limit = min(MAX_UNANSWERED, self._limit + 1)
        due = self._unanswered
        self._unanswered = []
        # Each costs a system call, so the awaited ones take turns.
        due += (self._awaited.popleft() for _ in range(min(len(self._awaited), MAX_UNANSWERED)))
        for handshake in due:
            received, sent = count_segments(handshake.duplicate)
            is_open = received and now_s < handshake.deadline_s
            if is_open and not sent:
                self._unanswered.append(handshake)
            elif is_open and received == handshake.hello_segments and now_s >= self._burst_ends_s:
                deadline_s = min(handshake.deadline_s, now_s + REPLY_S)
                self._awaited.append(handshake._replace(deadline_s=deadline_s))
            else:
                handshake.duplicate.close()

    def close(self) -> None:
        """Release the duplicates. gRPC's connections stay open."""
        for handshake in (*self._unanswered, *self._awaited):
            handshake.duplicate.close()
