"""Decides when committed entries are applied. Applying runs on the event loop, in short slices."""

import asyncio
from collections import deque
from collections.abc import Callable, Iterable
from typing import Final

from node.replication.interface import Install, Write
from node.replication.log import Entry

SLICE_BYTES: Final = 8192
"""The payload after which the event loop gets a turn: a few milliseconds of applying."""

WRITES_AHEAD_MAX: Final = 1024
"""Applying stops while this many writes wait for the disk. The batches in flight then fill their
window, so a leader's memory stays bounded however far its disk lags. Small batches need at least
two seconds to get there, which is longer than a disk may hang (T10)."""


class ApplyQueue:
    """The committed entries that are not applied yet. `apply` gets them in order."""

    def __init__(self, apply: Callable[[list[Entry]], None]) -> None:
        self._apply = apply
        self._loop = asyncio.get_running_loop()
        self._entries: deque[Entry] = deque()
        self._bytes = 0
        self._is_scheduled = False
        # The numbers of the last write, of the last installation, and of the last write on disk.
        self._written = self._installation = self._persisted = 0

    @property
    def is_long(self) -> bool:
        """Whether at least a slice of entries is waiting."""
        return self._bytes >= SLICE_BYTES

    def add(self, entries: Iterable[Entry]) -> None:
        """Queue the next committed entries."""
        for entry in entries:
            self._entries.append(entry)
            self._bytes += len(entry.payload)

    def on_write(self, write: Write | Install) -> None:
        """Note a write that the store was given. A snapshot replaces the entries that wait."""
        self._written = write.number
        if isinstance(write, Install):
            self._installation = write.number
            self._entries.clear()
            self._bytes = 0

    def on_persisted(self, number: int) -> None:
        """Note that the writes up to `number` are on disk."""
        self._persisted = number

    def run(self) -> None:
        """Apply a slice now, and the others in the loop's next turns, as far as the disk allows."""
        if self._is_scheduled or not self._may_apply:
            return
        entries = self._take_slice()
        if self._entries:
            self._is_scheduled = True
            self._loop.call_soon(self._continue)
        self._apply(entries)

    def finish(self) -> None:
        """Apply all that the disk allows, without a turn for the loop."""
        while self._may_apply:
            self._apply(self._take_slice())

    @property
    def _may_apply(self) -> bool:
        """Whether entries wait, the ledger is not being replaced, and the disk is close enough."""
        return (
            bool(self._entries)
            and self._installation <= self._persisted
            and self._written - self._persisted < WRITES_AHEAD_MAX
        )

    def _continue(self) -> None:
        self._is_scheduled = False
        self.run()

    def _take_slice(self) -> list[Entry]:
        """Remove and return the oldest entries: at least one, and no more than fill a slice."""
        entries, size = [], 0
        while self._entries and size < SLICE_BYTES:
            entries.append(self._entries.popleft())
            size += len(entries[-1].payload)
        self._bytes -= size
        return entries
