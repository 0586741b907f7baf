"""Checkpoints the write-ahead log that grew during a view, without blocking the writer."""

import threading
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Final

import apsw

from node.storage import errors
from node.storage.schema import connect, read_meta, read_transaction
from node.storage.wal import WriteAheadLog, frame_counts

_LEFT_FRAMES: Final = 1000
"""The writer can copy this many frames itself."""

_PASSES: Final = 8
"""Each pass copies what was written during the one before. A fast writer must not prolong that."""


class WalDrain:
    """A thread that verifies and copies the backlog, and then calls `on_finished`."""

    def __init__(
        self, file: Path, vfs: str | None, wal: WriteAheadLog, on_finished: Callable[[], None]
    ) -> None:
        self.is_finished = False
        self._problem: Exception | None = None
        self._thread = threading.Thread(
            target=self._run, args=(file, vfs, wal, on_finished), name="store-drain", daemon=True
        )
        self._thread.start()

    def wait(self) -> None:
        """Wait for the thread. Raises `StoreDamaged`, `apsw.Error` or `OSError` if it failed."""
        self._thread.join()
        if self._problem is not None:
            raise self._problem

    def _run(
        self, file: Path, vfs: str | None, wal: WriteAheadLog, on_finished: Callable[[], None]
    ) -> None:
        """Copy frames until few are left. After a shortage, the writer's checkpoint does it."""
        try:
            with (
                closing(connect(file, vfs, 64)) as copier,
                closing(connect(file, vfs, 64, readonly=True)) as pin,
            ):
                for _ in range(_PASSES):
                    if _copy_frames(copier, pin, wal) <= _LEFT_FRAMES:
                        break
        except Exception as problem:
            if not errors.is_shortage(problem):
                self._problem = problem
        finally:
            self.is_finished = True
            on_finished()


def _copy_frames(copier: apsw.Connection, pin: apsw.Connection, wal: WriteAheadLog) -> int:
    """Checkpoint the committed frames and verify them; return how many have been added since."""
    with read_transaction(pin):
        read_meta(pin)  # from now on, the writer cannot reuse the frames that are copied
        _, before = frame_counts(copier)
        _, copied = copier.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_PASSIVE)
        wal.check_frames(copier, before, copied)
    frames, copied = frame_counts(copier)
    return frames - copied
