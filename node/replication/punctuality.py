"""Tracks which replicas reply late or are evicted repeatedly (S8). Times are milliseconds.

An eviction within 10 s of the replica's admission is a *relapse*, unless it is the replica's first.
After a relapse, the leader defers the admission until the replica has been neither late nor
unresponsive for 2 s. Each further relapse doubles that time, up to 30 s.
"""

import math
from collections import deque
from typing import Final

import msgspec

HOLD_MS: Final = (2_000.0, 30_000.0)
"""The first and the longest time for which a replica must be punctual after a relapse."""

RELAPSE_MS: Final = 10_000.0
"""An eviction is a relapse if the replica was a member for less than this."""

EVICTIONS_WINDOW_MS: Final = 300_000.0
"""The status counts a replica's evictions within this time."""


class RoundClock(msgspec.Struct):
    """Dates the leader's rounds. Those up to `overdue` are older than the eviction timeout."""

    overdue: int = -1
    _sent: deque[tuple[int, float]] = msgspec.field(default_factory=deque)

    def advance(self, round_: int, timeout_ms: float, now: float) -> None:
        """Record that all rounds up to `round_` have been sent by `now`."""
        self._sent.append((round_, now))
        while now - self._sent[0][1] > timeout_ms:
            self.overdue = self._sent.popleft()[0]


class Punctuality(msgspec.Struct):
    """One leader's record of a peer's late replies and evictions.

    - `late_since`: when the current series of late Acks began; None if the last was punctual.
    - `failed_at`: when the last reply arrived that was late or ended a silence.
    - `hold_ms`: for how long after that the peer is not readmitted.
    """

    late_since: float | None = None
    failed_at: float = -math.inf
    hold_ms: float = 0.0
    admitted_at: float = -math.inf
    _evicted_at: list[float] = msgspec.field(default_factory=list)

    def record_ack(self, now: float, *, is_late: bool) -> None:
        """Record whether an Ack answered an Append that was older than the eviction timeout."""
        if not is_late:
            self.late_since = None
            return
        self.failed_at = now
        if self.late_since is None:
            self.late_since = now

    def record_eviction(self, now: float) -> None:
        """Count an eviction. A relapse doubles the hold, and any other eviction clears it."""
        first_ms, longest_ms = HOLD_MS
        is_relapse = bool(self._evicted_at) and now - self.admitted_at < RELAPSE_MS
        self.hold_ms = min(max(first_ms, 2 * self.hold_ms), longest_ms) if is_relapse else 0.0
        self._evicted_at = [at for at in self._evicted_at if now - at <= EVICTIONS_WINDOW_MS]
        self._evicted_at.append(now)

    def count_recent_evictions(self, now: float) -> int:
        """Return how often the peer was evicted within `EVICTIONS_WINDOW_MS`."""
        return sum(now - at <= EVICTIONS_WINDOW_MS for at in self._evicted_at)

    def has_been_late(self, for_ms: float) -> bool:
        """Whether all Acks have been late for `for_ms`, up to the most recent one."""
        return self.late_since is not None and self.failed_at - self.late_since >= for_ms

    def defers_admission(self, now: float) -> bool:
        """Whether the peer is late, or has not been punctual for long enough since a relapse."""
        return self.late_since is not None or now - self.failed_at < self.hold_ms
