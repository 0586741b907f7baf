"""A loss of power between any two steps of the writer and of the high-water record's thread.

Each step has synced what it wrote, so a copy of the files is what the disk would keep. The steps of
the two threads are interleaved at random, and entries are applied before they are written.
"""

import random
import shutil
from contextlib import closing

import pytest

from node.ledger.apply import apply_payload
from node.ledger.tables import MemoryStorage, Table
from node.replication.interface import Install, Write
from node.replication.messages import Offer
from node.storage import Store, StoreRefused
from node.storage.confirmations import Confirmations
from node.storage.database import HIGH_WATER
from node.storage.faults import DiskFaults
from node.storage.hard_state import HighWater
from node.storage.ledger_tables import ReadRows
from node.storage.recovery import DISK
from node.storage.requests import Bind, Prune
from tests.node.storage.parts import RecordingListener, log
from tests.node.storage.stepped import SteppedStore

WRITES = 12


class Replica:
    """Makes random requests, and remembers the promise and the log after each write."""

    def __init__(self, folder, seed):
        self.draw = random.Random(seed)
        self.store = SteppedStore(folder, flush_rows=4, prune_entries=2)
        self.store.write(Bind("tokyo"))
        self.states = [(0, [])]
        self.applied = 0

    def request(self):
        """Write entries, often in place of the last ones, or apply and prune some."""
        promised, entries = self.states[-1]
        if self.applied < len(entries) and self.draw.random() < 0.4:
            self.store.apply(entries[self.applied])
            self.applied += 1
            self.store.write(Prune(self.applied - 1))
            return
        cut = None
        if not promised or self.draw.random() < 0.4:
            promised += 1
            cut = self.draw.randint(self.applied, len(entries))
        kept = entries[:cut]
        new = log(self.draw.randint(0, 3), epoch=promised, after=kept[-1] if kept else None)
        self.store.write(Write(len(self.states), promised, 1, cut, tuple(new)))
        self.states.append((promised, kept + new))

    def run(self):
        """Yield the name of each step that was taken, until all writes are reported."""
        while self.store.listener.number < WRITES:
            chance = self.draw.random()
            if chance < 0.35 and len(self.states) <= WRITES:
                self.request()
            elif chance < 0.7:
                if (name := self.store.step_writer()) not in ("", "wait"):
                    yield name
            elif self.store.step_confirmer():
                yield "record"


def restart_copy(folder, copy):
    """Start a store on a copy of the files, and return what it found, its mark and its rows."""
    shutil.rmtree(copy, ignore_errors=True)
    shutil.copytree(folder, copy)
    with closing(HighWater(copy / DISK / HIGH_WATER, DiskFaults(None))) as high_water:
        mark = high_water.mark
    store, recovered = Store.open(copy, node="a1", entries_in_memory=1000)
    store.start(RecordingListener())
    with closing(store), store.borrow_reader() as connection:
        return recovered, mark, MemoryStorage(ReadRows(connection))


def check_every_step(tmp_path, seed):
    replica, steps = Replica(tmp_path / "live", seed), set()
    with closing(replica.store):
        for step in replica.run():
            steps.add(step)
            recovered, mark, rows = restart_copy(tmp_path / "live", tmp_path / "copy")
            meta = recovered.meta
            since_report = replica.states[replica.store.listener.number :]
            found = meta.promised, list(recovered.entries)
            kept = [(promised, log[meta.prune_index :]) for promised, log in since_report]
            assert found in kept, "the disk is as after the last reported write, or a later one"
            assert mark.promised >= since_report[0][0]
            assert mark.index >= common_length([log for _, log in since_report]), "D5"
            expected = MemoryStorage()
            for entry in replica.states[-1][1][: meta.applied_index]:
                apply_payload(expected, entry.index, entry.payload)
            for table in Table:
                assert list(rows.scan(table)) == list(expected.scan(table))
    return steps


def common_length(logs):
    """Return how many entries all the logs share."""
    return sum(len(set(entries)) == 1 for entries in zip(*logs, strict=False))


@pytest.mark.soak(ci=True)
def test_D5_power_loss_at_any_step_keeps_every_reported_write(tmp_path):
    steps = set()
    for seed in range(8):
        (tmp_path / str(seed)).mkdir()
        steps |= check_every_step(tmp_path / str(seed), seed)
    assert steps == {"commit", "record", "set_high_water", "flush", "prune"}


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(8, 100))
def test_D5_power_loss_at_any_step_with_more_seeds(tmp_path, seed):
    assert {"commit", "record"} <= check_every_step(tmp_path, seed)


@pytest.mark.soak(ci=True)
def test_power_loss_check_fails_if_a_cut_does_not_wait_for_earlier_records(tmp_path, monkeypatch):
    monkeypatch.setattr(Confirmations, "drain", lambda self: iter(()))

    def check_seeds():
        for seed in range(8):
            (tmp_path / str(seed)).mkdir()
            check_every_step(tmp_path / str(seed), seed)

    with pytest.raises(StoreRefused, match="confirmed"):
        check_seeds()


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("seed", range(4))
def test_M4_power_loss_during_an_installation_that_follows_unconfirmed_commits(
    tmp_path, donor, seed
):
    made, _ = donor
    stale = log(made.index + 3, epoch=2)
    part = shutil.copy(made.path, tmp_path / "snapshot")
    draw = random.Random(seed)
    with closing(SteppedStore(tmp_path / "live")) as store:
        store.write(Bind("tokyo"))
        store.write(Write(1, 2, 1, None, tuple(stale)))
        store.install(Install(2, 3, 1, Offer(3, made.index, made.epoch, made.hash)), part)
        ends = []
        while store.listener.number < 2:
            if store.step_writer() if draw.random() < 0.7 else store.step_confirmer():
                recovered, _, _ = restart_copy(tmp_path / "live", tmp_path / "copy")
                ends.append(recovered.end.hash)
    assert list(dict.fromkeys(ends)) == [stale[-1].hash, made.hash]
