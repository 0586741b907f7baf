"""The high-water record: the last acknowledged index and promise, stored outside SQLite (D5).

SQLite silently discards the tail of a corrupt write-ahead log. This record exposes such a loss, or
a restored older copy, at startup. Its two slots are written alternately, so a crash can only tear
one whose content was not yet acknowledged.

It also holds the shutdown state (`CLOSED`, `DOUBTED` or in use), and in a trailer after each slot
the format of the database's page checksums. Releases without page checksums ignore the trailer, and
invalidate it with their first write, which precedes any write of theirs to the database.
"""

import hashlib
import os
import struct
import zlib
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from node.storage import pages
from node.storage.errors import StoreDamaged, as_store_refused, check_format
from node.storage.faults import SYNC_DELAY, DiskFaults

SLOT_BYTES: Final = 4096
_MAGIC: Final = b"KESSAIHW"
FORMAT_VERSION: Final = 2
"""Raised with every change of a slot."""
_BODY: Final = struct.Struct(">8sIQ32sQQ32s16s")
_BODIES: Final = {1: struct.Struct(">8sIQ32sQQ32s"), FORMAT_VERSION: _BODY}
"""Readable formats. Format 1 has no state and reads as `DOUBTED`; the next writes replace it."""
_CRC: Final = struct.Struct(">I")
_TRAILER: Final = struct.Struct(">II")
"""The page checksum format, and a CRC over the slot's body and that number."""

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


class _Slot(msgspec.Struct, frozen=True):
    sequence: int
    mark: Mark
    state: State
    checksum_format: int


def in_use_state(database: Path) -> State:
    """Return the 16 bytes that are saved to mean "this database is open during this boot".

    Its first half identifies the `database` file and differs for a copy. Its second half identifies
    this boot of the machine. Raises `OSError`.
    """
    file = f"{os.statvfs(database).f_fsid} {database.stat().st_ino}"
    # The prefix makes a release without page checksums replace this state, and so the trailer.
    boot = f"checksums {_BOOT_ID.read_text()}"
    return b"".join(hashlib.sha256(s.encode()).digest()[:8] for s in (file, boot))


def is_from_earlier_boot(state: State, database: Path) -> bool:
    """Whether the saved `state` shows that the machine rebooted while this database was open."""
    now = in_use_state(database)
    return state[:8] == now[:8] and state != now


class HighWater:
    """Reads and durably updates the high-water file, which detects lost writes (D5)."""

    def __init__(self, file: Path, faults: DiskFaults) -> None:
        """Open and verify the high-water file.

        Raises `StoreRefused` if neither slot is readable.
        """
        self._faults = faults
        self.file = file
        with as_store_refused(file, "cannot be read"):
            if not file.exists():
                raise StoreDamaged(
                    "the high-water record is missing: cannot verify the acknowledged entries"
                )
            # O_DSYNC: a write returns when it is on the disk, in one call instead of two.
            self._descriptor = os.open(file, os.O_RDWR | os.O_DSYNC | os.O_CLOEXEC)
            try:
                self._slot, self.note = self._read()
            except BaseException:
                os.close(self._descriptor)
                raise

    @property
    def mark(self) -> Mark:
        """Return the last saved epoch and log end; a database behind them has lost writes."""
        return self._slot.mark

    @property
    def state(self) -> State:
        """Return the recorded shutdown state: whether the store was closed, in use or in doubt."""
        return self._slot.state

    @property
    def checksum_format(self) -> int:
        """The format of the database's page checksums, or 0 if they are absent or outdated."""
        return self._slot.checksum_format

    def record_mark(self, promised: int, index: int, chain: bytes) -> None:
        """Durably record the promised epoch and log position, if changed. Raises `OSError`."""
        self._write_slot(replace(self._slot, mark=Mark(self.mark.disk_id, promised, index, chain)))

    def record_state(self, state: State) -> None:
        """Durably save whether the database is open, cleanly closed or in need of a full check.

        Raises `OSError`.
        """
        self._write_slot(replace(self._slot, state=state))

    def record_checksums(self, state: State) -> None:
        """Durably record that every page now has a valid checksum. Raises `OSError`."""
        self._write_slot(replace(self._slot, state=state, checksum_format=pages.FORMAT_VERSION))

    def close(self) -> None:
        """Closes the file."""
        os.close(self._descriptor)

    def _write_slot(self, slot: _Slot) -> None:
        """Save a changed record to the high-water file, overwriting the older of its two copies."""
        if slot == self._slot:
            return
        slot = replace(slot, sequence=slot.sequence + 1)
        self._faults.before_write()
        self._faults.before_sync()
        SYNC_DELAY.wait()
        os.pwrite(self._descriptor, _encode_slot(slot), slot.sequence % 2 * SLOT_BYTES)
        self._slot = slot

    def _read(self) -> tuple[_Slot, str]:
        """Read the high-water file's newest valid slot, with a warning if the other is invalid."""
        content = os.pread(self._descriptor, 2 * SLOT_BYTES, 0)
        slots = [_decode_slot(content[at : at + SLOT_BYTES]) for at in (0, SLOT_BYTES)]
        found = [slot for slot in slots if slot is not None]
        if not found:
            is_ours = content.startswith(_MAGIC) and len(content) == 2 * SLOT_BYTES
            if is_ours and _slot_format_version(content) not in _BODIES:
                check_format(_slot_format_version(content), FORMAT_VERSION)
            raise StoreDamaged("neither slot of the high-water record has a valid checksum")
        newest = max(found, key=lambda slot: slot.sequence)
        if newest.checksum_format:
            check_format(newest.checksum_format, pages.FORMAT_VERSION)
        if len(found) == 2:
            return newest, ""
        # What the unreadable slot said of the state may have been newer.
        return replace(newest, state=DOUBTED), (
            f"{self.file}: slot {slots.index(None)} of the high-water record is unreadable; "
            f"the other one confirms index {newest.mark.index}"
        )


