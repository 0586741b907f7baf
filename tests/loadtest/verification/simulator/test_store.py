"""After any crash, the simulated store's disk holds what the real store's would.

Its rounds are the real ones, which tests/node/storage looks at.
"""

import random
from collections.abc import Iterable
from functools import partial
from pathlib import Path

import pytest
from msgspec.structs import replace

from loadtest.verification.simulator.events import EventKind
from loadtest.verification.simulator.hosts.disk import SimDisk
from loadtest.verification.simulator.hosts.store import SimStore
from loadtest.verification.simulator.loop import Timeline, VirtualLoop
from loadtest.verification.simulator.plan import DiskProfile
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


class StoreHarness:
    """A simulated disk with a restartable store, whose listener this also is."""

    def __init__(self, seed: int = 1, *, name: str = "a1") -> None:
        self.timeline = Timeline()
        self.draw = random.Random(seed)
        self.kinds: list[EventKind] = []
        self.notifications: list[str] = []
        self.receipts: list[tuple[int, tuple[Receipt, ...]]] = []
        self.disk = SimDisk(name, f"{name}-disk", self.timeline, self.draw, self.record_event)
        self.restart()
        self.store.bind_cluster("sim")

    def record_event(self, kind: EventKind, who: str, detail: str) -> None:
        self.kinds.append(kind)

    def restart(self) -> Recovered:
        """Open a new store on the existing disk, and return the state that it recovered."""
        self.loop = VirtualLoop("a1", self.timeline, self.draw)
        self.store = SimStore(self.disk, self.loop, self.draw, SLOWLY, entries_in_memory=4096)
        self.store.start(self)
        return self.store.recovered

    def crash(self) -> None:
        self.loop.kill()
        self.disk.crash()

    def run(self, ms: float = 1_000.0) -> None:
        """Advance virtual time by `ms`."""
        self.timeline.run(self.timeline.now + ms)

    def settle(self, entries: Iterable[Entry], *, first_number: int = 1) -> None:
        """Write and apply each log entry, advancing virtual time after each."""
        for number, entry in enumerate(entries, first_number):
            self.store.write(Write(number, entry.epoch, 1, None, (entry,)))
            self.receipts += self.store.apply([entry])
            self.run(20.0)

    def audit(self) -> AuditReport:
        """Audit the ledger, which also flushes it to disk."""
        asked = self.store.audit(0)
        self.run()
        return asked.result(0)

    def persisted(self, number: int) -> None:
        """Record the store's notification that write `number` is durable."""
        self.notifications.append(f"persisted {number}")

    def failed(self, reason: str, cause: object) -> None:
        """Record the store's notification that it has failed."""
        self.notifications.append(f"failed: {reason}")


def transfer_snapshot(donor: StoreHarness, taker: StoreHarness) -> tuple[Install, Path]:
    """Copy and verify a snapshot of `donor`, and return the request that installs it."""
    making = donor.store.make_snapshot()
    donor.run(200.0)
    made = making.result(0)
    offer = Offer(9, made.index, made.epoch, made.hash)
    part = taker.store.snapshot_part(made.index, made.hash)
    taker.store.keep_part(part, made)
    taker.store.check_snapshot(part, offer)
    return Install(50, 3, 7, offer), part


# -- the same as the real one --------------------------------------------------------------------


@pytest.mark.soak(ci=True)
def test_simulated_and_real_store_build_the_same_ledger(tmp_path: Path) -> None:
    entries = generate_evidence(seed=5, actions=120).entries
    real, ear, _ = parts.opened(tmp_path)
    harness = StoreHarness()
    real.bind_cluster("sim")
    try:
        for number, entry in enumerate(entries, 1):
            for store in (real, harness.store):
                store.write(Write(number, 1, 1, None, (entry,)))
            ear.apply(real, [entry])
            harness.receipts += harness.store.apply([entry])
        ear.until(lambda heard: heard.number == len(entries))
        harness.run(10_000.0)
        assert harness.audit() == real.audit(0).result(parts.WAIT_S)
        assert harness.receipts == ear.receipts
        lines, theirs = harness.store.export(0), real.export(0).result(parts.WAIT_S)
        harness.run()
        assert list(lines.result(0))[1:] == list(theirs)[1:]
    finally:
        real.close()


