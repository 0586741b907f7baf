"""Verifies a node's snapshot on the backup host, with the checks that a restore applies."""

import fcntl
import os
import shutil
import tempfile
import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Final

from deploy.backup import BackupError
from deploy.backup.threads import DaemonCall
from node.replication.log import Entry
from node.storage import StoreFull, StoreRefused
from node.storage.errors import check_room
from node.storage.log_table import newest_stamp
from node.storage.restore import LedgerImage
from node.storage.schema import Meta

_PREFIX: Final = "snapshot-check-"
_LOCKED_WITHIN_S: Final = 60.0
"""A younger directory may belong to a service that has not locked it yet."""


class SnapshotCheck:
    """An unencrypted copy of one snapshot, in a private directory in `scratch` until `close`.

    A fault of the scratch disk must not stop the upload, so it is only recorded in `problem`.
    """

    def __init__(self, scratch: Path, size_bytes: int) -> None:
        self.problem = ""
        self._scratch = scratch
        self._cleanup = ExitStack()
        try:
            scratch.mkdir(parents=True, exist_ok=True)
            _delete_abandoned(scratch)
            check_room(scratch, 2 * size_bytes, "verifying a snapshot")
            folder = Path(tempfile.mkdtemp(prefix=_PREFIX, dir=scratch))
            self._cleanup.callback(shutil.rmtree, folder, ignore_errors=True)
            self._file = folder / "ledger.db"
            _lock(folder, self._cleanup)
        except OSError as problem:
            self._give_up(problem.strerror)

    def copying(self, parts: Iterable[bytes]) -> Iterator[bytes]:
        """Passes a snapshot's parts through, saving a temporary copy to verify afterwards."""
        for part in parts:
            try:
                if not self.problem:
                    with self._file.open("ab") as file:
                        file.write(part)
            except OSError as problem:
                self._give_up(problem.strerror)
            yield part

    def verify(self, index: int, logged: Entry | None, stop: threading.Event) -> Meta | None:
        """Check a snapshot copy's pages, row checksums, tallies, keys and log `index`.

        `logged` is that entry of the verified log, if available. Returns the snapshot's metadata,
        or None if there is a `problem`. Raises `ValueError` for a damaged snapshot, and
        `BackupError` after `stop`.
        """
        if self.problem:
            return None
        call = DaemonCall(self._read_metadata)
        call.start()
        while not call.wait(0.2):
            if stop.is_set():
                raise BackupError("the service is stopping")
        try:
            meta = call.result()
        except StoreFull as problem:
            self._give_up(problem.problem)
            return None
        except StoreRefused as problem:
            raise ValueError(problem.problem) from problem
        if not meta.applied_index == meta.prune_index == index:
            raise ValueError(f"it is at entry {meta.applied_index}, not {index}")
        if logged and (meta.base.epoch, meta.base.hash) != (logged.epoch, logged.hash):
            raise ValueError(f"it does not match the log's hash chain at entry {index}")
        if logged and newest_stamp([logged], meta.prune_stamp_ms) != meta.prune_stamp_ms:
            raise ValueError(f"its time is not that of entry {index}")
        return meta

    def close(self) -> None:
        """Releases the temporary files used to verify the snapshot."""
        self._cleanup.close()

    def _read_metadata(self) -> Meta:
        """Opens the snapshot's temporary copy as a ledger, and returns its metadata."""
        with closing(LedgerImage(self._file)) as image:
            return image.meta

    def _give_up(self, reason: str | None) -> None:
        """Skips the snapshot's verification because the temporary directory is unusable."""
        self.problem = f"cannot use {self._scratch}: {reason}"
        self.close()


def _lock(folder: Path, held: ExitStack) -> None:
    """Takes an exclusive lock on `folder` until `held` closes, without waiting."""
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    held.callback(os.close, descriptor)
    fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)


def _delete_abandoned(scratch: Path) -> None:
    """Deletes the scratch copies that killed backup services left behind."""
    for folder in scratch.glob(f"{_PREFIX}*"):
        with suppress(OSError), ExitStack() as held:
            if folder.stat().st_mtime < time.time() - _LOCKED_WITHIN_S:
                _lock(folder, held)
                shutil.rmtree(folder)
