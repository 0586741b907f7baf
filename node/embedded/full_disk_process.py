"""Runs in place of a node whose disk is full, until its store can be opened again."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from coordinator.tls.connections import Credentials
from kessai_wire.control_pb2 import NodeStatus
from node.embedded.halted_process import HaltedNode
from node.replication.interface import HaltCause
from node.serving import DISK_FULL
from node.settings import Settings
from node.storage import Recovered, Store, StoreFull, StoreRefused
from node.storage.errors import FULL, LOG_BYTES, free_bytes

RETRY_S: Final = 1.0
"""Interval between the checks for space."""


class FullDiskNode(HaltedNode):
    """A halted node that waits for disk space. `open_store` raises `StoreFull` until then."""

    cause = HaltCause.DISK_FULL

    def __init__(
        self,
        settings: Settings,
        problem: StoreFull,
        open_store: Callable[[], tuple[Store, Recovered]],
        tls: Credentials | None,
        settings_file: Path | None = None,
    ) -> None:
        summary = f"{FULL}: waiting for disk space in {settings.folder}"
        super().__init__(settings, f"storage failed: {summary} ({problem})", tls, settings_file)
        self._summary = summary
        self._open_store = open_store

    async def _await_remedy(self) -> int:
        """Wait until the disk is no longer full."""
        while True:
            await asyncio.sleep(RETRY_S)
            if not await asyncio.to_thread(self._is_full):
                return DISK_FULL

    def _is_full(self) -> bool:
        """Whether a lack of space still keeps the store from opening. It may block."""
        with suppress(OSError):
            if free_bytes(Path(self._settings.folder)) < LOG_BYTES:
                return True
        # Free space does not show every cause, such as a quota or a lack of inodes.
        try:
            store, _ = self._open_store()
        except StoreRefused as problem:  # the restart reports any other problem
            return isinstance(problem, StoreFull)
        store.close()
        return False

    def _add_cause(self, status: NodeStatus) -> None:
        """Mark the status as that of a full disk."""
        status.disk_full = True
        status.reason = self._summary
