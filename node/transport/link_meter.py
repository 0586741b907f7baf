"""Measures the connection over one network path to a peer, for the node's status.

Loss comes from the kernel's retransmission counters, and delay is the fastest of several pings. A
busy process slows its replies, but changes neither. Times are milliseconds.
"""

import socket
import struct
import sys
from collections import deque
from typing import Any, Final, NamedTuple

from kessai_wire.control_pb2 import LinkStatus

PROBE_INTERVAL_MS: Final = 1_000.0
"""How often every connection is pinged and sampled, even if it is idle."""

SETTLE_MS: Final = 5_000.0
"""A path counts as failed after this long without a reply. A node reports none any earlier."""

WINDOW_MS: Final = 30_000.0
"""Loss is counted over this time."""

RECENT_MS: Final = 15_000.0
"""Loss has ended, and a round trip is outdated, after this time."""

_MIN_ROUND_TRIPS: Final = 5

# Three fields of Linux's `struct tcp_info`: total_retrans, data_segs_out and dsack_dups.
_TCP_INFO: Final = struct.Struct("=100xI52xI56xI")


class Segments(NamedTuple):
    """How many TCP segments with data were sent, and how many of them did not arrive."""

    sent: int
    lost: int


def read_segments(connection: Any) -> Segments | None:
    """Return a socket's totals since it was opened; None if the kernel does not report them.

    A retransmission that the peer reports as a duplicate was unnecessary, and is not a loss.
    """
    if sys.platform != "linux" or connection is None:
        return None
    try:
        info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
        retransmitted, sent, duplicates = _TCP_INFO.unpack(info)
    except OSError, struct.error:  # closed, or a kernel before 4.19
        return None
    return Segments(sent, retransmitted - duplicates)


class LinkMeter:
    """The recent replies, round trips and packet loss on one path to a peer. No I/O.

    `failure` is why the last attempt to connect failed: "refused", "rejected" or "unreachable".
    """

    def __init__(self, now: float) -> None:
        self.failure = "unreachable"
        self._started_at = now
        self._replied_at = now
        self._is_connected = False
        self._was_reachable = False
        self._round_trips: deque[tuple[float, float]] = deque()
        self._samples: deque[tuple[float, Segments]] = deque()
        self._totals: Segments | None = None

    def mark_connected(self, now: float) -> None:
        """Record a completed handshake. The new connection has its own counters."""
        self._is_connected, self._replied_at, self._totals = True, now, None
        self._was_reachable = False

    def mark_reachable(self) -> None:
        """Report "connecting" until the deferred handshake ends.

        Only once in an outage: a path that accepts connections but carries no data has failed.
        """
        if not self._was_reachable:
            self._was_reachable = True
            self.failure = "connecting"

    def mark_disconnected(self) -> None:
        """Record the end of the connection."""
        self._is_connected, self.failure = False, "unreachable"

    def record_round_trip(self, took_ms: float, now: float) -> None:
        """Record the reply to a ping."""
        self._replied_at = now
        self._round_trips.append((now, took_ms))
        while self._round_trips[0][0] < now - RECENT_MS:
            self._round_trips.popleft()

    def record_segments(self, totals: Segments, now: float) -> None:
        """Record the connection's counters. The first sample of a connection is its baseline."""
        before, self._totals = self._totals, totals
        if before is not None and totals.sent >= before.sent:  # else the counters wrapped around
            self._samples.append(
                (now, Segments(totals.sent - before.sent, totals.lost - before.lost))
            )
            while self._samples[0][0] < now - WINDOW_MS:
                self._samples.popleft()

    def status(self, peer: str, path: int, ping_age_ms: float, now: float) -> LinkStatus | None:
        """Describe the path, given the age of its unanswered ping; None in the first seconds."""
        if now - self._started_at < SETTLE_MS:
            return None
        if self._is_connected:
            state = "silent" if ping_age_ms >= SETTLE_MS else "up"
        else:
            state = self.failure if now - self._replied_at >= SETTLE_MS else "connecting"
        round_trips = [took for at, took in self._round_trips if at >= now - RECENT_MS]
        sent, lost = self._lasting_loss(now)
        return LinkStatus(
            peer=peer,
            path=path,
            state=state,
            round_trip_ms=int(min(round_trips)) if len(round_trips) >= _MIN_ROUND_TRIPS else 0,
            sent_segments=sent,
            lost_segments=lost,
        )

    def _lasting_loss(self, now: float) -> Segments:
        """Sum the window's segments. Loss that has ended, or was a single burst, is left out."""
        samples = [(at, each) for at, each in self._samples if at >= now - WINDOW_MS]
        lossy_at = [at for at, each in samples if each.lost > 0]
        is_lasting = (
            bool(lossy_at)
            and lossy_at[-1] - lossy_at[0] >= SETTLE_MS
            and lossy_at[-1] >= now - RECENT_MS
        )
        lost = sum(each.lost for _, each in samples) if is_lasting else 0
        return Segments(sum(each.sent for _, each in samples), max(0, lost))