@pytest.mark.parametrize(
    "seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(2, 6))]
)
def test_simulated_and_real_store_recover_the_same_state_after_random_writes(
    tmp_path: Path, seed: int
) -> None:
    draw = random.Random(seed)
    real, ear, _ = parts.opened(tmp_path)
    real.bind_cluster("sim")
    harness = StoreHarness(seed)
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
        for store in (real, harness.store):
            store.write(Write(number, epoch, number // 7, cut, tuple(new)))
            store.prune(applied // 2)
        ear.apply(real, ready)
        harness.receipts += harness.store.apply(ready)
        applied += len(ready)
        if draw.random() < 0.5:
            harness.run(5.0)
    ear.until(lambda heard: heard.number == number)
    harness.run(10_000.0)
    for audited in (harness.audit(), real.audit(0).result(parts.WAIT_S)):
        assert audited.problem == ""  # and now the ledger's rows are on both disks
    parts.pruned_to(real, harness.disk.meta.prune_index)
    assert harness.audit() == real.audit(0).result(parts.WAIT_S)
    harness.crash()
    real.close()
    ours, theirs = harness.restart(), parts.reopened(tmp_path)
    assert ours.meta == replace(theirs.meta, disk_id="a1-disk", tallies={})
    assert (ours.base.hash, ours.entries) == (theirs.base.hash, theirs.entries)
    assert harness.receipts == ear.receipts


# -- in the middle of a round ----------------------------------------------------------------------


def test_copy_of_simulated_store_includes_unsynced_entries_after_log_truncation() -> None:
    """Inspecting a simulated store shows its latest log, even parts not yet on its disk."""
    harness = StoreHarness()
    entries = log(5)
    harness.settle(entries[:3])
    harness.store.write(Write(4, 1, 1, None, tuple(entries[3:])))
    harness.run()
    newer = log(2, epoch=2, after=entries[2])
    harness.store.write(Write(5, 2, 1, 3, tuple(newer)))
    harness.store.apply(newer)
    harness.run(1.0)
    assert harness.disk.entries == entries
    picture = harness.store.copy_contents()
    assert [*picture.entries()] == [*entries[:3], *newer]
    assert picture.last == newer[-1]


# -- crashes ---------------------------------------------------------------------------------------


@pytest.mark.soak(ci=True)
def test_crash_leaves_a_log_prefix_with_every_acknowledged_write() -> None:
    entries = log(30, commands=1)
    found: set[EventKind] = set()
    for at_ms, seed in ((0.5 * half, seed) for half in range(1, 60) for seed in range(6)):
        harness = StoreHarness(seed)

        def write_and_apply(harness: StoreHarness, number: int) -> None:
            entry = entries[number - 1]
            harness.store.write(Write(number, 1 + number // 10, 1, None, (entry,)))
            harness.store.apply([entry])

        for number in range(1, 31):
            begin = partial(harness.loop.enter, partial(write_and_apply, harness, number))
            harness.timeline.after(number * 0.7, begin)
        harness.run(at_ms)
        harness.crash()
        vouched = max((int(each.split()[1]) for each in harness.notifications), default=0)
        recovered = harness.restart()
        last = len(harness.disk.entries)
        assert harness.disk.entries == entries[:last]
        assert last >= vouched
        assert recovered.meta.promised == (1 + last // 10 if last else 0)
        assert recovered.meta.applied_index <= last
        harness.store.apply(entries[recovered.meta.applied_index : last])
        report = harness.audit()
        assert (report.index, report.problem) == (last, "")
        found.update(harness.kinds)
    assert found == {EventKind.TORN, EventKind.VANISHED}


def test_snapshot_installation_is_atomic_across_a_crash() -> None:
    outcomes = set()
    for at_ms, seed in ((at, seed) for at in (0.05, 1.0, 3.0, 5.0, 7.0, 9.0) for seed in range(6)):
        donor, taker = StoreHarness(), StoreHarness(seed, name="a2")
        donor.settle(log(4))
        old = [*log(2), *log(5, epoch=2, after=log(2)[-1])]
        taker.store.write(Write(1, 2, 1, None, tuple(old)))
        taker.store.apply(old[:2])
        taker.run()
        install, part = transfer_snapshot(donor, taker)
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
    donor, taker = StoreHarness(), StoreHarness(2, name="a2")
    donor.settle(log(12))
    taker.run(1_000.0)  # its disk belongs to the cluster by now
    install, part = transfer_snapshot(donor, taker)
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
    """If a simulated disk lies about fsync, the node detects the lost writes at its next start."""
    harness = StoreHarness()
    entries = log(6)
    harness.settle(entries[:3])
    harness.disk.ignore_fsync()
    harness.settle(entries[3:], first_number=4)
    if repaired:
        harness.disk.repair()
    harness.crash()
    if repaired:
        assert harness.restart().entries == tuple(entries)
        return
    assert harness.disk.entries == entries[:3]
    assert harness.kinds == [EventKind.VANISHED]
    with pytest.raises(StoreRefused, match="the log ends at 3, but was confirmed up to 6"):
        harness.restart()


# -- troubles --------------------------------------------------------------------------------------


def test_disk_error_stops_the_store_permanently() -> None:
    harness = StoreHarness()
    entries = log(3)
    harness.settle(entries[:2])
    harness.disk.fail_next_sync()
    waiting = harness.store.audit(9)
    harness.settle(entries[2:], first_number=3)
    assert harness.notifications[-1].startswith("failed: OSError")
    assert harness.kinds == [EventKind.DISK_FAILED]
    assert isinstance(waiting.exception(0), StoreFailed)
    harness.crash()
    assert harness.restart().entries in (tuple(entries), tuple(entries[:2]))
    harness.disk.fail_next_read()
    with pytest.raises(StoreFailed):
        harness.store.read_log(1, 100)
    harness.run()
    assert harness.notifications[-1].startswith("failed: a1-disk: OSError")


@pytest.mark.parametrize("seed", range(4))
def test_closing_a_failed_store_leaves_the_disk_recoverable(seed: int) -> None:
    """A simulated store that is closed after a failed fsync can still restart from its disk.

    The high-water record must not cover the failed write, or the disk would be refused.
    """
    harness = StoreHarness(seed)
    harness.settle(log(2))
    harness.disk.fail_next_sync()
    harness.store.write(Write(3, 9, 1, None, ()))
    harness.run()
    harness.store.close()
    harness.crash()
    harness.restart()


def test_full_disk_is_reported_as_full_and_usable_once_freed() -> None:
    harness = StoreHarness()
    harness.disk.fill(True)
    harness.store.write(Write(1, 1, 1, None, tuple(log(1))))
    harness.run()
    assert harness.notifications[-1].startswith(f"failed: {FULL}")
    harness.crash()
    with pytest.raises(StoreFull):
        harness.restart()
    harness.disk.fill(False)
    assert harness.restart().entries == ()


def test_hung_disk_acknowledges_no_write_until_it_resumes() -> None:
    harness = StoreHarness()
    harness.disk.hang(True)
    harness.store.write(Write(1, 1, 1))
    harness.run(60_000.0)
    assert harness.notifications == []
    harness.disk.hang(False)
    harness.run(100.0)
    assert harness.notifications == ["persisted 1"]
