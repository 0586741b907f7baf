"""Hash-chained log entries and the in-memory tail of the log."""

import hashlib
from collections.abc import Iterable, Sequence
from typing import Annotated, Final

import msgspec

Count = Annotated[int, msgspec.Meta(ge=0)]
"""An index, an epoch, a revision: none is below 0."""

GENESIS_HASH: Final = bytes(32)
"""The chain hash "before" entry 1."""

EPOCH_START: Final = b""
"""The payload of the entry a new leader appends first (T6): it settles nothing."""


class Entry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One entry of the replicated log. `hash` chains it to all earlier entries."""

    index: Count
    epoch: Count
    payload: bytes
    hash: bytes


BEGINNING: Final = Entry(0, 0, b"", GENESIS_HASH)
"""What entry 1 follows."""


def chain_hash(previous: bytes, index: int, epoch: int, payload: bytes) -> bytes:
    """Compute the SHA-256 hash that chains a log entry to the previous entry.

    It covers the previous hash, index and epoch (8 bytes each, big-endian), and payload bytes.
    """
    return hashlib.sha256(
        previous + index.to_bytes(8, "big") + epoch.to_bytes(8, "big") + payload
    ).digest()


class Log:
    """The in-memory tail of the replicated log: entries `base_index + 1 .. last_index`.

    The base is the last entry below that window; everything at or below it is applied and on disk.
    Truncation never reaches it. `last` is the last entry, or the base if no entry follows it.
    """

    __slots__ = ("_entries", "base_index", "last", "last_index")

    def __init__(self, base: Entry, entries: Iterable[Entry] = ()) -> None:
        """Create an in-memory log of `entries` after the entry `base`, which needs no payload."""
        self._entries = [base, *entries]
        self._update_ends()

    def _update_ends(self) -> None:
        """Follow a change of the entries. As properties, these would slow down every step."""
        self.base_index: int = self._entries[0].index
        self.last: Entry = self._entries[-1]
        self.last_index: int = self.last.index

    def holds(self, index: int) -> bool:
        """Whether the entry at `index` is in memory, including the base entry."""
        return self.base_index <= index <= self.last_index

    def at(self, index: int) -> Entry:
        """The entry at `index`. Raises `IndexError` where the log does not hold it."""
        if not self.holds(index):
            raise IndexError(f"entry {index} is not in memory ({self.base_index}..)")
        return self._entries[index - self.base_index]

    def matches(self, index: int, epoch: int, chain: bytes) -> bool:
        """Whether the entry at `index` has this epoch and hash, so all earlier ones match too."""
        if not self.holds(index):
            return False
        entry = self.at(index)
        return entry.epoch == epoch and entry.hash == chain

    def matching_prefix_length(self, entries: Sequence[Entry]) -> int:
        """The number of leading `entries` that the log already contains."""
        count = 0
        while (
            count < len(entries)
            and self.holds(entries[count].index)
            and self.at(entries[count].index).hash == entries[count].hash
        ):
            count += 1
        return count

    def between(self, first: int, last: int) -> Sequence[Entry]:
        """Return the in-memory log entries in an inclusive index range, which may be empty.

        All of them must be in memory.
        """
        return self._entries[first - self.base_index : last - self.base_index + 1]

    def from_index(self, first: int, max_bytes: int) -> tuple[Entry, ...]:
        """Return the entries from index `first` on, up to `max_bytes` of payload.

        At least one entry is returned if there is one.
        """
        taken: list[Entry] = []
        size = 0
        for position in range(first - self.base_index, len(self._entries)):
            entry = self._entries[position]
            size += len(entry.payload)
            if taken and size > max_bytes:
                break
            taken.append(entry)
        return tuple(taken)

    def append_new(self, epoch: int, payload: bytes) -> Entry:
        """Create, append and return the next hash-chained entry. Only a leader calls this."""
        last = self.last
        index = last.index + 1
        entry = Entry(index, epoch, payload, chain_hash(last.hash, index, epoch, payload))
        self._entries.append(entry)
        self._update_ends()
        return entry

    def extend(self, entries: Iterable[Entry]) -> None:
        """Append entries that continue the log; the caller has checked index and chain."""
        self._entries.extend(entries)
        self._update_ends()

    def truncate_after(self, index: int) -> None:
        """Drop every entry above `index`, which must not be below `base_index`."""
        del self._entries[index - self.base_index + 1 :]
        self._update_ends()

    def trim(self, index: int) -> None:
        """Forget entries up to `index` in memory; they stay on disk. `index` becomes the base."""
        del self._entries[: max(0, index - self.base_index)]
        self._update_ends()


def is_chain(previous_index: int, previous_hash: bytes, entries: Iterable[Entry]) -> bool:
    """Whether `entries` continue the hash chain from the entry at `previous_index`."""
    index, chain = previous_index, previous_hash
    for entry in entries:
        index += 1
        if entry.index != index or entry.hash != chain_hash(
            chain, index, entry.epoch, entry.payload
        ):
            return False
        chain = entry.hash
    return True
