"""Accounts for the disk space of a store's temporary snapshot files, and frees it."""

from __future__ import annotations

import os
import weakref
from contextlib import suppress
from pathlib import Path
from typing import IO

from node.storage import errors, snapshot
from node.storage.space import BLOCK_BYTES, allocated_bytes


class SnapshotFiles:
    """The files in a disk's snapshot folder, and those that are unlinked but still open."""

    def __init__(self, disk: Path) -> None:
        self._folder = disk / snapshot.FOLDER
        # Weak, because a cancelled backup frees its file only by dropping it.
        self._unlinked: set[weakref.ref[IO[bytes]]] = set()

    def open_and_unlink(self, path: Path) -> IO[bytes]:
        """Open a file for `snapshot.release`, and remove its name. Raises `OSError`."""
        try:
            file = path.open("r+b")
            self._unlinked.add(weakref.ref(file, self._unlinked.discard))
            return file
        finally:
            errors.delete_quietly(path)

    def delete(self, path: Path) -> None:
        """Delete a file, if it exists, in steps that do not stall the log's syncs."""
        with suppress(OSError):
            snapshot.release(self.open_and_unlink(path))

    def measure(self) -> int:
        """Return the disk space that the files take."""
        total = 0
        with suppress(OSError):  # such as a lack of descriptors, which must not halt the store
            total = sum(map(allocated_bytes, self._folder.glob("*")))
        for reference in self._unlinked.copy():
            if (file := reference()) is not None:
                with suppress(OSError, ValueError):  # it has been closed
                    total += BLOCK_BYTES * os.fstat(file.fileno()).st_blocks
        return total
