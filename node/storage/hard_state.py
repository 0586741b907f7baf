"""The high-water record: the last acknowledged index and promise, stored outside SQLite (D5).

SQLite silently discards the tail of a corrupt write-ahead log. This record exposes such a loss, or
a restored older copy, at startup. Its two slots are written alternately, so a crash can only tear
one whose content was not yet acknowledged.

It also holds the shutdown state: `CLOSED`, `DOUBTED` or `in_use`.
"""

from __future__ import annotations

import hashlib
import os
import struct
import zlib
from pathlib import Path
from typing import Final

import msgspec

from node.storage.errors import StoreDamaged, check_format, refusing
from node.storage.faults import DiskFaults

SLOT_BYTES: Final = 4096
_MAGIC: Final = b"KESSAIHW"
FORMAT_VERSION: Final = 2
"""Raised with every change of a slot."""
_BODY: Final = struct.Struct(">8sIQ32sQQ32s16s")
_BODIES: Final = {1: struct.Struct(">8sIQ32sQQ32s"), FORMAT_VERSION: _BODY}
"""Readable formats. Format 1 has no state and reads as `DOUBTED`; the next writes replace it."""
_CRC: Final = struct.Struct(">I")

_BOOT_ID: Final = Path("/proc/sys/kernel/random/boot_id")

State = bytes
CLOSED: Final[State] = b"closed".ljust(16, b"\0")
"""The store was closed, and everything synced before."""
DOUBTED: Final[State] = bytes(16)
"""The store met an error, or was never used: all of it must be read before it is used."""


class Mark(msgspec.Struct, frozen=True):
    """A high-water mark: the promised epoch and log position that a disk must still have."""

    disk_id: str
    promised: int
    index: int
    hash: bytes


def in_use(database: Path) -> State:
    """The state of a disk that is open, or was when its process ended.

    Its first half identifies the `database` file and differs for a copy. Its second half identifies
    this boot of the machine. Raises `OSError`.
    """
    file = f"{os.statvfs(database).f_fsid} {database.stat().st_ino}"
    return b"".join(hashlib.sha256(s.encode()).digest()[:8] for s in (file, _BOOT_ID.read_text()))


def is_from_earlier_boot(state: State, database: Path) -> bool:
    """Whether `state` is `in_use` of this very file, from before the machine restarted."""
    now = in_use(database)
    return state[:8] == now[:8] and state != now


class HighWater:
    """Reads and durably updates the high-water file, which detects lost writes (D5)."""

    def __init__(self, file: Path, faults: DiskFaults) -> None:
        """Opens and checks. Raises `StoreRefused` when neither slot can be read."""
        self._faults = faults
        self.file = file
        with refusing(file, "cannot be read"):
            if not file.exists():
                raise StoreDamaged(
                    "the high-water record is missing: cannot verify the acknowledged entries"
                )
            # O_DSYNC: a write returns when it is on the disk, in one call instead of two.
            self._descriptor = os.open(file, os.O_RDWR | os.O_DSYNC | os.O_CLOEXEC)
            try:
                self._sequence, self.mark, self.state, self.note = self._read()
            except BaseException:
                os.close(self._descriptor)
                raise

    def cover(self, promised: int, index: int, chain: bytes) -> None:
        """Durably updates the mark if it has changed. Raises `OSError`."""
        self._write(Mark(self.mark.disk_id, promised, index, chain), self.state)

    def become(self, state: State) -> None:
        """Durably updates the shutdown state if it has changed. Raises `OSError`."""
        self._write(self.mark, state)

    def close(self) -> None:
        """Closes the file."""
        os.close(self._descriptor)

    def _write(self, mark: Mark, state: State) -> None:
        if (mark, state) == (self.mark, self.state):
            return
        sequence = self._sequence + 1
        self._faults.before_write()
        self._faults.before_sync()
        os.pwrite(self._descriptor, _encode(sequence, mark, state), sequence % 2 * SLOT_BYTES)
        self._sequence, self.mark, self.state = sequence, mark, state

    def _read(self) -> tuple[int, Mark, State, str]:
        """The newest valid slot, and a note when the other one is not valid."""
        content = os.pread(self._descriptor, 2 * SLOT_BYTES, 0)
        slots = [_decode(content[at : at + SLOT_BYTES]) for at in (0, SLOT_BYTES)]
        found = [slot for slot in slots if slot is not None]
        if not found:
            is_ours = content.startswith(_MAGIC) and len(content) == 2 * SLOT_BYTES
            if is_ours and _version(content) not in _BODIES:
                check_format(_version(content), FORMAT_VERSION)
            raise StoreDamaged("neither slot of the high-water record has a valid checksum")
        sequence, mark, state = max(found, key=lambda slot: slot[0])
        note = (
            ""
            if len(found) == 2
            else f"{self.file}: slot {slots.index(None)} of the high-water record is unreadable; "
            f"the other one confirms index {mark.index}"
        )
        # What the unreadable slot said of the state may have been newer.
        return sequence, mark, DOUBTED if note else state, note


def create(file: Path, mark: Mark, state: State = DOUBTED) -> None:
    """Writes a new record, both slots, synced."""
    descriptor = os.open(file, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    try:
        for sequence in (0, 1):
            slot = _encode(sequence, mark, state).ljust(SLOT_BYTES, b"\0")
            os.pwrite(descriptor, slot, sequence * SLOT_BYTES)
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def _encode(sequence: int, mark: Mark, state: State) -> bytes:
    disk_id = mark.disk_id.encode()
    body = _BODY.pack(
        _MAGIC, FORMAT_VERSION, sequence, disk_id, mark.promised, mark.index, mark.hash, state
    )
    return body + _CRC.pack(zlib.crc32(body))


def _version(slot: bytes) -> int:
    return int.from_bytes(slot[8:12], "big")


def _decode(slot: bytes) -> tuple[int, Mark, State] | None:
    """A slot's sequence, mark and state; None if it is corrupt or in an unknown format."""
    layout = _BODIES.get(_version(slot))
    if layout is None or len(slot) < layout.size + _CRC.size or not slot.startswith(_MAGIC):
        return None
    body = slot[: layout.size]
    if zlib.crc32(body) != _CRC.unpack_from(slot, layout.size)[0]:
        return None
    _, _, sequence, disk_id, promised, index, chain, *state = layout.unpack(body)
    mark = Mark(disk_id.rstrip(b"\0").decode(), promised, index, chain)
    return sequence, mark, state[0] if state else DOUBTED
