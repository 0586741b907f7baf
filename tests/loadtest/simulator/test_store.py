"""The simulated store leaves on its disk, at every crash, what the real one would leave.

Its rounds are the real ones, which tests/node/storage looks at.
"""

from __future__ import annotations

import random
from collections.abc import Iterable
from functools import partial
from pathlib import Path

import pytest
from msgspec.structs import replace

from loadtest.simulator.disk import SimDisk
from loadtest.simulator.events import EventKind
from loadtest.simulator.loop import Timeline, VirtualLoop
from loadtest.simulator.plan import DiskProfile
from loadtest.simulator.store import SimStore
from node.ledger.commands import Receipt
from node.replication.interface import Install, Write
from node.replication.log import Entry
from node.replication.messages import Offer
from node.storage import FULL, Recovered, SnapshotDamaged, StoreFailed, StoreFull, StoreRefused
from node.storage.audit import AuditReport
from tests.loadtest.sample_evidence import generate_evidence
from tests.node.storage import parts
from tests.node.storage.parts import log

SLOWLY = DiskProfile(min_ms=2.0, max_ms=2.0, stall=0.0)


class Bench:
    """One simulated disk, and lives of a store on it. It is the store's listener, too."""

    def __init__(self, seed: int = 1, *, name: str = "a1") -> None:
        self.timeline = Timeline()
        self.draw = random.Random(seed)
        self.kinds: list[EventKind] = []
        self.heard: list[str] = []
        self.receipts: list[tuple[int, tuple[Receipt, ...]]] = []
        self.disk = SimDisk(name, f"{name}-disk", self.timeline, self.draw, self.tell)
        self.restart()
        self.store.bind_cluster("sim")

    def tell(self, kind: EventKind, who: str, detail: str) -> None:
        self.kinds.append(kind)

    def restart(self) -> Recovered:
        """A new process on the disk as it is."""
        self.loop = VirtualLoop("a1", self.timeline, self.draw)
        self.store = SimStore(self.disk, self.loop, self.draw, SLOWLY, entries_in_memory=4096)
        self.store.start(self)
        return self.store.recovered

    def crash(self) -> None:
        self.loop.kill()
        self.disk.crash()

    def run(self, ms: float = 1_000.0) -> None:
        self.timeline.run(self.timeline.now + ms)

    def settle(self, entries: Iterable[Entry], *, first_number: int = 1) -> None:
        for number, entry in enumerate(entries, first_number):
            self.store.write(Write(number, entry.epoch, 1, None, (entry,)))
            self.store.apply([entry])
            self.run(20.0)

    def audit(self) -> AuditReport:
        """The whole ledger, derived again; all of it is on the disk then."""
        asked = self.store.audit(0)
        self.run()
        return asked.result(0)

    def persisted(self, number: int) -> None:
        self.heard.append(f"persisted {number}")

    def applied(self, index: int, receipts: list[tuple[int, tuple[Receipt, ...]]]) -> None:
        self.receipts += receipts

    def failed(self, reason: str) -> None:
        self.heard.append(f"failed: {reason}")


def brought(donor: Bench, taker: Bench) -> tuple[Install, Path]:
    """A snapshot of the donor on the taker's disk, checked, and what to install."""
    making = donor.store.make_snapshot()
    donor.run(200.0)
    made = making.result(0)
    offer = Offer(9, made.index, made.epoch, made.hash)
    part = taker.store.snapshot_part(made.index, made.hash)
    taker.store.keep_part(part, made)
    taker.store.check_snapshot(part, offer)
    return Install(50, 3, 7, offer), part


# -- the same as the real one --------------------------------------------------------------------


def test_simulated_and_real_store_build_the_same_ledger(tmp_path: Path) -> None:
    entries = generate_evidence(seed=5, actions=120).entries
    real, ear, _ = parts.opened(tmp_path)
    bench = Bench()
    real.bind_cluster("sim")
    try:
        for number, entry in enumerate(entries, 1):
            for store in (real, bench.store):
                store.write(Write(number, 1, 1, None, (entry,)))
                store.apply([entry])
        ear.until(lambda heard: heard.number == len(entries))
        bench.run(10_000.0)
        assert bench.audit() == real.audit(0).result(parts.WAIT_S)
        assert bench.receipts == ear.receipts
        lines, theirs = bench.store.export(0), real.export(0).result(parts.WAIT_S)
        bench.run()
        assert list(lines.result(0))[1:] == list(theirs)[1:]
    finally:
        real.close()


