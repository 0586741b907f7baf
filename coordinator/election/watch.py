"""A resumable etcd watch that misses no events.

After a lost stream it resumes at the last delivered event's `mod_revision` + 1, never at a header's
revision, which may be ahead of what was delivered. Where the history is compacted it lists again.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from coordinator.keyvalue import Changed, Compacted, EtcdRequestError, KeyValueStore, Listing

PROGRESS_INTERVAL_S: Final = 1.0
"""Idle time after which a progress notification is requested."""

IDLE_TIMEOUT_S: Final = 2.0
"""Idle time after which the stream is closed and its member reported as unresponsive."""

BACKOFF_S: Final = (0.05, 0.1, 0.2)
"""Delays between failed attempts to reach etcd; the last one repeats."""


class Watcher:
    """Lists and then watches the etcd keys under `prefix`, reconnecting as needed.

    `deliver` gets one `Listing` first, and again when history was lost; in between, each event
    exactly once, in order, all of one revision together.
    """

    def __init__(
        self,
        etcd: KeyValueStore,
        prefix: str,
        deliver: Callable[[Listing | tuple[Changed, ...]], None],
        deadline_ms: int,
    ) -> None:
        self._etcd = etcd
        self._prefix = prefix
        self._deliver = deliver
        self._deadline_s = deadline_ms / 1000
        self._next: int | None = None  # the revision to resume at; None: list first
        self._failures = 0

    async def run(self) -> None:
        """Watch the etcd key prefix and deliver its changes, until cancelled."""
        while True:
            try:
                await self._follow(await self._resume_revision())
            except Compacted:
                self._next = None
            except EtcdRequestError:
                await asyncio.sleep(BACKOFF_S[min(self._failures, len(BACKOFF_S) - 1)])
                self._failures += 1

    async def _resume_revision(self) -> int:
        """Return the etcd revision to watch from, first listing all keys if none is known."""
        if self._next is None:
            listing = await self._etcd.list(self._prefix)
            self._deliver(listing)
            self._next = listing.revision + 1
        return self._next

    async def _follow(self, start: int) -> None:
        """Deliver one watch stream's events until it fails or stays idle for too long."""
        stream = await self._etcd.watch(self._prefix, start)
        quiet_s = 0.0
        try:
            while quiet_s < IDLE_TIMEOUT_S:
                changes = await stream.read(PROGRESS_INTERVAL_S)
                if changes is None:
                    quiet_s += PROGRESS_INTERVAL_S
                    await stream.request_progress(self._deadline_s)
                    continue
                quiet_s = 0.0
                self._failures = 0
                if changes:
                    self._deliver(changes)
                    self._next = changes[-1].mod_revision + 1
            stream.report_unresponsive()
        finally:
            stream.close()
