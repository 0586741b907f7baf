"""Replaces files so that a reader, or a crash, finds either the old content or the new."""

import errno
import os
import secrets
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO, Final

PRIVATE: Final = 0o600
"""The mode of a file that holds a key or another secret."""

_DEFAULT_MODE: Final = 0o666
_CANNOT_SYNC_FOLDER: Final = frozenset({errno.EACCES, errno.EINVAL, errno.ENOSYS, errno.ENOTSUP})


def write_atomically(path: Path, content: bytes, mode: int = _DEFAULT_MODE) -> None:
    """Create or replace a file durably, as `open_atomically` does. Raises `OSError`."""
    with open_atomically(path, mode) as file:
        file.write(content)


@contextmanager
def open_atomically(path: Path, mode: int = _DEFAULT_MODE) -> Iterator[BinaryIO]:
    """Open a temporary file that durably replaces `path` if the block succeeds. Raises `OSError`.

    The file has `mode`, less the umask, from the moment that it is created. Its name is random, so
    concurrent writers do not mix their content, and the last one to finish wins.
    """
    temporary = path.with_name(f".{secrets.token_hex(8)}.part")
    try:
        with open(temporary, "xb", opener=lambda name, flags: os.open(name, flags, mode)) as file:
            yield file
            file.flush()
            os.fsync(file.fileno())
        temporary.replace(path)
    except BaseException as problem:
        with suppress(OSError):
            temporary.unlink()
        if isinstance(problem, OSError) and problem.filename == str(temporary):
            raise OSError(problem.errno, problem.strerror, str(path)) from problem
        raise
    sync_folder_if_possible(path.parent)


def sync_folder(folder: Path) -> None:
    """Sync a directory, so that its entries are durable. Raises `OSError`."""
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def sync_folder_if_possible(folder: Path) -> None:
    """Sync a directory, unless it is unreadable or its file system lacks that operation.

    Some network file systems lack it. Raises `OSError` for any other failure.
    """
    try:
        sync_folder(folder)
    except OSError as problem:
        if problem.errno not in _CANNOT_SYNC_FOLDER:
            raise
