"""Tells other processes whether a drill is still running, and at which step."""

import fcntl
import os
from pathlib import Path
from typing import Final

import msgspec

RUN_STATUS: Final = "playing.json"
"""A status file that the runner keeps locked while the drill runs."""


class RunStatus(msgspec.Struct, frozen=True):
    """The pid and current step of a running drill."""

    pid: int
    step: int = 0


class RunLock:
    """A locked file that marks a drill as running until it is removed or the process exits."""

    def __init__(self, folder: Path) -> None:
        self._path = folder / RUN_STATUS
        self._file = self._path.open("wb", buffering=0)
        fcntl.flock(self._file, fcntl.LOCK_EX)
        self.at(0)

    def at(self, step: int) -> None:
        """Record in the lock file which drill step is running, for status queries."""
        self._file.seek(0)
        self._file.write(msgspec.json.encode(RunStatus(os.getpid(), step)) + b"\n")

    def remove(self) -> None:
        """Delete the lock file and release the lock."""
        self._path.unlink(missing_ok=True)
        self._file.close()


def run_status(folder: Path) -> RunStatus | None:
    """Return the status of the drill writing to `folder`, or None if it is not running."""
    try:
        with (folder / RUN_STATUS).open("rb") as file:
            try:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                return msgspec.json.decode(file.readline(), type=RunStatus)
    except OSError, msgspec.MsgspecError:
        pass
    return None
