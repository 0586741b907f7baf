"""The node's store in virtual time: its rounds, its recovery and its checks on a simulated disk."""

from __future__ import annotations

import asyncio
import errno
import random
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, nullcontext
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from loadtest.simulator.disk import Contents, SimDisk, SimSnapshot
from loadtest.simulator.loop import VirtualLoop
from loadtest.simulator.plan import DiskManners
from node.ledger.tables import LedgerStorage, MemoryStorage
from node.replication.interface import Write
from node.replication.log import Entry
from node.replication.messages import Offer
from node.storage import (
    FULL,
    Listener,
    SnapshotDamaged,
    SnapshotFailed,
    SnapshotFile,
    Storage,
    StoreFull,
    errors,
    recovery,
    snapshot,
)
from node.storage.errors import StoreDamaged
from node.storage.log_table import first_of
from node.storage.rounds import InstallFile, Request, Rounds, Stop, turn_away
from node.storage.snapshot import Frozen

_WAKE_S: Final = 0.0001
"""A thread that waits begins within this time."""
_STUCK_S: Final = 0.01
"""How often it is seen whether a sync that hangs has returned."""
_EARLY: Final = 0.1
"""How often it begins before all that is asked for in one go is there."""
_FLUSH_ROWS: Final = (4, 16, 64, 256)
_PRUNE_ENTRIES: Final = (1, 4, 16, 64)
"""Small beside the real ones: so few are settled in a day. Drawn for each life."""

_ASIDE_S: Final = (0.001, 0.05)
"""How long a copy or an audit takes: least and most."""


