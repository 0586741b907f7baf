"""A simulated disk that can lose writes, fill up, hang, fail, ignore fsync or corrupt its data."""

import errno
import random
import zlib
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import msgspec

from coordinator.configuration import ReplicaId
from loadtest.verification.simulator.events import EventKind, EventSink
from loadtest.verification.simulator.loop import Timeline
from loadtest.verification.simulator.plan import DiskProfile
from node.ledger.tables import MemoryStorage, Table
from node.replication.interface import Install
from node.replication.log import BEGINNING, GENESIS_HASH, Entry
from node.storage import SnapshotFile
from node.storage.errors import StoreDamaged
from node.storage.hard_state import Mark
from node.storage.ledger_tables import Changes
from node.storage.log_table import newest_stamp
from node.storage.schema import Meta
from node.storage.snapshot import meta_after_install
from node.storage.transaction_plan import TransactionPlan

_PAGES_PER_TABLE: Final = 8
_STEADY: Final = DiskProfile(stall=0.0)


class PagedRows(MemoryStorage):
    """Ledger rows on pages with checksums. A key's hash selects its page.

    A lookup on the `damaged_page` fails, whether or not the row exists. `scan` still returns the
    true rows, for the checkers.
    """

    damaged_page: tuple[Table, int] | None = None

    def get(self, table: Table, keys: Collection[str]) -> dict[str, bytes]:
        """Return the rows for `keys`. Raises `StoreDamaged` if one is on the damaged page."""
        if self.damaged_page is not None and any(
            (table, zlib.crc32(key.encode()) % _PAGES_PER_TABLE) == self.damaged_page
            for key in keys
        ):
            self.verify()
        return super().get(table, keys)

    def verify(self) -> None:
        """Raise `StoreDamaged` if a page of ledger rows is damaged."""
        if self.damaged_page is not None:
            raise StoreDamaged("the checksum of a page does not match")


@dataclass(frozen=True, slots=True)
class SnapshotContents:
    """The metadata and ledger rows in a simulated snapshot file.

    `entries`, the log up to the snapshot, exists only for the invariant checker.
    """

    meta: Meta
    rows: MemoryStorage
    entries: tuple[Entry, ...]


class SimSnapshot(SnapshotFile, frozen=True, kw_only=True):
    """A snapshot file on a simulated disk, with its contents held in memory."""

    contents: SnapshotContents


