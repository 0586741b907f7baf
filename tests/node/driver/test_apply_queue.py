"""When the driver applies committed entries."""

import asyncio

from node.embedded.apply_queue import SLICE_BYTES, WRITES_AHEAD_MAX, ApplyQueue
from node.replication.interface import Install, Write
from node.replication.log import Entry
from node.replication.messages import Offer


def entries(first, last, size=10):
    return [Entry(index, 1, bytes(size), b"") for index in range(first, last + 1)]


def recording_queue():
    slices = []
    return ApplyQueue(lambda taken: slices.append([entry.index for entry in taken])), slices


async def test_backlog_is_applied_in_order_with_a_turn_for_the_loop_after_each_slice():
    queue, slices = recording_queue()
    queue.add(entries(1, 5, SLICE_BYTES // 2))
    queue.run()
    queue.run()
    assert (slices, queue.is_long) == ([[1, 2]], True)
    await asyncio.sleep(0)
    assert (slices, queue.is_long) == ([[1, 2], [3, 4]], False)
    await asyncio.sleep(0)
    assert slices == [[1, 2], [3, 4], [5]]


async def test_applying_runs_ahead_of_the_disk_only_up_to_a_bound():
    queue, slices = recording_queue()
    for entry in entries(1, WRITES_AHEAD_MAX + 5):
        queue.on_write(Write(entry.index, 1, 1))
        queue.add([entry])
        queue.run()
    assert slices[-1] == [WRITES_AHEAD_MAX - 1]
    queue.on_persisted(10)
    queue.run()
    assert slices[-1] == list(range(WRITES_AHEAD_MAX, WRITES_AHEAD_MAX + 6))


async def test_M4_snapshot_replaces_the_waiting_entries_and_later_ones_wait_for_it():
    queue, slices = recording_queue()
    queue.add(entries(1, 3))
    queue.on_write(Install(7, 1, 1, Offer(1, 20, 1, b"")))
    queue.add(entries(21, 22))
    queue.on_persisted(6)
    queue.finish()
    assert slices == []
    queue.on_persisted(7)
    queue.finish()
    assert slices == [[21, 22]]
