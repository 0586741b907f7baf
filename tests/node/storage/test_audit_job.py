"""Audits in a worker process: same results, progress, cancellation and failures."""

import asyncio
import os
import subprocess
import sys
from contextlib import closing

import psutil
import pytest

from kessai_wire.control_pb2 import AuditRequest
from kessai_wire.control_pb2_grpc import ControlStub
from node.audit import audit
from node.storage import AuditFailed, AuditJob, StoreFailed, audit_job
from node.storage.audit import Progress, audit_everything
from node.storage.audit_checkpoint import open_checkpoint
from node.storage.schema import connect
from node.storage.snapshot import freeze
from tests.node.api.fake_engine import FakeEngine
from tests.node.api.fake_server import api_channel
from tests.node.storage.parts import DATABASE, WAIT_S, log, opened, settle
from tests.waiting import until


@pytest.fixture(autouse=True)
def always_in_a_worker(monkeypatch):
    """Make every audit run in a worker process, however small the ledger is."""
    monkeypatch.setattr(audit_job, "INLINE_ROWS", -1)


@pytest.fixture
def blocked(stopped):
    """A disk whose routine audits wait, as if another one were running."""
    with open_checkpoint(stopped / "disk", lambda: None):
        yield stopped


def workers():
    """Return the running audit worker processes that this process started."""
    children = [each for each in psutil.Process().children() if each.status() != "zombie"]
    return [each for each in children if "node.storage.audit_worker" in each.cmdline()]


@pytest.mark.parametrize("incremental", [False, True])
def test_audit_worker_sees_the_requested_index_while_payments_continue(tmp_path, incremental):
    store, listener, _ = opened(tmp_path, flush_rows=1)
    entries, future = log(20), store.audit(5, AuditJob(incremental=incremental))
    settle(store, listener, entries)
    report = future.result(WAIT_S)
    assert (report.chain_hash, report.records, report.problem) == (entries[4].hash, 10, "")
    assert (report.incremental, store.audit_progress) == (incremental, "")
    assert not store._rounds.views


def test_damage_found_by_the_audit_worker_halts_the_store(stopped):
    store, listener, _ = opened(stopped)
    with closing(connect(stopped / DATABASE, None, 64)) as connection:
        connection.execute("UPDATE ledger SET crc = 1 WHERE rowid = 3").fetchall()
    with pytest.raises(StoreFailed, match="checksum of row"):
        store.audit(0).result(WAIT_S)
    listener.until_failed()


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    ("how", "why"),
    [("cancel", "cancelled"), ("close", "cancelled"), ("kill", "status -9"), ("fill", "filling")],
)
def test_an_interrupted_audit_leaves_no_worker_and_a_healthy_store(blocked, monkeypatch, how, why):
    store, listener, _ = opened(blocked)
    future = store.audit(0, job := AuditJob(incremental=True))
    (worker,) = until(workers)
    until(lambda: worker.nice() > min(os.nice(0), 18))
    assert store.audit_progress == "routine 0%"
    if how == "fill":
        monkeypatch.setattr(audit_job, "WAL_BYTES_KEPT", -1)
        monkeypatch.setattr(audit_job, "MIN_FREE_BYTES", 2**80)
    else:
        {"cancel": job.cancel, "close": store.close, "kill": worker.kill}[how]()
    with pytest.raises(AuditFailed, match=why):
        future.result(WAIT_S)
    store.close()
    assert (worker.is_running(), listener.failures) == (False, [])


async def test_an_audit_stops_when_its_caller_disconnects(blocked):
    store, _, _ = opened(blocked)

    class Engine(FakeEngine):
        async def audit(self, at_index, incremental=False):
            return await audit(store, "a1", at_index, incremental)

    async with api_channel(Engine()) as channel:
        call = ControlStub(channel).Audit(AuditRequest(incremental=True))
        (worker,) = await asyncio.to_thread(until, workers)
        assert not call.done()
        await channel.close()
        await asyncio.to_thread(until, lambda: not store.audit_progress)
        assert not worker.is_running()


def test_audit_worker_exits_when_the_node_dies(blocked):
    command = [sys.executable, "-m", "node.storage.audit_worker", "routine", blocked / DATABASE]
    with subprocess.Popen([*command, "12"], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        assert child.stdout.readline() == b"{}\n"
        child.stdin.close()
        assert child.wait(WAIT_S) == 1


def test_a_full_audit_reports_rising_progress(tmp_path):
    store, listener, _ = opened(tmp_path)
    settle(store, listener, log(4, commands=250))
    store.close()
    reported = []
    with closing(freeze(tmp_path / DATABASE, None)) as view:
        audit_everything(view, Progress(reported.append))
    assert reported == sorted(reported)
    assert {percent // 25 for percent in reported} == {0, 1, 2, 3}
