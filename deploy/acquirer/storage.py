"""The test acquirer's books on disk, and the daily file that is made from them.

Each line of the books is an entry's CRC-32 in hex, a space, and the entry as JSON. A last line
without its line feed is still being written, or was torn by a crash before any response.
"""

import codecs
import csv
import fcntl
import os
import zlib
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import BinaryIO, Final

import msgspec

from coordinator.runtime.atomic_files import (
    PRIVATE,
    open_atomically,
    sync_folder,
)
from deploy.acquirer.books import Entry
from deploy.japan_time import format_iso

BOOKS_FILE: Final = "books-v1.log"

DAILY_COLUMNS: Final = (*Entry.__struct_fields__[:-1], "processed_at")

_TAIL_BYTES: Final = 65_536  # far more than one line

_decode_entry: Final = msgspec.json.Decoder(Entry).decode


class BooksError(Exception):
    """The books are missing, damaged or in use. The message names the file."""


class BooksFile:
    """The only writer of a folder's books."""

    def __init__(self, folder: Path, restore: Callable[[Entry], None]) -> None:
        """Open or create the books, and pass each entry to `restore`. Raises `BooksError`."""
        path = folder / BOOKS_FILE
        try:
            folder.mkdir(parents=True, exist_ok=True)
            self._descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
        except OSError as problem:
            raise BooksError(f"{path} cannot be opened: {problem.strerror}") from problem
        try:
            self._recover(path, restore)
        except BaseException:
            self.close()
            raise

    def _recover(self, path: Path, restore: Callable[[Entry], None]) -> None:
        """Lock the books, restore their entries, and remove a torn last line."""
        try:
            fcntl.flock(self._descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            intact_bytes = 0
            with path.open("rb") as file:
                for entry in _parse_lines(file, path):
                    restore(entry)
                    intact_bytes = file.tell()
            os.ftruncate(self._descriptor, intact_bytes)
            self.sync()
            sync_folder(path.parent)
        except BlockingIOError as problem:
            raise BooksError(f"{path} is in use by another test acquirer") from problem
        except OSError as problem:
            raise BooksError(f"{path} cannot be opened: {problem.strerror}") from problem

    def append(self, entries: Iterable[Entry]) -> None:
        """Write entries, which readers see at once. Raises `OSError`; then do not write again."""
        lines = map(msgspec.json.encode, entries)
        data = b"".join([b"%08x %s\n" % (zlib.crc32(line), line) for line in lines])
        while data:
            data = data[os.write(self._descriptor, data) :]

    def sync(self) -> None:
        """Make everything written so far durable. Any thread may call it. Raises `OSError`."""
        os.fdatasync(self._descriptor)

    def close(self) -> None:
        """Close and unlock the books."""
        os.close(self._descriptor)


def _parse_lines(file: BinaryIO, path: Path) -> Iterator[Entry]:
    """Yield the entry of each complete line. Raises `BooksError` at a damaged one."""
    after = f" after byte {start}" if (start := file.tell()) else ""
    for number, line in enumerate(file, 1):
        if not line.endswith(b"\n"):
            return
        content = line[9:-1]
        if line[:9] != b"%08x " % zlib.crc32(content):
            raise BooksError(f"{path}: line {number}{after} is damaged")
        try:
            yield _decode_entry(content)
        except msgspec.MsgspecError as problem:
            raise BooksError(f"{path}: line {number}{after}: {problem}") from problem


def find_end(folder: Path) -> int:
    """Return the offset at which the books' next entry will begin. Raises `BooksError`."""
    path = folder / BOOKS_FILE
    try:
        with path.open("rb") as file:
            tail = file.seek(max(0, path.stat().st_size - _TAIL_BYTES))
            return tail + file.read().rfind(b"\n") + 1
    except OSError as problem:
        raise BooksError(f"{path} cannot be read: {problem.strerror}") from problem


def iterate_entries(folder: Path, from_byte: int = 0) -> Iterator[Entry]:
    """Yield a test acquirer's entries in order, whether or not it runs. Raises `BooksError`.

    `from_byte` is an earlier result of `find_end`.
    """
    path = folder / BOOKS_FILE
    try:
        with path.open("rb") as file:
            file.seek(from_byte)
            yield from _parse_lines(file, path)
    except OSError as problem:
        raise BooksError(f"{path} cannot be read: {problem.strerror}") from problem


def write_daily_file(
    folder: Path, out: Path, business_date: int | None = None, *, from_byte: int = 0
) -> int:
    """Write the entries of one business date, or of all, as CSV. Return the number of rows.

    `out` appears only when it is complete. Raises `BooksError` or `OSError`.
    """
    rows = 0
    with open_atomically(out, PRIVATE) as file:
        writer = csv.writer(codecs.getwriter("utf-8")(file), lineterminator="\n")
        writer.writerow(DAILY_COLUMNS)
        for entry in iterate_entries(folder, from_byte):
            if business_date in (None, entry.business_date):
                *values, at_ms = msgspec.structs.astuple(entry)
                writer.writerow([*values, format_iso(at_ms)])
                rows += 1
    return rows
