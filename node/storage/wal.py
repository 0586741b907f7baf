"""Verifies the frames of SQLite's write-ahead log (https://sqlite.org/fileformat.html#walformat).

SQLite checks a frame's checksum only when it recovers after a crash, and then silently drops
everything from the first mismatch on. At any other time it serves a damaged frame, and a checkpoint
copies it into the database under a new, valid page checksum.
"""

import os
import struct
from typing import Final

import apsw

from node.storage.errors import StoreDamaged
from node.storage.pages import PAGE_BYTES, ReadPage, find_mismatches

_HEADER_BYTES: Final = 32
_FRAME_HEADER_BYTES: Final = 24
_FRAME_BYTES: Final = _FRAME_HEADER_BYTES + PAGE_BYTES
_LITTLE_ENDIAN_MAGIC: Final = bytes.fromhex("377f0682")

# Positions in a frame's header.
_PAGE_NUMBER: Final = slice(0, 4)
_COMMIT: Final = slice(4, 8)
_SALT: Final = slice(8, 16)

_BLOCK_BYTES: Final = 2 * PAGE_BYTES
_CHUNK_FRAMES: Final = 32
"""Frames verified at once. Larger buffers cost page faults, and each chunk releases the GIL."""

_STORED: Final = struct.Struct(">II")
_WORDS: Final = struct.Struct("<II")


def frame_counts(connection: apsw.Connection) -> tuple[int, int]:
    """Return how many write-ahead log frames are committed, and how many are checkpointed."""
    ((_, committed, copied),) = connection.execute("PRAGMA wal_checkpoint(NOOP)")
    return max(0, committed), max(0, copied)


class WriteAheadLog:
    """Read access to a database's write-ahead log, for any thread. Methods raise `OSError`.

    The `connection` of a method is the calling thread's connection to that database.
    """

    def __init__(self, connection: apsw.Connection) -> None:
        self._descriptor = os.open(connection.filename_wal, os.O_RDONLY | os.O_CLOEXEC)

    def close(self) -> None:
        """Close the file."""
        os.close(self._descriptor)

    def check_frames(self, connection: apsw.Connection, after: int, last: int) -> None:
        """Verify the frames after number `after`, up to `last`. Raises `StoreDamaged`.

        No other thread may restart the write-ahead log meanwhile.
        """
        if after < last and not self._frames_are_valid(
            connection, self._read_header(), after, last
        ):
            raise StoreDamaged("write-ahead log: the checksum of a frame does not match")

    def check_committed(self, connection: apsw.Connection) -> None:
        """Verify all committed frames while another thread writes. Raises `StoreDamaged`."""
        header = self._read_header()
        try:
            self.check_frames(connection, 0, frame_counts(connection)[0])
        except StoreDamaged:
            # A writer that reuses the file resets the count first, and then replaces the header.
            if frame_counts(connection)[0] and self._read_header() == header:
                raise

    def has_broken_tail(self, connection: apsw.Connection) -> bool:
        """Whether SQLite's recovery may have dropped a complete transaction.

        If a checkpoint had already copied it, the database is now a mix of old and new pages.
        """
        header = self._read_header()
        number, _ = frame_counts(connection)
        while frame := self._read_at_frame(number, _FRAME_HEADER_BYTES):
            salt = frame[_SALT]
            if salt[:4] != header[16:20] and salt[4:] != header[20:24]:
                break  # left over from an earlier use of the file
            if any(frame[_COMMIT]):
                return True
            number += 1
        return False

    def page_numbers(self, connection: apsw.Connection) -> set[int]:
        """Return the numbers of the database pages that have changes in the write-ahead log.

        A checkpoint would overwrite them. No other thread may write meanwhile.
        """
        return set(map(self._page_number, range(frame_counts(connection)[0])))

    def overlay(self, connection: apsw.Connection, read_file: ReadPage) -> ReadPage:
        """Return a reader of pages that prefers the frames that have not been checkpointed.

        A checkpoint that a reader holds back leaves the file itself inconsistent. The result may be
        wrong if another checkpoint follows.
        """
        committed, copied = frame_counts(connection)
        frames = {self._page_number(frame): frame for frame in range(copied, committed)}

        def read_page(number: int) -> bytes:
            """Read the newest version of a page."""
            if number not in frames:
                return read_file(number)
            return self._read_at_frame(frames[number], _FRAME_BYTES)[_FRAME_HEADER_BYTES:]

        return read_page

    def _page_number(self, frame: int) -> int:
        """Return the number of the page that a frame holds."""
        return int.from_bytes(self._read_at_frame(frame, _FRAME_HEADER_BYTES)[_PAGE_NUMBER], "big")

    def _read_header(self) -> bytes:
        """Read the header bytes of SQLite's write-ahead log file."""
        return os.pread(self._descriptor, _HEADER_BYTES, 0)

    def _read_at_frame(self, after: int, size: int) -> bytes:
        """Read `size` bytes of the file, starting after the first `after` frames."""
        return os.pread(self._descriptor, size, _HEADER_BYTES + after * _FRAME_BYTES)

    def _frames_are_valid(
        self, connection: apsw.Connection, header: bytes, after: int, last: int
    ) -> bool:
        """Whether the frames after number `after`, up to `last`, match the salt and checksums."""
        if len(header) < _HEADER_BYTES or not header.startswith(_LITTLE_ENDIAN_MAGIC):
            return False
        salt = header[16:24]
        blocks = [_checksum_block(bytes(8), header[:24], b"", header[24:])]
        checksum = (
            self._read_at_frame(after - 1, _FRAME_HEADER_BYTES)[16:] if after else header[24:]
        )
        for first in range(after, last, _CHUNK_FRAMES):
            size = min(_CHUNK_FRAMES, last - first) * _FRAME_BYTES
            chunk = self._read_at_frame(first, size)
            if len(chunk) < size:
                return False
            for at in range(0, size, _FRAME_BYTES):
                if chunk[at + 8 : at + 16] != salt:
                    return False
                before, checksum = checksum, chunk[at + 16 : at + 24]
                page = chunk[at + _FRAME_HEADER_BYTES : at + _FRAME_BYTES]
                blocks.append(_checksum_block(before, chunk[at : at + 8], page, checksum))
            if find_mismatches(connection, blocks):
                return False
            blocks = []
        return True


def _checksum_block(before: bytes, header: bytes, page: bytes, after: bytes) -> bytes:
    """Return a write-ahead log frame laid out like a database page, to verify its checksum.

    The result is a block for `find_mismatches`.

    Pages and frames use the same running checksum, so SQLite can do the arithmetic: leading zeros
    keep it at zero, and the next two words set it to `before`.
    """
    first, second = _STORED.unpack(before)
    start = _WORDS.pack(first, (second - first) % 2**32)
    end = _WORDS.pack(*_STORED.unpack(after))
    return b"".join((start, header, page, end)).rjust(_BLOCK_BYTES, b"\0")
