"""What can go wrong with a disk: refused, failed, damaged, full."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import apsw


class StoreRefused(Exception):
    """A data folder that must not be used as it is; nothing in it was changed.

    `file` is the file or folder at fault, `problem` what is wrong with it and where.
    """

    def __init__(self, file: Path, problem: str) -> None:
        super().__init__(f"{file}: {problem}")
        self.file = file
        self.problem = problem


class StoreFull(StoreRefused):
    """The disk has no room left. Nothing is wrong with what is on it.

    Once there is room again, `Store.open` works, and all that was vouched for is there: whoever
    meets this waits and tries again.
    """


class StoreFailed(Exception):
    """The store met an error while running and has stopped: it vouches for nothing more."""


class StoreDamaged(Exception):
    """A row whose bytes are not the ones that were written. It stops the store (`StoreFailed`)."""


class StoreClosed(Exception):
    """The store was closed before it could answer."""


class SnapshotFailed(Exception):
    """A snapshot or a picture could not be made. The store goes on; ask again later."""


class AuditFailed(Exception):
    """An audit was cancelled or could not finish. The store is unaffected."""


class SnapshotDamaged(Exception):
    """A fetched snapshot that must not be installed: not whole, or not what was offered (M4)."""


class InvalidWrite(Exception):
    """The store was asked for something the protocol forbids, such as dropping a settled entry.

    It stops the store: going on could only make it worse (M2).
    """


class IndexPassed(Exception):
    """An audit or export at an index below the one applied: the past is not kept."""

    def __init__(self, asked: int, current: int) -> None:
        super().__init__(f"index {asked} has passed: the ledger is at {current}")
        self.asked = asked
        self.current = current


def check_format(found: int, known: int) -> None:
    """Raises `StoreDamaged` for a file that another version has written: none is converted."""
    if found != known:
        raise StoreDamaged(
            f"is in format {found}, and this node reads format {known}: run the version of Kessai "
            "that wrote it, or start over with `kessai new-disk NODE` or with a fresh cluster"
        )


FULL: Final = "the disk is full"

_NO_ROOM: Final = frozenset({errno.ENOSPC, errno.EDQUOT})
_LEAST_BYTES: Final = 64 * 1024
LOG_BYTES: Final = 4 * 1024 * 1024
"""Room for the log: what a store that begins, and whatever else needs room, must leave to it."""


def check_room(folder: Path, needed_bytes: int, what: str) -> None:
    """Raises `OSError` (ENOSPC) when `folder` has no room for `what`, and for the log besides."""
    free = free_bytes(folder)
    if free < needed_bytes + LOG_BYTES:
        raise OSError(
            errno.ENOSPC,
            f"{FULL}: {folder} has {free >> 20} MiB left, {what} needs "
            f"{(needed_bytes + LOG_BYTES) >> 20} MiB: free disk space",
        )


def is_full(problem: BaseException, folder: Path) -> bool:
    """Did `problem` come from `folder` having no room left?

    Not everything that needs room is told as such by SQLite: where it could not make a file, or
    grow the index of the write-ahead log, the file system is asked.
    """
    if isinstance(problem, apsw.FullError):
        return True
    if isinstance(problem, OSError):
        return problem.errno in _NO_ROOM
    if isinstance(problem, apsw.IOError | apsw.CantOpenError):
        extended = getattr(problem, "extendedresult", 0)
        return extended == apsw.SQLITE_IOERR_SHMSIZE or free_bytes(folder) < _LEAST_BYTES
    return False


def reason(problem: BaseException, folder: Path) -> str:
    """`problem` in words for an operator: begins with `FULL` where that is what it is."""
    words = f"{type(problem).__name__}: {problem}"
    return f"{FULL}: {folder} has no space left ({words})" if is_full(problem, folder) else words


@contextmanager
def refusing(file: Path, what: str) -> Iterator[None]:
    """What goes wrong with `file` inside refuses it; `StoreFull` where only room is missing."""
    try:
        yield
    except StoreDamaged as problem:
        raise StoreRefused(file, str(problem)) from problem
    except (apsw.Error, OSError) as problem:
        words = (problem.strerror if isinstance(problem, OSError) else "") or str(problem)
        if not is_full(problem, file if file.is_dir() else file.parent):
            raise StoreRefused(file, f"{what}: {words}") from problem
        if not words.startswith(FULL):
            words = f"{FULL}: free disk space; the data is intact ({words})"
        raise StoreFull(file, f"{what}: {words}") from problem


def free_bytes(folder: Path) -> int:
    """What the file system that `folder` is on has left for us. Raises `OSError`."""
    status = os.statvfs(folder)
    return status.f_bavail * status.f_frsize
