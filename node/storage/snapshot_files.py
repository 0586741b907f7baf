"""Accounts for the disk space of a store's temporary snapshot files, and frees it."""

import os
import threading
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
        """Remove a file's name at once, if it exists, and free it in steps on another thread."""
        with suppress(OSError):
            file = self.open_and_unlink(path)
            threading.Thread(target=snapshot.release, args=(file,), daemon=True).start()

    def prepare_download(self, index: int, chain: bytes) -> Path:
        """Return the download path for an offer, and delete other downloads. Raises `OSError`."""
        self._folder.mkdir(exist_ok=True)
        mine = self._folder / f"{index}-{chain.hex()}.part"
        for file in set(self._folder.glob("*.part")) - {mine}:
            self.delete(file)
        return mine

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
