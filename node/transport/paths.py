"""Selects the best of several network paths to a peer. No I/O; times are milliseconds.

The active path is pinged periodically, and the others when its reply is late or a connection is
refused. Idle paths are pinged rarely, to show their state to operators.

A path's cost is its slowest recent round trip, or the age of its outstanding ping. Packet loss
shows as TCP retransmission delays of 200 ms or more.
"""

import math
from typing import Final

import msgspec

PING_INTERVAL_MS: Final = 100.0
"""Minimum interval between pings on a path."""

PING_LATE_MS: Final = 40.0
"""Another path is pinged too once a reply takes this much longer than that path's cost.

A busy or distant peer is late on every path, and pinging them all would only make it busier.
"""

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

    `ping_sent_at` is the time of the outstanding ping, if any. `has_traffic`
    means that messages were sent since the last ping.
    """

    connected: bool = False
    has_traffic: bool = False
    ping_sent_at: float | None = None
    last_ping_at: float = -math.inf
    slowest: float = 0.0
    slowest_at: float = 0.0

    def ping_age_ms(self, now: float) -> float:
        """The time since the outstanding ping was sent, or 0 if there is none."""
        return 0.0 if self.ping_sent_at is None else now - self.ping_sent_at

    def cost(self, now: float) -> float:
        """The estimated latency in milliseconds; infinite if disconnected."""
        if not self.connected:
            return math.inf
        return max(self._decayed_latency_ms(now), self.ping_age_ms(now))

    def record_round_trip(self, took: float, now: float) -> None:
        """Record a round-trip time."""
        self.slowest, self.slowest_at = max(took, self._decayed_latency_ms(now)), now

    def _decayed_latency_ms(self, now: float) -> float:
        """Return the slowest recent round-trip time, halved for every `HALF_LIFE_MS` since then."""
        return self.slowest * math.exp2((self.slowest_at - now) / HALF_LIFE_MS)


class PathSelector:
    """Chooses among the network paths to one peer by ping latency, starting with path 0."""

    def __init__(self, count: int) -> None:
        self._paths = tuple(Path() for _ in range(count))
        self._used = 0
        self._refused_at = -math.inf

    @property
    def is_connected(self) -> bool:
        """Whether any path is connected."""
        return any(path.connected for path in self._paths)

    def ping_age_ms(self, number: int, now: float) -> float:
        """Return how long path `number` has awaited a ping reply, or 0 if it awaits none."""
        return self._paths[number].ping_age_ms(now)

    def needs_polling(self, now: float) -> bool:
        """Whether any network path needs a ping or awaits a ping reply."""
        return now - self._refused_at < REFUSED_MS or any(
            path.connected and (path.has_traffic or path.ping_sent_at is not None)
            for path in self._paths
        )

    # What happened

    def mark_connected(self, number: int) -> None:
        """Mark a path as connected, keeping its latency history."""
        self._paths[number].connected = True

    def mark_disconnected(self, number: int) -> None:
        """Mark a path as disconnected and drop its outstanding ping."""
        path = self._paths[number]
        path.connected, path.ping_sent_at = False, None

    def record_ping_reply(self, number: int, now: float) -> float | None:
        """Record and return the round-trip time of the ping on path `number`; None without one."""
        path = self._paths[number]
        if path.ping_sent_at is None:
            return None
        took_ms, path.ping_sent_at = path.ping_age_ms(now), None
        path.record_round_trip(took_ms, now)
        return took_ms

    def record_refusal(self, now: float) -> bool:
        """Record a refused connection; return True if no other route to the peer is responding.

        True means that the peer is down.

        It does not while another path may respond. Idle paths are pinged now, and the next refusal
        decides.
        """
        self._refused_at = now
        return all(
            not path.connected or path.ping_age_ms(now) > SWITCH_MARGIN_MS for path in self._paths
        )

    # What to do

    def choose(self, now: float) -> int:
        """Return the path to send on: the current one, unless another is much faster."""
        costs = [path.cost(now) for path in self._paths]
        best = min(range(len(costs)), key=costs.__getitem__)
        if costs[self._used] > SWITCH_MARGIN_MS + 2 * costs[best]:
            self._used = best
        self._paths[self._used].has_traffic = True
        return self._used

    def take_due_pings(self, now: float) -> tuple[int, ...]:
        """Return the paths due for a ping, and mark them as pinged."""
        due = [number for number, path in enumerate(self._paths) if self._is_ping_due(path, now)]
        for number in due:
            path = self._paths[number]
            path.ping_sent_at = path.last_ping_at = now
            path.has_traffic = False
        return tuple(due)

    def take_idle_pings(self, now: float) -> tuple[int, ...]:
        """Return the connected paths without a recent or outstanding ping, and mark them pinged."""
        due = []
        for number, path in enumerate(self._paths):
            is_idle = path.ping_sent_at is None and now - path.last_ping_at >= PING_INTERVAL_MS
            if path.connected and is_idle:
                path.ping_sent_at = path.last_ping_at = now
                due.append(number)
        return tuple(due)

    def stuck_paths(self, now: float) -> tuple[int, ...]:
        """Return the paths to reconnect: their ping has timed out while another path works."""
        if min(path.cost(now) for path in self._paths) > SWITCH_MARGIN_MS:
            return ()  # the peer may be at fault, and not its paths
        return tuple(
            number for number, path in enumerate(self._paths) if path.ping_age_ms(now) > STUCK_MS
        )

    def _is_ping_due(self, path: Path, now: float) -> bool:
        """Whether a connected network path to the peer should be pinged now."""
        if (
            not path.connected
            or path.ping_sent_at is not None
            or now - path.last_ping_at < PING_INTERVAL_MS
        ):
            return False
        used = self._paths[self._used]
        doubtful = not used.connected or used.ping_age_ms(now) > PING_LATE_MS + path.cost(now)
        return path.has_traffic or doubtful or now - self._refused_at < REFUSED_MS