class SimDisk:
    """A simulated disk: one replica's durable state, which survives process restarts.

    `entries` is the log from index 1. Pruned entries are kept for the invariant checker but hidden
    from the node. `rows` is the ledger at `meta.applied_index`, `mark` the high-water record, and
    `parts` the downloaded snapshots. `flipped` has the corrupt entries that the node reads in place
    of the true ones, by index.
    """

    def __init__(
        self, name: str, disk_id: str, timeline: Timeline, rng: random.Random, emit: EventSink
    ) -> None:
        self.name = name
        self.disk_id = disk_id
        self.replica = ReplicaId(name, disk_id)
        self.meta = Meta(disk_id)
        self.entries: list[Entry] = []
        self.rows = PagedRows()
        self.flipped: dict[int, Entry] = {}
        self.was_corrupted = False
        self.mark = Mark(disk_id, 0, 0, GENESIS_HASH)
        self.parts: dict[Path, SnapshotContents] = {}
        self.commits = 0
        self.commit_seconds = 0.0
        self.is_full = False
        self.log_capacity_bytes: int | None = None
        """The space that the node is told it has for its log. Only `fill` makes writes fail."""
        self.slow_ms = 0.0
        """How much longer each sync takes."""
        self.is_hanging = False
        """Whether every sync blocks."""
        self.ignored_fsync = False
        """Whether this disk has ever ignored fsync."""
        self.log_before_rollback: list[Entry] = []
        self.last_requested = 0
        """The number of the last requested write. Writes up to `landed` are on disk, and those up
        to `vouched` are covered by the high-water record."""
        self.landed = self.vouched = 0
        self.began_ms = timeline.now
        self._rng = rng
        self._emit = emit
        self._syncing: list[Callable[[], None]] = []  # one for each thread that waits
        self._failing = False
        self._unreadable = False
        self.is_steady = False
        """Whether syncs take the usual time without stalls, whatever their profile says."""
        self._before: tuple[Meta, list[Entry], PagedRows, dict[Path, SnapshotContents]] | None = (
            None
        )
        """The state that a crash reverts to while fsync is being ignored."""

    # -- inspection --------------------------------------------------------------------------------

    @property
    def promised(self) -> int:
        """Return the highest leader epoch that this disk records a promise for."""
        return self.meta.promised

    @property
    def syncs(self) -> int:
        """Return the number of syncs, each of which this disk counts as a commit."""
        return self.commits

    @property
    def last_index(self) -> int:
        """Return the index of the last log entry on this disk."""
        return len(self.entries)

    def entry_at(self, index: int) -> Entry:
        """Return the log entry at `index`, or the placeholder `BEGINNING` for index 0."""
        return self.entries[index - 1] if index else BEGINNING

    def log_after(self, index: int) -> Iterator[Entry]:
        """Return the unpruned entries after `index` as the node reads them, corrupt or not."""
        # Hide pruned entries from the node.
        entries = self.entries[max(index, self.meta.prune_index) :]
        return iter([self.flipped.get(entry.index, entry) for entry in entries])

    @property
    def is_damaged(self) -> bool:
        """Whether any data that the node can still read is corrupt."""
        in_log = any(index > self.meta.prune_index for index in self.flipped)
        return in_log or self.rows.damaged_page is not None

    def check_readable(self) -> None:
        """Raises `OSError` (EIO) where the disk cannot be read."""
        if self._unreadable:
            self._unreadable = False
            raise self._io_error()

    # -- writes ------------------------------------------------------------------------------------

    def begin_sync(self, effect: Callable[[], None], profile: DiskProfile) -> float:
        """Start a simulated fsync of a pending write, and return its duration in seconds.

        The sync will apply `effect`.
        """
        self._syncing.append(effect)
        rng = self._rng
        if self.is_steady:
            profile = _STEADY
        if rng.random() < profile.stall:
            ms = rng.uniform(profile.max_ms, profile.stall_ms)
        else:
            ms = rng.uniform(profile.min_ms, profile.max_ms)
        seconds = (ms + self.slow_ms) / 1000
        self.commits += 1
        self.commit_seconds += seconds
        return seconds

    def finish_sync(self, effect: Callable[[], None]) -> None:
        """Complete a sync. Raises `OSError`, after which the write may or may not be durable."""
        self._syncing.remove(effect)
        try:
            self._check_writable()
        except OSError as problem:
            if problem.errno == errno.EIO and self._rng.random() < 0.5:
                effect()
            raise
        effect()

    def set_high_water(self, promised: int, index: int, chain: bytes) -> None:
        """Record the promised epoch and the log's end, so that lost writes can be detected.

        This is the high-water record.
        """
        self.mark = Mark(self.disk_id, promised, index, chain)

    def commit(self, plan: TransactionPlan) -> None:
        """Apply one write transaction: truncate the log, append entries and update metadata."""
        if plan.cut is not None:
            del self.entries[plan.cut.index :]
            self._drop_flips_after(plan.cut.index)
        self.entries += plan.rows
        self.meta = plan.meta
        self.landed = plan.number or self.landed

    def flush(self, applied: int, changes: Changes) -> None:
        """Write the changed ledger rows and the applied index."""
        for table, changed in changes.items():
            self.rows.put(table, list(changed.items()))
        self.meta = msgspec.structs.replace(self.meta, applied_index=applied)

    def prune(self, to: int) -> None:
        """Mark the log as pruned up to index `to`."""
        self.meta = self.meta.with_prune_point(self.entry_at(to), self.stamp_at(to))

    def install(self, install: Install, file: Path) -> None:
        """Replace the log and ledger with a downloaded snapshot."""
        contents = self.parts.get(file)
        if contents is None:
            raise StoreDamaged(f"the snapshot fetched for index {install.offer.index} is not there")
        self.meta = meta_after_install(install, contents.meta, self.meta)
        self.entries = list(contents.entries)
        self.rows = PagedRows(contents.rows)
        self.flipped.clear()
        self.landed = install.number
        del self.parts[file]
        self._emit(EventKind.INSTALLED, self.name, f"index {install.offer.index}")

    def stamp_at(self, index: int) -> int:
        """Return the latest timestamp in the log at or before the entry `index` (rule C3)."""
        known = self.entries[self.meta.prune_index : index]
        return newest_stamp(reversed(known), self.meta.prune_stamp_ms)

    # -- faults ------------------------------------------------------------------------------------

    def crash(self) -> None:
        """Simulate power loss: each write being synced is either lost or applied in full.

        All writes since `ignore_fsync` are lost.
        """
        effects, self._syncing = self._syncing, []
        if self._before is not None:
            self.log_before_rollback = self.entries
            self.meta, self.entries, self.rows, self.parts = self._before
            self._before = None
            self.flipped.clear()  # the entries that they stood for may be gone
            self.landed = self.vouched
            self._emit(EventKind.VANISHED, self.name, "writes whose fsync was ignored")
        else:
            for effect in effects:
                if self._rng.random() < 0.5:
                    effect()
        requested, landed = self.last_requested - self.vouched, self.landed - self.vouched
        if requested and not landed:
            self._emit(EventKind.VANISHED, self.name, f"{requested} writes")
        elif landed < requested or not self._is_mark_current():
            self._emit(EventKind.TORN, self.name, f"{landed} of {requested} writes survived")
        self.last_requested = self.landed = self.vouched = 0

    def fail_next_sync(self) -> None:
        """Fail the next sync with EIO."""
        self._failing = True

    def fail_next_read(self) -> None:
        """Fail the next log read with EIO."""
        self._unreadable = True

    def corrupt_log(self, age: int, rng: random.Random) -> None:
        """Flip a bit in the payload of the `age`th newest entry, or else of the oldest one."""
        kept = [entry for entry in self.entries[self.meta.prune_index :] if entry.payload]
        if kept:
            entry = kept[max(0, len(kept) - 1 - age)]
            payload = bytearray(entry.payload)
            payload[rng.randrange(len(payload))] ^= 1 << rng.randrange(8)
            self.flipped[entry.index] = msgspec.structs.replace(entry, payload=bytes(payload))
            self._record_corruption(f"log entry {entry.index}")

    def corrupt_ledger(
        self, rng: random.Random, *, has_outboxes: bool = False, has_horizon: bool = False
    ) -> None:
        """Damage one page of a ledger table. Some have pages only with acquirers or retention."""
        empty = {Table.DECISION} if has_outboxes else {Table.DECISION, Table.OUTBOX}
        empty.add(Table.ARCHIVED)
        if not has_horizon:
            empty |= {Table.HORIZON, Table.FORWARD}
        tables = [table for table in Table if table not in empty]
        table, page = rng.choice(tables), rng.randrange(_PAGES_PER_TABLE)
        self.rows.damaged_page = (table, page)
        self._record_corruption(f"page {page} of table {table}")

    def _record_corruption(self, where: str) -> None:
        """Mark the disk as corrupted, and emit an event that says where."""
        self.was_corrupted = True
        self._emit(EventKind.DISK_CORRUPTED, self.name, where)

    def _drop_flips_after(self, index: int) -> None:
        """Forget the injected bit flips in entries after `index`."""
        self.flipped = {at: entry for at, entry in self.flipped.items() if at <= index}

    def fill(self, full: bool) -> None:
        """Turn the disk-full fault on or off."""
        self.is_full = full
        if full:
            self._emit(EventKind.DISK_FULL, self.name, "")

    def slow(self, ms: float) -> None:
        """Set the extra delay of every fsync, in milliseconds; 0 clears the fault."""
        self.slow_ms = ms
        if ms:
            self._emit(EventKind.DISK_SLOW, self.name, f"{ms:.0f} ms")

    def hang(self, hanging: bool) -> None:
        """Turn on or off the fault that makes every fsync block indefinitely."""
        self.is_hanging = hanging
        if hanging:
            self._emit(EventKind.DISK_SLOW, self.name, "it hangs")

    def ignore_fsync(self) -> None:
        """Start faking fsync, so that the next crash rolls the disk back to its current state.

        The high-water record is not rolled back.
        """
        if self._before is None:
            self.ignored_fsync = True
            rows = PagedRows(self.rows)
            self._before = self.meta, list(self.entries), rows, dict(self.parts)

    def repair(self) -> None:
        """Clear all faults, make syncs steady and make all acknowledged writes durable."""
        self.is_steady = True
        self.is_full = self._failing = self._unreadable = self.is_hanging = False
        self.slow_ms = 0.0
        self._before = None

    def _check_writable(self) -> None:
        """Raise `OSError` if the disk is full or a sync failure was injected."""
        if self.is_full:
            raise OSError(errno.ENOSPC, "no space left on device", self.name)
        if self._failing:
            self._failing = False
            raise self._io_error()

    def _is_mark_current(self) -> bool:
        """Whether the separately saved log length and epoch have caught up with the disk's."""
        return self.mark.index >= len(self.entries) and self.mark.promised >= self.promised

    def _io_error(self) -> OSError:
        """Emit a disk failure event and return the EIO error to raise."""
        self._emit(EventKind.DISK_FAILED, self.name, "")
        return OSError(errno.EIO, "input/output error", self.name)
