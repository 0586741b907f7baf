"""Makes gRPC's transport refuse the excess calls of a connection that floods the node.

Rejecting a call costs about a third of serving it, so rejections alone would use the whole CPU at
three times capacity. The transport refuses a stream almost for free (HTTP/2 REFUSED_STREAM), but
only while its connection has too many calls allocated, and that limit is fixed at start-up. Keeping
rejected calls allocated lowers the limit for exactly the connections that cause them.
"""

from collections import Counter, deque
from typing import Any, Final

MAX_CALLS: Final = 1024
"""Open calls per connection; further calls wait in the client."""

OPTIONS: Final = (
    ("grpc.max_concurrent_streams", MAX_CALLS),
    # Room for as many ended calls as open ones, so that a burst that is served is never refused.
    ("grpc.http2.max_deallocating_streams", MAX_CALLS),
)

MIN_CALLS: Final = 128
"""Open calls that a throttled connection keeps."""

MAX_HELD_PER_CONNECTION: Final = 2 * MAX_CALLS - MIN_CALLS
MAX_HELD: Final = 3 * MAX_HELD_PER_CONNECTION
"""Bounds the memory of held calls."""

WINDOW: Final = 256
MIN_SHARE: Final = 0.25
"""A connection is throttled if it caused this share of the previous `WINDOW` rejections. Holding
the calls of many lighter ones would cost memory and bring none of them to its limit."""

SERVED_PER_RELEASE: Final = 8
"""The limit rises by one for this many served calls, until calls are rejected again."""


class ConnectionThrottle:
    """An adaptive concurrency limit per connection, made of references to rejected calls."""

    def __init__(self) -> None:
        self._held: deque[tuple[bytes, Any]] = deque()
        self._by_peer: Counter[bytes] = Counter()
        self._recent: list[bytes] = []
        self._flooding: set[bytes] = set()
        self._served = 0

    def __len__(self) -> int:
        return len(self._held)

    def record_rejection(self, call: Any) -> None:
        """Count a rejected RPC; if its client causes many rejections, hold it open as a brake."""
        peer = call.peer()
        if (
            peer in self._flooding
            and len(self._held) < MAX_HELD
            and self._by_peer[peer] < MAX_HELD_PER_CONNECTION
        ):
            self._by_peer[peer] += 1
            self._held.append((peer, call))
        self._recent.append(peer)
        if len(self._recent) == WINDOW:
            counts = Counter(self._recent)
            self._flooding = {each for each in counts if counts[each] >= MIN_SHARE * WINDOW}
            self._recent.clear()

    def record_served(self, calls: int) -> None:
        """Count served RPCs, and let go of one held-open rejected RPC per `SERVED_PER_RELEASE`."""
        due, self._served = divmod(self._served + calls, SERVED_PER_RELEASE)
        self.release(due)

    def release(self, most: int) -> None:
        """Release up to `most` throttled RPCs, oldest first, so their connections can send more."""
        for _ in range(min(most, len(self._held))):
            peer, _ = self._held.popleft()
            self._by_peer[peer] -= 1
            if not self._by_peer[peer]:
                del self._by_peer[peer]
