"""Timestamps that ignore a clock jump which the node and the database share (C3). No I/O."""

from collections.abc import Callable
from typing import Final

from coordinator.runtime.clocks import steady_ms
from node.timestamps import TimestampSource

SUSPECT_GAP_MS: Final = 60_000
"""A starting node that is this far ahead of the ledger checks whether other nodes commit."""


class LedgerClock:
    """Limits timestamps by the monotonic clock, as the embedded engine's leader does.

    A node beside the primary reads the same wall clock, so neither one can check the other.
    """

    def __init__(self, alarm: Callable[[str], None]) -> None:
        self.has_reference = False
        self._proposed_ms = 0
        self._last_stamp_ms = 0
        self._source = TimestampSource(lambda: self._proposed_ms, steady_ms, alarm)

    def set_reference(self, now_ms: int) -> None:
        """Take `now_ms` as the current time, from which the monotonic clock continues."""
        self.has_reference = True
        self._source.observe_leader(now_ms)

    def limit(self, proposed_ms: int, last_stamp_ms: int) -> int:
        """Return the timestamp for a batch: `proposed_ms`, corrected if the clock has jumped."""
        self._proposed_ms = proposed_ms
        if last_stamp_ms < self._last_stamp_ms:  # after a correction, the reference is ahead
            self._source.last_ms = last_stamp_ms
            now_ms = self._source.peek()
            self._source.reset()
            self._source.observe_leader(now_ms)
        self._last_stamp_ms = last_stamp_ms
        self._source.observe_leader(last_stamp_ms)
        self._source.last_ms = last_stamp_ms  # the ledger's order counts, also after a restore
        return self._source.next()