def create(file: Path, mark: Mark, state: State = DOUBTED, *, has_checksums: bool = True) -> None:
    """Create and sync the file that keeps a copy of the log's end, to detect lost writes.

    This is the high-water file, with `mark` in both slots.
    """
    descriptor = os.open(file, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    try:
        for sequence in (0, 1):
            slot = _Slot(sequence, mark, state, pages.FORMAT_VERSION if has_checksums else 0)
            os.pwrite(
                descriptor, _encode_slot(slot).ljust(SLOT_BYTES, b"\0"), sequence * SLOT_BYTES
            )
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def _encode_slot(slot: _Slot) -> bytes:
    """Serialise a record of the disk id, epoch, log end and shutdown state, with checksums."""
    mark = slot.mark
    fields = (mark.disk_id.encode(), mark.promised, mark.index, mark.hash)
    body = _BODY.pack(_MAGIC, FORMAT_VERSION, slot.sequence, *fields, slot.state)
    return body + _CRC.pack(zlib.crc32(body)) + _encode_trailer(body, slot.checksum_format)


def _encode_trailer(body: bytes, checksum_format: int) -> bytes:
    """Return the last bytes of a high-water record: the page checksum format and a CRC."""
    return _TRAILER.pack(checksum_format, zlib.crc32(body + _CRC.pack(checksum_format)))


def _slot_format_version(slot: bytes) -> int:
    """Read the format version from an encoded record of the high-water file."""
    return int.from_bytes(slot[8:12], "big")


def _decode_slot(slot: bytes) -> _Slot | None:
    """Decode one slot of the high-water file; return None if it is corrupt or in another format."""
    layout = _BODIES.get(_slot_format_version(slot))
    if layout is None or len(slot) < layout.size + _CRC.size or not slot.startswith(_MAGIC):
        return None
    body = slot[: layout.size]
    if zlib.crc32(body) != _CRC.unpack_from(slot, layout.size)[0]:
        return None
    _, _, sequence, disk_id, promised, index, chain, *state = layout.unpack(body)
    mark = Mark(disk_id.rstrip(b"\0").decode(), promised, index, chain)
    trailer = slot[layout.size + _CRC.size :][: _TRAILER.size]
    checksum_format = int.from_bytes(trailer[:4], "big")
    if trailer != _encode_trailer(body, checksum_format):
        checksum_format = 0
    return _Slot(sequence, mark, state[0] if state else DOUBTED, checksum_format)
