"""Decides when the entries that the replica has released are deleted from disk (M5, M6)."""

import math
from collections import deque
from collections.abc import Callable
from typing import Final

from node.replication import State
from node.replication.interface import Event
from node.storage import Storage

RETENTION_S_PER_ENTRY: Final = 0.015
"""Pruning is delayed by this time for each of `log_keep_entries`: five minutes by default. The log
then covers an outage of that length, however many small batches the leader starts per second.
"""

PRUNE_ENTRIES_S: Final = 4000
"""Several times the rate at which a leader writes entries, and little work for the writer."""


class LogPruner:
    """Prunes the log after a delay, at a limited rate, and up to the holds in force at that time.

    Holds count only while the log is smaller than the free space. They can therefore take at most
    half of the space that is left.
    """

    def __init__(self, state: State, store: Storage, on_event: Callable[[Event], None]) -> None:
        self._state = state
        self._store = store
        self._on_event = on_event
        self._delayed: deque[tuple[float, int]] = deque()  # when to prune, and up to which index
        self._due = 0
        self._requested = 0

    def release(self, index: int, now_s: float) -> None:
        """Note that no member needs the entries up to `index`."""
        delay_s = RETENTION_S_PER_ENTRY * self._state.timings.log_keep_entries
        self._delayed.append((now_s + delay_s, index))

    def tick(self, now_s: float) -> None:
        """Ask the store to delete the next entries that are due. Call it once per heartbeat."""
        while self._delayed and self._delayed[0][0] <= now_s:
            self._due = max(self._due, self._delayed.popleft()[1])
        deleted = max(self._requested, self._store.prune_index)
        if self._due <= deleted:
            return
        step = math.ceil(PRUNE_ENTRIES_S * self._state.timings.heartbeat_ms / 1000)
        wanted = min(self._due, deleted + step)
        index = self._state.limit_to_holds(wanted, deleted)
        if index == deleted:
            space = self._store.space
            if space.log_bytes <= space.free_bytes:
                return
            index += 1  # ends the oldest hold only: that may free enough for the others
            nodes = ", ".join(h.node for h in self._state.holds if max(1, h.index) == index)
            detail = (
                f"the log is no longer retained for {nodes}: it takes {space.log_bytes >> 20} MiB, "
                f"and only {space.free_bytes >> 20} MiB are free"
            )
            self._on_event(Event("alarm", detail))
        self._requested = index
        self._store.prune(index)
