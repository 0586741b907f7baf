"""Storage errors and disk space checks."""

import errno
import os
import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

import apsw

from node.replication.interface import HaltCause


class StoreRefused(Exception):
    """The data directory cannot be opened safely. Nothing in it was changed.

    `file` is the path at fault and `problem` the reason.
    """

    def __init__(self, file: Path, problem: str) -> None:
        super().__init__(f"{file}: {problem}")
        self.file = file
        self.problem = problem


class StoreFull(StoreRefused):
    """The store cannot open because the disk is full. Its data is intact; retry later."""


class StoreCorrupt(StoreRefused):
    """The store cannot open because its files are damaged or incomplete. It needs a rebuild."""


class StoreFailed(Exception):
    """The store stopped after a runtime error and accepts no more requests."""

    def __init__(self, reason: str, cause: HaltCause = HaltCause.STORAGE_ERROR) -> None:
        super().__init__(reason)
        self.cause = cause


class StoreDamaged(Exception):
    """Stored data is corrupt. This stops the store (`StoreFailed`)."""


class UnknownFormat(StoreDamaged):
    """A file was written by a version of Kessai with another format, and may be intact."""


class StoreClosed(Exception):
    """The store was closed before it could answer."""


class SnapshotFailed(Exception):
    """A snapshot or read view could not be created. The store is unaffected; retry later."""


class AuditFailed(Exception):
    """An audit was cancelled or could not finish. The store is unaffected."""


class SnapshotDamaged(Exception):
    """A snapshot file is corrupt or does not match its offer (M4). The ledger is unaffected."""


class SnapshotUnreadable(SnapshotFailed, OSError):
    """The finished snapshot at `path` has changed or cannot be read any more."""

    def __init__(self, path: Path, problem: str) -> None:
        super().__init__(f"{path}: {problem}")
        self.path = path


class NoRoom(OSError):
    """`check_room` found too little space. The message says how much is needed."""


class InvalidWrite(Exception):
    """A write would violate the protocol, such as by dropping a committed entry (M2).

    This stops the store.
    """


class IndexPassed(Exception):
    """An audit or export was requested at an index that the ledger has already passed."""

    def __init__(self, requested: int, current: int) -> None:
        super().__init__(f"index {requested} has passed: the ledger is at {current}")
        self.requested = requested
        self.current = current


def check_format(found: int, known: int) -> None:
    """Raise `UnknownFormat` if a file's format version is not the supported one."""
    if found != known:
        raise UnknownFormat(
            f"is in format {found}, and this node reads format {known}: run the version of Kessai "
            "that wrote it, or start over with `kessai new-disk NODE` or with a fresh cluster"
        )


FULL: Final = "the disk is full"
DAMAGED: Final = "stored data is damaged"

_NO_ROOM: Final = frozenset({errno.ENOSPC, errno.EDQUOT})
_LEAST_BYTES: Final = 64 * 1024
LOG_BYTES: Final = 4 * 1024 * 1024
"""Disk space reserved for the log, at startup and by all other writers."""


def check_room(folder: Path, needed_bytes: int, what: str) -> None:
    """Raise `OSError` (ENOSPC) unless `folder` has `needed_bytes` free beyond the log's reserve."""
    free = free_bytes(folder)
    if free < needed_bytes + LOG_BYTES:
        raise NoRoom(
            errno.ENOSPC,
            f"{FULL}: {folder} has {free >> 20} MiB left, {what} needs "
            f"{(needed_bytes + LOG_BYTES) >> 20} MiB: free disk space",
        )


def is_full(problem: BaseException, folder: Path) -> bool:
    """Whether `problem` was caused by a full disk.

    SQLite does not always say so, for example if it cannot create a file or grow the WAL index.
    """
    if isinstance(problem, apsw.FullError):
        return True
    if isinstance(problem, OSError):
        return problem.errno in _NO_ROOM
    if isinstance(problem, apsw.IOError | apsw.CantOpenError):
        extended = getattr(problem, "extendedresult", 0)
        return extended == apsw.SQLITE_IOERR_SHMSIZE or free_bytes(folder) < _LEAST_BYTES
    return False


