"""Follows the bookings that are due but not listed yet, and measures how late they come.

A queue or a recovery job may book a payment long after it was approved. So a missing booking is
awaited for up to `recover_s`. A second charge may be just as late, and no list shows that it is on
its way. The lag that was measured here says how long to look for one.
"""

import math
from collections.abc import Iterable

from loadtest.evidence.charges import Balance, SystemFile


class LateBookings:
    """`count` payments await a booking. None has been seen to take longer than `lag_s`."""

    def __init__(self, file: SystemFile, last_told_ms: float) -> None:
        self._file = file
        self._last_told_ms = last_told_ms
        self._oldest_ms = math.inf
        self._is_first = True
        self.count = 0
        self.lag_s = 0.0

    def note_list(self, faults: Iterable[Balance], at_ms: float) -> None:
        """Take the wrong payments of a list that was read at this time."""
        count, oldest_ms = 0, math.inf
        for balance in faults:
            if balance.told_ms is not None and self._may_be_late(balance):
                count, oldest_ms = count + 1, min(oldest_ms, balance.told_ms)
        # Nobody looked before the first list, so its bookings may have taken until then.
        if self._is_first or count < self.count:
            self.note_arrival(at_ms)
        if oldest_ms > self._oldest_ms:
            self._note_lag(at_ms - self._oldest_ms)
        self.count, self._oldest_ms, self._is_first = count, oldest_ms, False

    def note_arrival(self, at_ms: float) -> None:
        """Note that some payment has taken effect only by this time."""
        self._note_lag(at_ms - self._last_told_ms)

    def _note_lag(self, lag_ms: float) -> None:
        self.lag_s = max(self.lag_s, min(self._file.recover_s, round(lag_ms / 1000, 1)))

    def _may_be_late(self, balance: Balance) -> bool:
        """Whether one more booking could make it right: its own, or that of its reversal."""
        is_abandoned = balance.told != "approved" and not balance.is_declined
        return balance.excess < 0 or (is_abandoned and self._file.on_unknown == "reverse")
