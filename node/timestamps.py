"""Log entry timestamps that tolerate a wrong wall clock, and go back only if corrected (C3).

Each node keeps a reference time, which it advances with its monotonic clock.

- A follower takes its reference time from the leader's current time, which Appends carry. It never
  takes it from an entry, which may be old. A node without a reference time sets it when it issues
  its first timestamp.
- That case arises when the whole cluster was down, perhaps for days, so the log's last
  timestamp is no guide. The node then compares its wall clock with the others that it knows; every
  Promise carries its sender's wall clock. If it knows none, or one of them is within 5 s, the node
  trusts its own clock. Otherwise it uses the median of all the clocks, or the earlier of two.
- A node discards its reference time when it applies a correction or installs a snapshot. It ignores
  the time of a leader that had not yet applied as much.
"""

from collections.abc import Callable
from math import inf
from statistics import median_low
from typing import Final

MAX_CLOCK_AHEAD_MS: Final = 5000
"""The largest forward jump of the wall clock that is trusted. NTP corrections are smaller."""


class TimestampSource:
    """Issues non-decreasing timestamps for log entries, ignoring wall clock jumps.

    While the node is a follower, it tracks the leader's current time as a reference.
    """

    def __init__(
        self,
        clock_ms: Callable[[], int],
        steady_ms: Callable[[], float],
        alarm: Callable[[str], None],
    ) -> None:
        """`clock_ms` is the wall clock; `steady_ms` is monotonic and includes time suspended.
        `alarm` is called once each time the wall clock becomes untrusted.
        """
        self.wall_ms = clock_ms
        self._steady_ms = steady_ms
        self._alarm = alarm
        self._offset_ms = -inf  # from the steady clock to the right time
        self._others: dict[str, float] = {}  # the same by the clocks of others
        self._wall_clock_untrusted = False
        self._proposed_at: dict[int, float] = {}  # by the time of a correction that is in flight
        self.last_ms = 0

    @property
    def has_reference(self) -> bool:
        """Whether this node has issued a timestamp or learned a leader's time since `reset`."""
        return self._offset_ms != -inf

    def next(self) -> int:
        """Return a new log entry's timestamp, which never decreases and ignores clock jumps."""
        self._offset_ms, ahead_ms, self.last_ms = self._read_clocks()
        if ahead_ms > MAX_CLOCK_AHEAD_MS and not self._wall_clock_untrusted:
            self._alarm(
                f"the wall clock is {ahead_ms // 1000} s ahead of the log's time: timestamps "
                "follow the monotonic clock instead"
            )
        self._wall_clock_untrusted = ahead_ms > MAX_CLOCK_AHEAD_MS
        return self.last_ms

    def peek(self) -> int:
        """Return what `next` would, without trusting this clock before peers have been heard."""
        return self._read_clocks()[2]

    def _read_clocks(self) -> tuple[float, int, int]:
        """Return the offset to the right time, how far the wall clock is ahead, and a timestamp."""
        wall_ms, steady_ms, offset_ms = self.wall_ms(), self._steady_ms(), self._offset_ms
        if offset_ms == -inf:
            offset_ms = max(self._initial_offset(wall_ms - steady_ms), self.last_ms - steady_ms)
        due_ms = int(steady_ms + offset_ms)
        ahead_ms = wall_ms - due_ms
        trusted_ms = due_ms if ahead_ms > MAX_CLOCK_AHEAD_MS else wall_ms
        return offset_ms, ahead_ms, max(self.last_ms, trusted_ms)

    def observe_applied(self, stamp_ms: int) -> None:
        """Ensure that future timestamps are not earlier than that of an applied log entry."""
        self.last_ms = max(self.last_ms, stamp_ms)

    def reset(self) -> None:
        """Forget the ledger's time as a restart would, because it may have been corrected."""
        self._offset_ms = -inf
        self.last_ms = 0

    def propose_correction(self, stamp_ms: int) -> None:
        """Note that an operator has confirmed `stamp_ms` as the current time."""
        self._proposed_at[stamp_ms] = self._steady_ms()

    def adopt_correction(self, stamp_ms: int) -> None:
        """Take a committed correction as the reference, plus the time that it waited for a quorum.

        The wall clock is no guide: it may have jumped since the operator confirmed it.
        """
        now_ms = self._steady_ms()
        self._offset_ms = stamp_ms - self._proposed_at.pop(stamp_ms, now_ms)

    def observe_peer_clock(self, source: str, wall_ms: int) -> None:
        """Record the current wall clock of another process."""
        self._others[source] = wall_ms - self._steady_ms()

    def _initial_offset(self, own_ms: float) -> float:
        """Return the starting clock offset: ours, or the median with peers' if none is close to it.

        It is used when no leader's time has been observed.

        The log's last timestamp is no guide, because the cluster may have been down for days.
        """
        others = self._others.values()
        if not others or any(abs(own_ms - each) <= MAX_CLOCK_AHEAD_MS for each in others):
            return own_ms
        return median_low([own_ms, *others])  # of two the earlier: it expires nothing

    def observe_leader(self, stamp_ms: int) -> None:
        """Move this node's ledger clock forward to a leader's current time, if it is behind."""
        self._offset_ms = max(self._offset_ms, stamp_ms - self._steady_ms())