@pytest.mark.parametrize("seed", range(6))
def test_simulated_and_real_store_recover_the_same_state_after_random_writes(
    tmp_path: Path, seed: int
) -> None:
    draw = random.Random(seed)
    real, ear, _ = parts.opened(tmp_path)
    real.bind_cluster("sim")
    bench = Bench(seed)
    entries: list[Entry] = []
    applied = number = 0
    for number in range(1, 60):
        epoch = 1 + number // 10
        cut = draw.randint(applied, len(entries)) if draw.random() < 0.2 else None
        if cut is not None:
            del entries[cut:]
        new = log(draw.randint(0, 3), epoch=epoch, after=entries[-1] if entries else None)
        entries += new
        ready = entries[applied : draw.randint(applied, len(entries))]
        for store in (real, bench.store):
            store.write(Write(number, epoch, number // 7, cut, tuple(new)))
            store.apply(ready)
            store.prune(applied // 2)
        applied += len(ready)
        if draw.random() < 0.5:
            bench.run(5.0)
    ear.until(lambda heard: heard.number == number and heard.index == applied)
    bench.run(10_000.0)
    for audited in (bench.audit(), real.audit(0).result(parts.WAIT_S)):
        assert audited.problem == ""  # and now the ledger's rows are on both disks
    parts.pruned_to(real, bench.disk.meta.prune_index)
    assert bench.audit() == real.audit(0).result(parts.WAIT_S)
    bench.crash()
    real.close()
    ours, theirs = bench.restart(), parts.reopened(tmp_path)
    assert ours.meta == replace(theirs.meta, disk_id="a1-disk", tallies={})
    assert (ours.base.hash, ours.entries) == (theirs.base.hash, theirs.entries)
    assert bench.receipts == ear.receipts


# -- in the middle of a round ----------------------------------------------------------------------


def test_store_contents_include_replacement_entries_that_are_not_yet_synced() -> None:
    bench = Bench()
    entries = log(5)
    bench.settle(entries[:3])
    bench.store.write(Write(4, 1, 1, None, tuple(entries[3:])))
    bench.run()
    newer = log(2, epoch=2, after=entries[2])
    bench.store.write(Write(5, 2, 1, 3, tuple(newer)))
    bench.store.apply(newer)
    bench.run(1.0)
    assert bench.disk.entries == entries
    picture = bench.store.copy_contents()
    assert [*picture.entries()] == [*entries[:3], *newer]
    assert picture.last == newer[-1]


# -- crashes ---------------------------------------------------------------------------------------


def test_crash_leaves_a_log_prefix_with_every_acknowledged_write() -> None:
    entries = log(30, commands=1)
    found: set[EventKind] = set()
    for at_ms, seed in ((0.5 * half, seed) for half in range(1, 60) for seed in range(6)):
        bench = Bench(seed)

        def ask(bench: Bench, number: int) -> None:
            entry = entries[number - 1]
            bench.store.write(Write(number, 1 + number // 10, 1, None, (entry,)))
            bench.store.apply([entry])

        for number in range(1, 31):
            begin = partial(bench.loop.enter, partial(ask, bench, number))
            bench.timeline.after(number * 0.7, begin)
        bench.run(at_ms)
        bench.crash()
        vouched = max((int(each.split()[1]) for each in bench.heard), default=0)
        recovered = bench.restart()
        last = len(bench.disk.entries)
        assert bench.disk.entries == entries[:last]
        assert last >= vouched
        assert recovered.meta.promised == (1 + last // 10 if last else 0)
        assert recovered.meta.applied_index <= last
        bench.store.apply(entries[recovered.meta.applied_index : last])
        report = bench.audit()
        assert (report.index, report.problem) == (last, "")
        found.update(bench.kinds)
    assert found == {EventKind.TORN, EventKind.VANISHED}


def test_snapshot_installation_is_atomic_across_a_crash() -> None:
    outcomes = set()
    for at_ms, seed in ((at, seed) for at in (0.05, 1.0, 3.0, 5.0, 7.0, 9.0) for seed in range(6)):
        donor, taker = Bench(), Bench(seed, name="a2")
        donor.settle(log(4))
        old = [*log(2), *log(5, epoch=2, after=log(2)[-1])]
        taker.store.write(Write(1, 2, 1, None, tuple(old)))
        taker.store.apply(old[:2])
        taker.run()
        install, part = brought(donor, taker)
        taker.store.install(install, part)
        taker.run(at_ms)
        taker.crash()
        recovered = taker.restart()
        installed = recovered.meta.applied_index == 4
        if installed:
            assert (recovered.entries, recovered.meta.prune_index, recovered.meta.promised) == (
                (),
                4,
                3,
            )
            assert taker.disk.entries == donor.disk.entries
            assert (EventKind.INSTALLED in taker.kinds, taker.disk.parts) == (True, {})
        else:
            assert (taker.disk.entries, recovered.meta.promised) == (old, 2)
        outcomes.add(installed)
        assert taker.audit().problem == ""
    assert outcomes == {True, False}


def test_downloaded_snapshot_survives_a_crash_and_is_dropped_if_invalid() -> None:
    donor, taker = Bench(), Bench(2, name="a2")
    donor.settle(log(12))
    taker.run(1_000.0)  # its disk belongs to the cluster by now
    install, part = brought(donor, taker)
    taker.crash()
    taker.restart()
    taker.store.check_snapshot(part, install.offer)
    with pytest.raises(SnapshotDamaged, match="logs have diverged"):
        taker.store.check_snapshot(part, Offer(9, 12, 1, bytes(32)))
    with pytest.raises(SnapshotDamaged, match="cannot be read"):
        taker.store.check_snapshot(taker.store.snapshot_part(5, bytes(32)), install.offer)
    assert taker.disk.parts == {}


@pytest.mark.parametrize("repaired", [False, True])
def test_writes_lost_to_an_ignored_fsync_are_detected_at_startup(repaired: bool) -> None:
    bench = Bench()
    entries = log(6)
    bench.settle(entries[:3])
    bench.disk.ignore_fsync()
    bench.settle(entries[3:], first_number=4)
    if repaired:
        bench.disk.repair()
    bench.crash()
    if repaired:
        assert bench.restart().entries == tuple(entries)
        return
    assert bench.disk.entries == entries[:3]
    assert bench.kinds == [EventKind.VANISHED]
    with pytest.raises(StoreRefused, match="the log ends at 3, but was confirmed up to 6"):
        bench.restart()


# -- troubles --------------------------------------------------------------------------------------


def test_disk_error_stops_the_store_permanently() -> None:
    bench = Bench()
    entries = log(3)
    bench.settle(entries[:2])
    bench.disk.fail_next_sync()
    waiting = bench.store.audit(9)
    bench.settle(entries[2:], first_number=3)
    assert bench.heard[-1].startswith("failed: OSError")
    assert bench.kinds == [EventKind.DISK_FAILED]
    assert isinstance(waiting.exception(0), StoreFailed)
    bench.crash()
    assert bench.restart().entries in (tuple(entries), tuple(entries[:2]))
    bench.disk.fail_next_read()
    with pytest.raises(StoreFailed):
        bench.store.read_log(1, 100)
    bench.run()
    assert bench.heard[-1].startswith("failed: a1-disk: OSError")


@pytest.mark.parametrize("seed", range(4))
def test_closing_a_failed_store_leaves_the_disk_recoverable(seed: int) -> None:
    """What it did not write it must not vouch for either: a good disk would be refused."""
    bench = Bench(seed)
    bench.settle(log(2))
    bench.disk.fail_next_sync()
    bench.store.write(Write(3, 9, 1, None, ()))
    bench.run()
    bench.store.close()
    bench.crash()
    bench.restart()


def test_full_disk_is_reported_as_full_and_usable_once_freed() -> None:
    bench = Bench()
    bench.disk.fill(True)
    bench.store.write(Write(1, 1, 1, None, tuple(log(1))))
    bench.run()
    assert bench.heard[-1].startswith(f"failed: {FULL}")
    bench.crash()
    with pytest.raises(StoreFull):
        bench.restart()
    bench.disk.fill(False)
    assert bench.restart().entries == ()


def test_hung_disk_acknowledges_no_write_until_it_resumes() -> None:
    bench = Bench()
    bench.disk.hang(True)
    bench.store.write(Write(1, 1, 1))
    bench.run(60_000.0)
    assert bench.heard == []
    bench.disk.hang(False)
    bench.run(100.0)
    assert bench.heard == ["persisted 1"]
