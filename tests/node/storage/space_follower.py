"""The process that test_space_crashes.py kills. It starts often, so it does not import pytest."""

import random
import threading
import time

from node.storage import free_pages
from tests.node.storage.parts import WAIT_S, fetched, opened, settle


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
