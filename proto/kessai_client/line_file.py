"""Append-only files of lines that tolerate torn writes."""

import os
from pathlib import Path
from typing import Final

_TAIL_BYTES: Final = 4096


def open_for_append(path: Path) -> int:
    """Open a file of lines as its only writer, and remove a last line that a crash left torn."""
    file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_APPEND, 0o644)
    try:
        _drop_torn_line(file)
    except OSError:
        os.close(file)
        raise
    return file


def append_line(file: int, data: bytes) -> None:
    """Append `data` and a newline, or nothing. Raises `OSError`."""
    if os.write(file, data + b"\n") <= len(data):
        _drop_torn_line(file)
        raise OSError("a line could not be written completely: is the disk full?")


def _drop_torn_line(file: int) -> None:
    """Truncate the file after its last newline, removing an incomplete last line."""
    size = end = os.fstat(file).st_size
    while end:
        start = max(0, end - _TAIL_BYTES)
        end = start + os.pread(file, end - start, start).rfind(b"\n") + 1
        if end > start:
            break
    if end < size:
        os.ftruncate(file, end)


def sync_directory(path: Path) -> None:
    """Fsync a directory, so that files created or renamed in it survive a crash."""
    directory = os.open(path, os.O_RDONLY)
    try:
        os.fsync(directory)
    finally:
        os.close(directory)
