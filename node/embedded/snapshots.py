"""Makes, downloads and installs ledger snapshots for the driver (M4)."""

import asyncio
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from pathlib import Path

from node.replication.interface import (
    Input,
    Install,
    SnapshotFetched,
    SnapshotMade,
    SnapshotMissed,
    StorageFailed,
)
from node.replication.messages import Offer
from node.storage import SnapshotFile, Storage, StoreClosed, StoreFailed

Progress = Callable[[int, int], None]
FetchFile = Callable[[str, Offer, Path, Progress], Awaitable[None]]
"""Downloads a snapshot, reporting received and total bytes. Raises if it is incomplete."""


class Snapshots:
    """Creates, downloads and installs ledger snapshots on the replica's request (M4).

    The store owns the files and `node.transport` transfers them. Event loop only.
    """

    def __init__(
        self,
        store: Storage,
        fetch_file: FetchFile,
        feed: Callable[[Input], None],
        log: Callable[[str, str], None],
    ) -> None:
        self._store = store
        self._fetch_file = fetch_file
        self._feed = feed
        self._log = log
        self._loop = asyncio.get_running_loop()
        self._task: asyncio.Task[None] | None = None
        self._waiting: set[str] = set()  # the peers for which a snapshot is being made
        self.progress_text = ""
        """The progress of an incoming snapshot for status output; empty when there is none."""

    def make(self, node: str) -> None:
        """Start creating a snapshot for peer `node`; the replica later receives `SnapshotMade`."""

        def on_snapshot_done(future: Future[SnapshotFile]) -> None:
            """Pass the finished snapshot to the replica, or log why it failed."""
            self._waiting.discard(node)
            problem = future.exception()
            if problem is not None:
                self._log("snapshot", f"could not be created for {node}: {problem}")
                return
            file = future.result()
            self._feed(SnapshotMade(node, file.index, file.epoch, file.hash))

        def forward_to_loop(future: Future[SnapshotFile]) -> None:
            """Move the completion callback from the store's thread to the event loop."""
            self._loop.call_soon_threadsafe(on_snapshot_done, future)

        try:
            making = self._store.make_snapshot()
        except (StoreFailed, StoreClosed) as problem:
            self._log("snapshot", f"could not be created for {node}: {problem}")
            return
        if making.done():
            on_snapshot_done(making)  # at once, so that no prune passes a reused snapshot
        elif node not in self._waiting:
            self._waiting.add(node)
            making.add_done_callback(forward_to_loop)

    def fetch(self, node: str, offer: Offer) -> None:
        """Start downloading a snapshot; `SnapshotFetched` or `SnapshotMissed` follows."""
        if self._task is not None:
            self._task.cancel()
        self._task = self._loop.create_task(self._fetch(node, offer))

    def install(self, install: Install) -> None:
        """Queue the installation of a downloaded snapshot in the store."""
        try:
            self._store.install(install, self._download_path(install.offer))
        except OSError as problem:
            # The core has numbered this write, so a later completion would confirm it (D2).
            self._feed(StorageFailed(f"the snapshot's file cannot be found: {problem}"))

    async def stop(self) -> None:
        """Cancel any download."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

    def _download_path(self, offer: Offer) -> Path:
        """Return the file to which the snapshot that a peer offers is downloaded."""
        return self._store.snapshot_part(offer.index, offer.hash)

    async def _fetch(self, node: str, offer: Offer) -> None:
        """Download and verify a snapshot, and report the result to the replica."""
        subject = f"index {offer.index} from {node}"
        first: tuple[float, int] | None = None  # a resumed download does not start at 0

        def progress(here: int, total: int) -> None:
            """Update the download progress shown in the node's status."""
            nonlocal first
            now_s = self._loop.time()
            began_s, began_at = first = first or (now_s, here)
            self.progress_text = f"{subject}: {here / 1e6:.1f} of {total / 1e6:.1f} MB"
            if here > began_at:
                left_s = (total - here) * (now_s - began_s) / (here - began_at)
                left = f"{left_s:.0f} s" if left_s < 120 else f"{left_s / 60:.0f} min"
                self.progress_text += f", about {left} left to download"

        try:
            part = self._download_path(offer)
            await self._fetch_file(node, offer, part, progress)
            self.progress_text = f"{subject}: verifying"
            await asyncio.to_thread(self._store.check_snapshot, part, offer)
        except Exception as problem:  # report any error, or no later snapshot would be fetched
            self._feed(SnapshotMissed(offer, str(problem) or repr(problem)))
        else:
            self._feed(SnapshotFetched(offer))
        self.progress_text = ""
