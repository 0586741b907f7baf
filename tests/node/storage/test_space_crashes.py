"""Kills a store that returns space beside writes, pruning, retention, installations and views."""

import multiprocessing
import random
import shutil
import threading
import time
from contextlib import closing

import pytest
from msgspec.structs import replace

from node.ledger.apply import apply_payload
from node.ledger.audit import digest
from node.ledger.tables import MemoryStorage
from node.storage import free_pages
from node.storage.ledger_tables import ReadRows
from node.storage.schema import check_pages, connect
from node.storage.space import allocated_bytes
from tests.node.storage.parts import (
    DATABASE,
    WAIT_S,
    crash_image,
    fetched,
    opened,
    reopened,
    settle,
)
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


def keep_returning_space(store):
    while True:
        store.measure_space()
        store.return_space()
        time.sleep(0.001)


def follow(folder, entries, snapshots, seed, acknowledgements):
    """Continue the history in this process, and report each index that is durable."""
    free_pages.KEPT_BYTES = free_pages.KEPT_SHARE = 0
    rng = random.Random(seed)
    store, listener, found = opened(folder, flush_rows=100)
    store.bind_cluster("tokyo")
    index = found.end.index
    store.apply(entries[found.meta.applied_index : index])
    threading.Thread(target=keep_returning_space, args=(store,), daemon=True).start()
    while index < len(entries):
        if made := snapshots.get(index):
            store.install(*fetched(store, made, number=made.index))
            listener.until(lambda each, made=made: each.number == made.index)
            index = made.index
        else:
            view = store.export(0).result(WAIT_S) if rng.random() < 0.05 else ()
            settle(store, listener, [entries[index]], first_number=index + 1)
            list(view)
            index += 1
        if rng.random() < 0.2:
            store.prune(index - 1)
        acknowledgements.send(index)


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
