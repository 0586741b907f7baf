"""Exports at a given index, and lists of the payments after an index (X4)."""

import asyncio
import json
from collections.abc import Generator
from concurrent.futures import Future
from contextlib import nullcontext
from pathlib import Path
from typing import cast

import pytest

from node.audit import EXPORT_LINES, export, export_since, unapplied_command_lines
from node.engine import AuditUnavailable, StorageDown
from node.ledger.commands import encode_batch
from node.ledger.retention import Order, order_command
from node.replication.interface import Write
from node.replication.log import Entry
from node.storage import Storage
from tests.node.storage.parts import acquired_sale, log, opened, settle


def test_an_unapplied_archive_order_is_not_a_possible_payment():
    entry = Entry(1, 1, encode_batch(1, (order_command(Order(35)),)), b"")
    assert list(unapplied_command_lines(entry)) == []


async def test_export_since_an_index_lists_unapplied_entries_as_possible_payments(
    tmp_path: Path,
) -> None:
    """The list of payments after a log index marks logged but unapplied ones as "possible"."""
    store, listener, _ = opened(tmp_path)
    entries = log(5)
    settle(store, listener, entries[:3])
    store.write(Write(99, 1, 1, None, tuple(entries[3:])))
    listener.until(lambda heard: heard.number == 99)
    lines = [json.loads(line) async for some in export_since(store, 2) for line in some]
    assert {line["index"] for line in lines if line["kind"] == "record"} == {3}
    possible = [line for line in lines if line["kind"] == "possible"]
    assert {line["index"] for line in possible} == {4, 5}
    assert all(line["key"] and line["amount_minor"] > 0 for line in possible)
    assert [line async for some in export_since(store, 5) for line in some] == []


@pytest.mark.parametrize(("after_index", "listed"), [(0, 1), (1, 1), (2, 0)])
async def test_X4_export_since_lists_a_pending_payment_whose_result_is_unapplied(
    tmp_path: Path, after_index: int, listed: int
) -> None:
    """The leader may have committed that result and told the terminal."""
    store, listener, _ = opened(tmp_path)
    payment, (pending, result) = acquired_sale(1)
    settle(store, listener, [pending])
    store.write(Write(99, 1, 1, None, (result,)))
    listener.until(lambda heard: heard.number == 99)
    lines = [json.loads(line) async for some in export_since(store, after_index) for line in some]
    found = [(line["kind"], line["key"], line["amount_minor"]) for line in lines]
    assert found == [("possible", payment.key, payment.amount_minor)] * listed


async def test_export_waits_for_a_future_index_without_blocking_the_event_loop(
    tmp_path: Path,
) -> None:
    store, listener, _ = opened(tmp_path)
    entries = log(4)
    settle(store, listener, entries[:2])

    async def exported() -> list[str]:
        return [line async for some in export(store, 3) for line in some]

    exporting = asyncio.ensure_future(exported())
    await asyncio.sleep(0.05)
    assert not exporting.done()
    await asyncio.to_thread(settle, store, listener, entries[2:], first_number=3)
    meta = json.loads((await exporting)[0])
    assert meta["index"] == 3
    with pytest.raises(AuditUnavailable, match="index 2 has passed"):
        await anext(export(store, 2))


async def test_exports_that_wait_for_their_index_hold_no_thread(tmp_path: Path) -> None:
    """A hundred ledger exports waiting for a future log index do not exhaust the thread pool.

    Otherwise a stopping node has no free thread on which to close its store.
    """
    store, _, _ = opened(tmp_path)
    waiting = [asyncio.ensure_future(anext(export(store, 10**9))) for _ in range(100)]
    await asyncio.wait_for(asyncio.to_thread(store.close), 20)
    for each in waiting:
        with pytest.raises(StorageDown, match="closed"):
            await each


async def test_export_times_out_if_its_reader_stalls() -> None:
    """A ledger export is closed with an error if its client stops reading.

    An open export prevents checkpoints, so the write-ahead log would keep growing.
    """
    closed = asyncio.Event()

    def lines() -> Generator[str]:
        try:
            while True:
                yield "{}"
        finally:
            closed.set()

    class Endless:
        bulk_read = nullcontext

        def export(self, at_index: int) -> Future[Generator[str]]:
            done: Future[Generator[str]] = Future()
            done.set_result(lines())
            return done

    lines_read = export(cast(Storage, Endless()), 0, patience_s=0.001)
    assert len(await anext(lines_read)) == EXPORT_LINES
    await asyncio.wait_for(closed.wait(), 20)
    with pytest.raises(AuditUnavailable, match="without a read"):
        await anext(lines_read)
