"""Pruning removes the start of the log in chunks, and leaves the replica consistent."""

import json
from pathlib import Path

import apsw
import pytest
from msgspec.structs import replace

from node.replication.interface import Write
from node.replication.log import EPOCH_START, Entry, chain_hash
from node.storage import Store, StoreRefused
from node.storage.rounds import PRUNE_ENTRIES
from node.storage.schema import pack_meta, read_meta
from tests.node.storage.parts import (
    DATABASE,
    STAMP_MS,
    RecordingListener,
    crash_image,
    fetched,
    log,
    opened,
    pruned_to,
    reopened,
    settle,
    settled_and_flushed,
)


def test_pruning_removes_only_the_requested_entries_and_survives_a_restart(tmp_path: Path) -> None:
    store, listener, entries = settled_and_flushed(tmp_path, 10)
    assert store.prune_index == 0
    store.prune(6)
    pruned_to(store, 6)
    assert store.read_log(6, 10**6) == ()
    assert store.read_log(1, 10**6) == ()
    assert store.read_log(7, 10**6) == tuple(entries[6:])
    store.close()
    store, recovered = Store.open(tmp_path, node="a1", entries_in_memory=100)
    assert store.prune_index == recovered.meta.prune_index == recovered.base.index == 6
    assert (recovered.base.epoch, recovered.base.hash) == (1, entries[5].hash)
    assert store.prune_stamp_ms == recovered.meta.prune_stamp_ms == STAMP_MS + 6
    assert recovered.entries == tuple(entries[6:])
    store.start(RecordingListener())
    assert store.audit(0).result(20).chain_hash == entries[-1].hash
    meta, *rest = map(json.loads, store.export(0).result(20))
    assert (meta["prune_index"], meta["prune_hash"]) == (6, entries[5].hash.hex())
    assert [line["index"] for line in rest if line["kind"] == "entry"] == [7, 8, 9, 10]
    store.close()
    assert listener.failures == []


def test_fully_pruned_log_accepts_appends_and_truncations(tmp_path: Path) -> None:
    store, listener, entries = settled_and_flushed(tmp_path, 5)
    store.prune(5)
    pruned_to(store, 5)
    store.write(Write(6, 1, 1, None, tuple(log(3, after=entries[-1]))))
    newer = log(2, epoch=4, after=entries[-1])
    store.write(Write(7, 4, 1, 5, tuple(newer)))
    store.write(Write(8, 4, 1, 5))
    listener.until(lambda e: e.number == 8)
    assert store.read_log(6, 10**6) == ()
    store.write(Write(9, 4, 1, None, tuple(newer)))
    store.apply(newer)
    listener.until(lambda e: e.number == 9)
    image = crash_image(tmp_path, tmp_path.parent / (tmp_path.name + "-image"))
    store.close()
    for folder in (image, tmp_path):
        recovered = reopened(folder)
        assert recovered.entries == tuple(newer)
        assert (recovered.base.index, recovered.base.hash) == (5, entries[-1].hash)


def test_log_pruning_stops_at_the_applied_index_flushed_to_disk(tmp_path: Path) -> None:
    store, listener, entries = settled_and_flushed(tmp_path, 4)
    store.write(Write(5, 1, 1, None, tuple(log(3, after=entries[-1]))))
    store.apply(log(2, after=entries[-1]))
    store.prune(10**6)
    listener.until(lambda e: e.number == 5)
    pruned_to(store, 4)
    store.write(Write(6, 1, 1))
    listener.until(lambda e: e.number == 6)
    assert store.prune_index == 4
    store.audit(0).result(20)  # brings the ledger's rows to the disk: now it may go on
    pruned_to(store, 6)
    store.close()
    recovered = reopened(tmp_path)
    assert [entry.index for entry in recovered.entries] == [7]


def test_pruning_empty_log_entries_keeps_the_last_timestamp(tmp_path: Path) -> None:
    """The store remembers the last payment timestamp even after the whole log is pruned.

    C3: the log ends with a timestamped entry followed by two empty ones.
    """
    store, listener, entries = settled_and_flushed(tmp_path, 3)
    chain, starts = entries[-1].hash, []
    for index in (4, 5):
        chain = chain_hash(chain, index, index, EPOCH_START)
        starts.append(Entry(index, index, EPOCH_START, chain))
    settle(store, listener, starts, first_number=4)
    store.audit(0).result(20)
    for index in (2, 4, 5):
        store.prune(index)
        pruned_to(store, index)
    assert store.prune_stamp_ms == STAMP_MS + 3
    other, listener, _ = settled_and_flushed(tmp_path.parent / (tmp_path.name + "-other"), 1)
    other.install(*fetched(other, store.make_snapshot().result(20), number=2))
    listener.until(lambda e: e.number == 2)
    assert (other.prune_index, other.prune_stamp_ms) == (5, STAMP_MS + 3)


@pytest.mark.soak(ci=True)
def test_large_prune_proceeds_in_chunks_while_writes_continue(tmp_path: Path) -> None:
    store, listener, _ = opened(tmp_path)
    entries = log(6 * PRUNE_ENTRIES, commands=1)
    store.write(Write(1, 1, 1, None, tuple(entries)))
    store.apply(entries)
    store.audit(0).result(20)
    seen = set()
    store.prune(5 * PRUNE_ENTRIES + 7)
    more = log(40, after=entries[-1])
    for number, entry in enumerate(more, 2):
        store.write(Write(number, 1, 1, None, (entry,)))
        listener.until(lambda e, n=number: e.number == n)  # type: ignore[misc]
        seen.add(store.prune_index)
    pruned_to(store, 5 * PRUNE_ENTRIES + 7)
    assert seen <= {*range(0, 5 * PRUNE_ENTRIES + 1, PRUNE_ENTRIES), 5 * PRUNE_ENTRIES + 7}
    assert len(store.read_log(5 * PRUNE_ENTRIES + 8, 10**9)) == PRUNE_ENTRIES - 7 + 40


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    ("fields", "what"),
    [
        ({"prune_index": 3}, "entry 5 has a chain hash mismatch|entry 4 is missing"),
        ({"prune_index": 6}, "entry 5 is there, but it was pruned up to 6"),
        ({"prune_hash": "00" * 32}, "entry 5 has a chain hash mismatch"),
        ({"prune_epoch": 9}, "entry 5 has a chain hash mismatch"),
        ({"applied_index": 3}, "pruned up to 4, but the ledger is at 3"),
    ],
)
def test_store_refuses_a_prune_point_that_does_not_match_the_log(
    tmp_path: Path, fields: dict[str, object], what: str
) -> None:
    """The store does not open if its record of where the log was pruned is inconsistent."""
    store, _, _ = settled_and_flushed(tmp_path, 9)
    store.prune(4)
    pruned_to(store, 4)
    store.close()
    connection = apsw.Connection(str(tmp_path / DATABASE))
    changed = replace(read_meta(connection), **fields)
    connection.execute("UPDATE meta SET state = ?, crc = ?", pack_meta(changed)).fetchall()
    connection.close()
    with pytest.raises(StoreRefused, match=what):
        Store.open(tmp_path, node="a1")