class SimStore(Storage):
    """One life's store on `disk`: the real one's rounds in virtual time.

    Each step is on the disk a while after it was begun, or never, where a crash comes first.
    """

    def __init__(
        self,
        disk: SimDisk,
        loop: VirtualLoop,
        draw: random.Random,
        manners: DiskManners,
        entries_in_memory: int,
    ) -> None:
        """Verifies the disk, and vouches for it. Raises `StoreRefused` or, where only room is
        missing, `StoreFull`."""
        file = Path(disk.disk_id)
        with errors.refusing(file, "cannot be read"):
            self.recovered = recovered = recovery.check_log(disk, entries_in_memory)
        if disk.is_full:
            raise StoreFull(file, f"cannot be written: {FULL}: free disk space; the data is intact")
        for part, contents in list(disk.parts.items()):
            if contents.meta.applied_index <= recovered.meta.applied_index:
                del disk.parts[part]
        disk.cover(recovered.meta.promised, recovered.end.index, recovered.end.hash)
        self.disk = disk
        self._loop = loop
        self._draw = draw
        self._manners = manners
        rounds = Rounds(
            disk,
            recovered.end,
            recovered.stamp_ms,
            lambda: not self._asked,
            flush_rows=draw.choice(_FLUSH_ROWS),
            prune_entries=draw.choice(_PRUNE_ENTRIES),
        )
        rounds.changing = nullcontext()  # one thread does it all
        super().__init__(disk.name, file, rounds)
        self._asked: deque[Request] = deque()
        self._steps: Iterator[partial[None]] = iter(())
        self._next: asyncio.TimerHandle | None = None
        self._started = False

    def start(self, listener: Listener) -> None:
        """See `Storage.start`."""
        self._rounds.listener = listener
        self._started = True
        self._wake()

    # -- the writer thread -----------------------------------------------------------------------

    def _ask(self, request: Request) -> None:
        if self._closed or self._failure:
            return
        if isinstance(request, Write | InstallFile):
            write = request if isinstance(request, Write) else request.install
            self.disk.asked = write.number
        self._asked.append(request)
        if self._started and self._next is None:
            self._wake()

    def _wake(self) -> None:
        self._next = self._loop.call_later(self._draw.random() * _WAKE_S, self._go_on)

    def _go_on(self) -> None:
        seconds = _STUCK_S if self.disk.is_stuck else self._move()
        self._next = None if seconds is None else self._loop.call_later(seconds, self._go_on)

    def _move(self) -> float | None:
        """Ends the sync under way and begins the next one: how long that takes; None: all is done.

        A thread that waits begins at once, sometimes before all that is asked for in one go is
        there.
        """
        try:
            if self.disk.is_syncing:
                self.disk.finish()
            step = next(self._steps, None)
            while step is None:
                if self._rounds.stopped or not (self._asked or self._rounds.prunable):
                    self.disk.landed = self.disk.vouched = self.disk.asked
                    return None
                self._steps = self._rounds.work(self._take())
                step = next(self._steps, None)
        except Exception as problem:
            self._fail(errors.reason(problem, self._file))
            return None
        seconds = self.disk.begin(step, self._manners)
        if step.func == self.disk.install:
            seconds += self._draw.uniform(0.0, self._manners.install_ms) / 1000
        return seconds

    def _take(self) -> list[Request]:
        count = len(self._asked)
        if count > 1 and self._draw.random() < _EARLY:
            count = self._draw.randrange(1, count)
        return [self._asked.popleft() for _ in range(count)]

    def _at_once(self) -> None:
        """Does all that was asked for without a moment passing: the process waits for it."""
        if self._next is not None:
            self._next.cancel()
            self._next = None
        while self._move() is not None:
            pass

    def _fail(self, reason: str) -> None:
        self._failure = reason
        self._turn_away()
        self._rounds.listener.failed(reason)

    def _turn_away(self) -> None:
        turn_away([*self._rounds.abandon(), *self._asked], self._problem())
        self._asked.clear()

    def close(self) -> None:
        """See `Storage.close`. No time passes."""
        if not self._closed:
            if not self._failure:  # else the thread has ended, in the middle of its steps
                self._ask(Stop())
                self._at_once()
            self._closed = True
            self._turn_away()

    # -- snapshots -------------------------------------------------------------------------------

    def _copy(self) -> Future[SnapshotFile]:
        return self._read_at(0, self.picture, self._copied)

    def _copied(self, frozen: Frozen) -> SnapshotFile:
        self._check()
        if self.disk.is_full:
            raise SnapshotFailed(f"cannot create a snapshot: {FULL}")
        last = frozen.last
        log = tuple(self.disk.entries[: last.index])
        rows = MemoryStorage(frozen.rows)
        meta = frozen.snapshot_meta(self.disk.stamp_at(last.index))
        return SimSnapshot(
            last.index,
            last.epoch,
            last.hash,
            self._file / f"{last.index}-{last.hash.hex()}.snapshot",
            sum(len(entry.payload) for entry in log),
            Contents(meta, rows, log),
        )

    def snapshot_part(self, index: int, chain: bytes) -> Path:
        """See `Storage.snapshot_part`: here a name in `SimDisk.parts`."""
        mine = Path(f"{self.disk.disk_id}/{index}-{chain.hex()}.part")
        for part in list(self.disk.parts):
            if part != mine:
                del self.disk.parts[part]
        return mine

    def keep_part(self, part: Path, file: SnapshotFile) -> None:
        """The file has been fetched whole: put it where `snapshot_part` says."""
        assert isinstance(file, SimSnapshot), "made on a simulated disk"
        self.disk.parts[part] = file.contents

    def check_snapshot(self, path: Path, offer: Offer) -> None:
        contents = self.disk.parts.get(path)
        if contents is None:
            raise SnapshotDamaged(f"{path}: cannot be read: no such file")
        try:
            snapshot.check_offer(contents.meta, offer, self._bound)
        except StoreDamaged as problem:
            raise SnapshotDamaged(f"{path}: {problem}") from problem
        if self.disk.is_full:
            raise OSError(errno.ENOSPC, f"{FULL}: to install a snapshot")

    # -- reading ---------------------------------------------------------------------------------

    def read_log(self, first: int, max_bytes: int) -> tuple[Entry, ...]:
        self._check()
        with self.guard():
            self.disk.check_readable()
            return first_of(self.disk.log_after(first - 1), first, max_bytes)

    def picture(self) -> Frozen:
        """Log and ledger as they stand now, also of a store that has failed."""
        applied = self._rounds.applied
        log = self.disk.entries[:applied]
        for entry in self._rounds.plan.entries:
            if entry.index <= applied:
                log[entry.index - 1 : entry.index] = [entry]  # applied just before it is written
        meta = msgspec.structs.replace(self.disk.meta, applied_index=applied)
        last = log[-1] if log else self.disk.entry_at(0)
        entries = log[meta.prune_index :]
        rows = MemoryStorage(self._rounds.rows)
        return Frozen(meta, last, rows, lambda: iter(entries), lambda: None)

    @contextmanager
    def _reading(self) -> Iterator[LedgerStorage]:
        self._check()
        yield self._rounds.rows

    def _freeze(self) -> Frozen:
        return self.picture()

    def _aside(self, work: Callable[[], None]) -> None:
        self._loop.call_later(self._draw.uniform(*_ASIDE_S), work)
