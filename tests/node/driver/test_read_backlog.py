"""Clients' reads that arrive faster than the disk serves them."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from coordinator.records import PROBE_KEY
from node.engine import Overloaded
from node.ledger.apply import Interim
from node.storage import Store
from tests.node.driver.alone import leading
from tests.waiting import until_async


@pytest.mark.parametrize(
    ("method", "arguments"), [("inquire", ("key",)), ("read_interim_totals", ("T1", 1))]
)
async def test_health_probe_overtakes_a_backlog_of_reads(tmp_path, monkeypatch, method, arguments):
    """A health probe is served ahead of queued reads, so a busy node is not taken for dead."""
    submitted, disk_ready = [], threading.Event()

    def submit(pool, work, original=ThreadPoolExecutor.submit):
        submitted.append(work.args)
        return original(pool, lambda: disk_ready.wait(60) and work())

    async with leading(tmp_path) as engine, asyncio.timeout(60):
        with monkeypatch.context() as patch:
            patch.setattr(ThreadPoolExecutor, "submit", submit)
            backlog = (getattr(engine, method)(*arguments) for _ in range(500))
            reads = asyncio.gather(*backlog, engine.inquire(PROBE_KEY))
            try:
                await until_async(lambda: (PROBE_KEY,) in submitted)
            finally:
                disk_ready.set()
        await reads
    assert submitted.index((PROBE_KEY,)) < 100


async def test_ledger_reads_beyond_the_concurrency_limit_fail_as_overloaded(tmp_path, monkeypatch):
    monkeypatch.setattr("node.embedded.replicated_ledger.READS_BOUND", 3)
    disk_ready = threading.Event()

    def read_when_ready(*arguments, original=Store.read_interim_totals):
        assert disk_ready.wait(60)
        return original(*arguments)

    monkeypatch.setattr(Store, "read_interim_totals", read_when_ready)
    async with leading(tmp_path) as engine:
        for _ in range(2):
            disk_ready.clear()
            reads = [asyncio.create_task(engine.read_interim_totals("T1", 1)) for _ in range(4)]
            await asyncio.wait(reads, return_when=asyncio.FIRST_COMPLETED)
            disk_ready.set()
            results = await asyncio.gather(*reads, return_exceptions=True)
            assert list(map(type, results)) == [Interim, Interim, Interim, Overloaded]
