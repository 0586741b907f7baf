"""Kills a store that returns space beside writes, pruning, retention, installations and views."""

import multiprocessing
import random
import shutil
import time
from contextlib import closing

import pytest
from msgspec.structs import replace

from node.ledger.apply import apply_payload
from node.ledger.audit import digest
from node.ledger.tables import MemoryStorage
from node.storage.ledger_tables import ReadRows
from node.storage.schema import check_pages, connect
from node.storage.space import allocated_bytes
from tests.node.storage.parts import DATABASE, WAIT_S, crash_image, reopened
from tests.node.storage.space_follower import follow
from tests.node.storage.test_deletion import Mirrored


def make_history(folder, rng):
    """Return a log whose ledger grows and shrinks, and snapshots by where to install them."""
    donor, snapshots = Mirrored(folder), {}
    for date in range(24):
        before = len(donor.entries)
        donor.next_date()
        for _ in range(rng.choice([2, 20])):
            donor.sell(rng.randrange(1, 150))
        donor.close_all()
        if date % 4 == 3:
            donor.store.prune(before)
            made = donor.store.make_snapshot().result(WAIT_S)
            snapshots[before] = replace(made, path=folder / str(date))
            shutil.copy(made.path, snapshots[before].path)
    return donor.entries, snapshots


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("seed", range(2))
def test_killed_store_with_holes_has_every_entry_and_row(tmp_path, seed):
    rng, context = random.Random(seed), multiprocessing.get_context("spawn")
    entries, snapshots = make_history(tmp_path / "donor", rng)
    folder, expected = tmp_path / "replica", MemoryStorage()
    index = applied = sparse_images = 0
    while index < len(entries):
        receiver, sender = context.Pipe(duplex=False)
        arguments = (folder, entries, snapshots, rng.random(), sender)
        child = context.Process(target=follow, args=arguments)
        with receiver, sender:
            child.start()
            sender.close()
            try:
                goal = min(len(entries), index + rng.randrange(10, 60))
                while index < goal:
                    index = receiver.recv()
                time.sleep(rng.random() / 50)
            finally:
                child.kill()
                child.join()
        sparse_images += allocated_bytes(folder / DATABASE) < (folder / DATABASE).stat().st_size
        image = crash_image(folder, tmp_path / f"image-{index}")
        found = reopened(image)
        assert found.end.index >= index
        for entry in entries[applied : found.meta.applied_index]:
            apply_payload(expected, entry.index, entry.payload)
        index, applied = found.end.index, found.meta.applied_index
        with closing(connect(image / DATABASE, None, 1024, readonly=True)) as reader:
            check_pages(reader, with_index=True)
            assert digest(ReadRows(reader)) == digest(expected)
    assert sparse_images
