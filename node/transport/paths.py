"""Selects the best of several network paths to a peer. No I/O; times are milliseconds.

The active path is pinged periodically, and the others when its reply is late or a connection is
refused. A path's cost is its slowest recent round trip, or the age of its outstanding ping. Packet
loss shows as TCP retransmission delays of 200 ms or more.
"""

from __future__ import annotations

import math
from typing import Final

import msgspec

PING_INTERVAL_MS: Final = 100.0
"""Minimum interval between pings on a path."""

PING_LATE_MS: Final = 40.0
"""After this long without a reply, the other paths are pinged too."""

REFUSED_MS: Final = 500.0
"""How long all paths are pinged after a refused connection."""

SWITCH_MARGIN_MS: Final = 100.0
"""The active path is replaced when its cost exceeds twice the best by this margin."""

HALF_LIFE_MS: Final = 2_000.0
"""The half-life of a slow round trip's contribution to the cost."""

STUCK_MS: Final = 2_000.0
"""Ping timeout before a path reconnects, if another works. TCP can take many seconds to retry a
restored path.
"""


class Path(msgspec.Struct):
    """The connection state and latency of one network path to a peer.

    `stands` means connected. `asked_at` is the time of the outstanding ping, if any. `carries`
    means that messages were sent since the last ping.
    """

    stands: bool = False
    carries: bool = False
    asked_at: float | None = None
    last_asked_at: float = -math.inf
    slowest: float = 0.0
    slowest_at: float = 0.0

    def awaited(self, now: float) -> float:
        """For how long an answer has been awaited; 0 if none is."""
        return 0.0 if self.asked_at is None else now - self.asked_at

    def cost(self, now: float) -> float:
        """The estimated latency in milliseconds; infinite if disconnected."""
        if not self.stands:
            return math.inf
        return max(self._remembered(now), self.awaited(now))

    def answers(self, took: float, now: float) -> None:
        """Record a round-trip time."""
        self.slowest, self.slowest_at = max(took, self._remembered(now)), now

    def _remembered(self, now: float) -> float:
        return self.slowest * math.exp2((self.slowest_at - now) / HALF_LIFE_MS)


class PathSelector:
    """Chooses among the network paths to one peer by ping latency, starting with path 0."""

    def __init__(self, count: int) -> None:
        self._paths = tuple(Path() for _ in range(count))
        self._used = 0
        self._refused_at = -math.inf

    @property
    def stand(self) -> bool:
        """Is there a connection at all?"""
        return any(path.stands for path in self._paths)

    def busy(self, now: float) -> bool:
        """Whether any ping is needed or outstanding."""
        return now - self._refused_at < REFUSED_MS or any(
            path.stands and (path.carries or path.asked_at is not None) for path in self._paths
        )

    # What happened

    def began(self, number: int) -> None:
        """Mark a path as connected, keeping its latency history."""
        self._paths[number].stands = True

    def ended(self, number: int) -> None:
        """Mark a path as disconnected and drop its outstanding ping."""
        path = self._paths[number]
        path.stands, path.asked_at = False, None

    def answered(self, number: int, now: float) -> None:
        """Record a ping reply."""
        path = self._paths[number]
        if path.asked_at is not None:
            path.answers(path.awaited(now), now)
            path.asked_at = None

    def refused(self, now: float) -> bool:
        """Record a refused connection, and return whether it shows that the peer is down.

        It does not while another path may respond. Idle paths are pinged now, and the next refusal
        decides.
        """
        self._refused_at = now
        return all(not path.stands or path.awaited(now) > SWITCH_MARGIN_MS for path in self._paths)

    # What to do

    def choose(self, now: float) -> int:
        """Over which path to send now: the one in use, unless another is much better."""
        costs = [path.cost(now) for path in self._paths]
        best = min(range(len(costs)), key=costs.__getitem__)
        if costs[self._used] > SWITCH_MARGIN_MS + 2 * costs[best]:
            self._used = best
        self._paths[self._used].carries = True
        return self._used

    def ask(self, now: float) -> tuple[int, ...]:
        """Return the paths due for a ping, and mark them as pinged."""
        due = [number for number, path in enumerate(self._paths) if self._is_due(path, now)]
        for number in due:
            path = self._paths[number]
            path.asked_at = path.last_asked_at = now
            path.carries = False
        return tuple(due)

    def stuck(self, now: float) -> tuple[int, ...]:
        """The paths that should reconnect."""
        if min(path.cost(now) for path in self._paths) > SWITCH_MARGIN_MS:
            return ()  # the peer may be at fault, and not its paths
        return tuple(
            number for number, path in enumerate(self._paths) if path.awaited(now) > STUCK_MS
        )

    def _is_due(self, path: Path, now: float) -> bool:
        if (
            not path.stands
            or path.asked_at is not None
            or now - path.last_asked_at < PING_INTERVAL_MS
        ):
            return False
        used = self._paths[self._used]
        doubtful = not used.stands or used.awaited(now) > PING_LATE_MS
        return path.carries or doubtful or now - self._refused_at < REFUSED_MS
