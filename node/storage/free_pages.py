"""Returns the database's free pages to the file system, by punching holes in its file.

SQLite never uses the content of a leaf of its freelist (https://sqlite.org/fileformat.html), and a
page of zeros has a valid checksum. A hole therefore needs no transaction and no new format, and a
crash may undo it or not. The file keeps its length.

The work runs beside the writer, inside a view that was opened when the write-ahead log was fully
checkpointed. No older reader exists then, in any process: it would have held the checkpoint back.
No checkpoint changes the file until the view closes, so a page that the writer reuses meanwhile is
only in the write-ahead log.
"""

import ctypes
import os
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from itertools import groupby
from pathlib import Path
from typing import Final

import apsw

from node.storage.errors import StoreDamaged
from node.storage.pages import PAGE_BYTES, find_mismatches, walk_freelist
from node.storage.snapshot import ReadView
from node.storage.space import Space, unreturned_bytes

KEPT_BYTES: Final = 8 * 1024 * 1024
KEPT_SHARE: Final = 0.05
"""Free pages are kept up to `KEPT_BYTES` or this share of the data, whichever is more.

Routine pruning and retention free less than that, and new payments soon reuse it.
"""

SLICE_S: Final = 0.5
"""How long holes are punched within one view."""

SLICE_TRUNKS_MIN: Final = 4
"""The writer changes the first trunk between slices, so even a slow slice must get beyond it."""

_PUNCH_HOLE_KEEP_SIZE: Final = 0x03
_fallocate: Final = ctypes.CDLL(None).fallocate
_fallocate.argtypes = (ctypes.c_int, ctypes.c_int, ctypes.c_int64, ctypes.c_int64)


def punch_hole(descriptor: int, offset: int, size: int) -> bool:
    """Free a range of a file, which then reads as zeros. Return whether the file system did."""
    return not _fallocate(descriptor, _PUNCH_HOLE_KEEP_SIZE, offset, size)


def can_punch_holes(folder: Path) -> bool:
    """Test whether the file system of `folder` supports holes."""
    try:
        with tempfile.TemporaryFile(dir=folder) as file:
            return punch_hole(file.fileno(), 0, PAGE_BYTES)
    except OSError:
        return False


class FreePages:
    """Walks the freelist of a database with page checksums in passes, one slice at a time.

    Close it only after this process's connections to the database, as for `PageReader`.
    """

    def __init__(self, file: Path) -> None:
        """Open the file for writing. Raises `OSError`."""
        self._descriptor = os.open(file, os.O_RDWR | os.O_CLOEXEC)
        self._finished_trunks: set[int] = set()  # the hashes of those done in the current pass
        self._unreturnable_bytes = 0  # what the last pass left: trunks, and parts of large blocks
        self._pass_version = 0
        self._erased_version = 0

    def close(self) -> None:
        """Close the file."""
        os.close(self._descriptor)

    def is_due(self, space: Space, *, must_erase: bool) -> bool:
        """Whether `return_slice` has work. `must_erase` asks for one whole pass per installation.

        An installation frees the old ledger's pages without overwriting them. The first pass after
        a start is whole too, because a crash may have interrupted one.
        """
        self._unreturnable_bytes = min(self._unreturnable_bytes, space.unreturned_bytes)
        kept_bytes = max(KEPT_BYTES, KEPT_SHARE * (space.ledger_bytes + space.log_bytes))
        return (
            bool(self._finished_trunks)
            or space.unreturned_bytes - self._unreturnable_bytes > kept_bytes
            or (must_erase and space.schema_version != self._erased_version)
        )

    def return_slice(self, view: ReadView, check_open: Callable[[], None]) -> None:
        """Continue the pass within `view`. Raises `StoreDamaged`, `OSError`, `SnapshotFailed`.

        `check_open` raises when the store is being closed. A later slice repeats a refused hole.
        """
        connection = view.connection
        version = connection.pragma("schema_version")
        if version != self._pass_version:
            self._pass_version = version
            self._finished_trunks.clear()
        spent_s = 0.0
        least_trunks = len(self._finished_trunks) + SLICE_TRUNKS_MIN
        for trunk, leaves in walk_freelist(lambda number: self._read_page(connection, number)):
            check_open()
            view.check_cancelled()
            if hash(trunk) in self._finished_trunks:
                continue
            if spent_s > SLICE_S and len(self._finished_trunks) >= least_trunks:
                return
            started = time.monotonic()
            if not self._punch_pages(leaves):
                return
            self._finished_trunks.add(hash(trunk))
            time.sleep(time.monotonic() - started)  # leaves the disk to payments half of the time
            spent_s += time.monotonic() - started
            left_bytes = unreturned_bytes(connection) - self._unreturnable_bytes
            if version == self._erased_version and left_bytes < KEPT_BYTES / 8:
                break  # newly freed pages come first, so the others are holes already
        else:
            self._unreturnable_bytes = unreturned_bytes(connection)
            self._erased_version = version
        self._finished_trunks.clear()

    def _read_page(self, connection: apsw.Connection, number: int) -> bytes:
        """Read and verify a page, because a damaged freelist could name pages that are in use."""
        page = os.pread(self._descriptor, PAGE_BYTES, (number - 1) * PAGE_BYTES)
        if len(page) != PAGE_BYTES or find_mismatches(connection, [page]):
            raise StoreDamaged(f"the checksum of page {number} does not match")
        return page

    def _punch_pages(self, numbers: Sequence[int]) -> bool:
        """Turn pages into holes, and return whether the file system did."""
        for first, count in _find_runs(numbers):
            if not punch_hole(self._descriptor, (first - 1) * PAGE_BYTES, count * PAGE_BYTES):
                return False
        os.fsync(self._descriptor)  # otherwise the log's next sync would commit all of the holes
        return True


def _find_runs(numbers: Sequence[int]) -> Iterator[tuple[int, int]]:
    """Yield the first number and the length of each run of consecutive numbers."""
    for _, group in groupby(enumerate(sorted(numbers)), key=lambda pair: pair[1] - pair[0]):
        run = [number for _, number in group]
        yield run[0], len(run)
