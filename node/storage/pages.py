"""Page checksums, which let a replica trust an index that says "no such row".

SQLite's checksum VFS stores a checksum in the last eight bytes of each page of a database that
reserves them, and verifies it on every read. It does not cover the write-ahead log: see `wal`.
"""

import errno
import mmap
import os
import struct
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from pathlib import Path
from typing import Final

import apsw
import apsw.sqlite_extra

FORMAT_VERSION: Final = 1
"""The format of the page checksums. The high-water record says which one a disk has."""

PAGE_BYTES: Final = 4096
CHECKSUM_BYTES: Final = 8
CHUNK_PAGES: Final = 256

ZERO_PAGE: Final = bytes(PAGE_BYTES)
"""Its checksum is valid. A page that was never written, or is a hole, reads like this."""

_LOCK_PAGE: Final = 2**30 // PAGE_BYTES + 1
"""SQLite reserves this page for file locks."""

PLAIN_VFS: Final = "unix"
"""For a database whose checksums may be outdated, because an earlier release wrote to it."""

ReadPage = Callable[[int], bytes]
"""Returns the page with this number, counted from 1; fewer bytes if it does not exist."""

_MISMATCHES: Final = (
    "SELECT group_concat(rowid - 1) FROM carray(?) WHERE NOT verify_checksum(value)"
)

# This makes it the default VFS of the process, so that no connection can write a page without its
# checksum. It leaves other databases unchanged.
with closing(apsw.Connection(":memory:")) as _loader:
    apsw.sqlite_extra.load(_loader, "cksumvfs")


def reserve_checksums(connection: apsw.Connection) -> None:
    """Reserve space for a checksum in each page of a new, empty SQLite database.

    Keep its first transaction small: pages that are written before the header get no checksum.
    """
    connection.reserve_bytes("main", CHECKSUM_BYTES)


def has_checksums(connection: apsw.Connection) -> bool:
    """Whether the connection verifies the pages that it reads."""
    return bool(connection.pragma("checksum_verification") == "1")


def find_mismatches(connection: apsw.Connection, blocks: Sequence[bytes]) -> list[int]:
    """Return the list positions of the page-sized byte blocks whose checksum is wrong.

    A block ends with the checksum of its other bytes.

    Each block's size must be a power of two from 512 to 65,536. The GIL is released once.
    """
    if not blocks:
        return []
    ((found,),) = connection.execute(_MISMATCHES, (apsw.carray(tuple(blocks)),)).fetchall()
    return [int(position) for position in str(found).split(",")] if found else []


class PageReader:
    """Reads a database's pages from the device, bypassing the kernel's cache where possible.

    Close it only after this process's connections to the database: closing any descriptor of a
    file releases all of the process's POSIX locks on it, including SQLite's.
    """

    def __init__(self, file: Path) -> None:
        """Open a database file for reading, with direct I/O if available. Raises `OSError`."""
        flags = os.O_RDONLY | os.O_CLOEXEC
        try:
            self._descriptor = os.open(file, flags | os.O_DIRECT)
        except OSError as problem:
            if problem.errno != errno.EINVAL:  # the file system has no direct I/O
                raise
            self._descriptor = os.open(file, flags)
        self._buffer = mmap.mmap(-1, CHUNK_PAGES * PAGE_BYTES)  # aligned, as direct I/O requires

    def read(self, first: int, count: int = CHUNK_PAGES) -> list[bytes]:
        """Read up to `count` database pages from 0-based page `first`. Raises `OSError`."""
        with memoryview(self._buffer)[: count * PAGE_BYTES] as buffer:
            size = os.preadv(self._descriptor, [buffer], first * PAGE_BYTES)
        ends = range(PAGE_BYTES, size + 1, PAGE_BYTES)
        return [self._buffer[end - PAGE_BYTES : end] for end in ends]

    def read_page(self, number: int) -> bytes:
        """Read one page, as a `ReadPage`. Raises `OSError`."""
        return b"".join(self.read(number - 1, 1))

    def close(self) -> None:
        """Close the file."""
        self._buffer.close()
        os.close(self._descriptor)


def select_used_pages(read_page: ReadPage, numbers: set[int]) -> set[int]:
    """Return the page `numbers` that are in use according to the file's header and freelist.

    The answer can be wrong during a checkpoint. Raises `OSError`.
    """
    (page_count,) = struct.unpack_from(">I", read_page(1).ljust(PAGE_BYTES, b"\0"), 28)
    used = {number for number in numbers if number <= page_count and number != _LOCK_PAGE}
    for _, leaves in walk_freelist(read_page):
        used.difference_update(leaves)
        if not used:
            break
    return used


def walk_freelist(read_page: ReadPage) -> Iterator[tuple[bytes, Sequence[int]]]:
    """Yield each trunk page of the freelist with the numbers of its leaves, the newest first."""
    (trunk,) = struct.unpack_from(">I", read_page(1).ljust(PAGE_BYTES, b"\0"), 32)
    visited = set()
    while trunk and trunk not in visited and len(page := read_page(trunk)) == PAGE_BYTES:
        visited.add(trunk)
        trunk, count, *leaves = struct.unpack(f">{PAGE_BYTES // 4}I", page)
        yield page, leaves[:count]