def is_shortage(problem: BaseException) -> bool:
    """Whether a read failed for lack of memory, descriptors, space or a lock.

    That says nothing about the stored data or its device.
    """
    if isinstance(problem, OSError):
        return problem.errno in {*_NO_ROOM, errno.EMFILE, errno.ENFILE, errno.ENOMEM}
    waits = apsw.BusyError | apsw.LockedError
    lacks = apsw.CantOpenError | apsw.FullError | apsw.NoMemError | MemoryError
    return isinstance(problem, waits | lacks)


def is_damage(problem: BaseException) -> bool:
    """Whether `problem` shows that stored bytes are wrong, as opposed to an I/O error."""
    if isinstance(problem, apsw.IOError):
        return getattr(problem, "extendedresult", 0) == apsw.SQLITE_IOERR_DATA
    is_corrupt = isinstance(problem, StoreDamaged | apsw.CorruptError | apsw.NotADBError)
    return is_corrupt and not isinstance(problem, UnknownFormat)


def cause_of_read_failure(problem: BaseException) -> HaltCause:
    """Classify an error in reading stored data."""
    if isinstance(problem, StoreFailed):
        return problem.cause
    if is_damage(problem):
        return HaltCause.DAMAGED
    if isinstance(problem, OSError | apsw.IOError):
        return HaltCause.IO_ERROR
    return HaltCause.STORAGE_ERROR


def cause_of_write_failure(problem: BaseException, folder: Path) -> HaltCause:
    """Classify an error that stopped the writer of the store in `folder`."""
    if not is_damage(problem) and is_full(problem, folder):
        return HaltCause.DISK_FULL
    return cause_of_read_failure(problem)


def describe(problem: BaseException) -> str:
    """Return an error's message, naming a page checksum mismatch as such.

    SQLite itself reports a page checksum mismatch as an I/O error.
    """
    if isinstance(problem, apsw.IOError) and is_damage(problem):
        return "the checksum of a page does not match"
    return str(problem)


def names_page_checksum(description: str) -> bool:
    """Whether a description of damage is that of a wrong page checksum."""
    return re.search(r"the checksum of (a page|page \d+) does not match", description) is not None


def describe_read_failure(problem: BaseException, file: Path) -> str:
    """Describes an error in reading `file` for an operator; starts with `DAMAGED` for damage."""
    if is_damage(problem):
        return f"{DAMAGED}: {file}: {describe(problem)}"
    return f"{file}: {type(problem).__name__}: {problem}"


def describe_for_operator(problem: BaseException, folder: Path) -> str:
    """Describe a storage error for an operator, prefixed with `FULL` or `DAMAGED` if they apply."""
    if isinstance(problem, StoreFailed):
        return str(problem)
    if is_damage(problem):
        return describe_read_failure(problem, folder)
    message = f"{type(problem).__name__}: {problem}"
    return (
        f"{FULL}: {folder} has no space left ({message})" if is_full(problem, folder) else message
    )


@contextmanager
def as_store_refused(file: Path, what: str) -> Iterator[None]:
    """Converts errors about `file` to `StoreRefused`, `StoreCorrupt` or `StoreFull`."""
    try:
        yield
    except UnknownFormat as problem:
        raise StoreRefused(file, str(problem)) from problem
    except StoreDamaged as problem:
        raise StoreCorrupt(file, str(problem)) from problem
    except (apsw.Error, OSError) as problem:
        if is_damage(problem):
            raise StoreCorrupt(file, f"{what}: {describe(problem)}") from problem
        message = (problem.strerror if isinstance(problem, OSError) else "") or str(problem)
        if not is_full(problem, file if file.is_dir() else file.parent):
            raise StoreRefused(file, f"{what}: {message}") from problem
        if not isinstance(problem, NoRoom):
            message = f"{FULL}: free disk space; the data is intact ({message})"
        raise StoreFull(file, f"{what}: {message}") from problem


def delete_quietly(file: Path) -> None:
    """Delete a temporary file if possible. One that remains only wastes space."""
    with suppress(OSError):
        file.unlink()


def free_bytes(folder: Path) -> int:
    """Return the bytes available on the file system of `folder`. Raises `OSError`."""
    status = os.statvfs(folder)
    return status.f_bavail * status.f_frsize
