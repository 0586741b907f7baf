"""Crash safety under SIGKILL: persisted writes survive, and snapshot installs are atomic."""

import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from node.replication.interface import Write
from node.storage import AuditReport, SnapshotFile, Store
from tests.node.storage.parts import (
    RecordingListener,
    crash_image,
    log,
    settle,
    settled_and_flushed,
)

CHILD = """
import sys
import time
from pathlib import Path
from node.replication.interface import Write
from node.storage import Store
from tests.node.storage.parts import RecordingListener, log

class PrintingListener(RecordingListener):
    def persisted(self, number):
        print(number, flush=True)
        super().persisted(number)

store, _ = Store.open(Path(sys.argv[1]), node="a1", flush_rows=8)
keep = int(sys.argv[2])
listener = PrintingListener()
store.start(listener)
for entry in log(5000):
    store.write(Write(entry.index, entry.index, 1, None, (entry,)))
    store.apply([entry])
    if entry.index > keep:
        store.prune(entry.index - keep)
    while entry.index == keep + 15 and not store.prune_index:
        time.sleep(0.001)
    listener.until(lambda e: e.number >= entry.index - 20)
"""


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    ("lines", "keep"),
    [
        (3, 5000),
        pytest.param(40, 5000, marks=pytest.mark.soak),
        (25, 4),
        pytest.param(60, 30, marks=pytest.mark.soak),
    ],
)
def test_writes_reported_as_persisted_survive_sigkill(
    tmp_path: Path, lines: int, keep: int
) -> None:
    """Every log entry that the store reported as on disk is still there after SIGKILL.

    Some cases prune the log continuously.
    """
    child = subprocess.Popen(
        [sys.executable, "-c", CHILD, str(tmp_path), str(keep)], stdout=subprocess.PIPE, text=True
    )
    assert child.stdout is not None
    heard = [child.stdout.readline() for _ in range(lines)]
    os.kill(child.pid, signal.SIGKILL)
    heard += child.stdout.readlines()
    child.wait()
    child.stdout.close()
    reported = int([line for line in heard if line.endswith("\n")][-1])
    store, recovered = Store.open(tmp_path, node="a1", entries_in_memory=10_000)
    last = recovered.meta.prune_index + len(recovered.entries)
    assert last >= reported >= lines
    assert recovered.meta.promised >= reported
    assert recovered.entries == tuple(log(last)[recovered.meta.prune_index :])
    assert (recovered.meta.prune_index > 0) == (keep < 5000)
    report = store.audit(0)
    store.start(RecordingListener())
    assert report.result(20).problem == ""
    store.close()


# One run after the other, in processes forked from this one: the first is killed before its first
# step, the next before its second, and so on until one comes through. A step is a statement of the
# writer, a move of the high-water record, a report, the removal of the file.
KILL_AT_EACH_STEP = """
import os, shutil, signal, sys
from pathlib import Path
from node.replication.messages import Offer
from node.replication.interface import Install
from node.storage import Store
from node.storage.hard_state import HighWater
from tests.node.storage.parts import RecordingListener

reference, folder, source, index, chain, promised = sys.argv[1:]

def run_until_step(folder, last):
    steps = []

    def step(name):
        steps.append(name)
        (folder / "steps").write_text("\\n".join(steps))
        if len(steps) > last:
            os.kill(os.getpid(), signal.SIGKILL)

    class Marked(RecordingListener):
        def persisted(self, number):
            step(f"persisted {number}")
            super().persisted(number)

    def before(owner, name):
        original = getattr(owner, name)
        def wrapped(self, *arguments, **named):
            if name != "unlink" or self.name.endswith(".part"):
                step(name)
            return original(self, *arguments, **named)
        setattr(owner, name, wrapped)

    def trace(cursor, sql, bindings):
        step(sql)
        return True

    store, recovered = Store.open(folder, node="a1")
    offer = Offer(9, int(index), 1, bytes.fromhex(chain))
    part = store.snapshot_part(offer.index, offer.hash)
    part.write_bytes(Path(source).read_bytes())
    store.check_snapshot(part, offer)
    before(HighWater, "record_mark")
    before(Path, "unlink")
    store._database.connection.exec_trace = trace
    listener = Marked()
    store.apply([e for e in recovered.entries if recovered.meta.applied_index < e.index <= 5])
    store.install(Install(7, int(promised), 4, offer), part)
    store.start(listener)
    listener.until(lambda e: e.number == 7)
    store.close()
    os._exit(0)

code, last = -signal.SIGKILL, 0
while code == -signal.SIGKILL:
    at = Path(folder) / str(last)
    shutil.copytree(reference, at)
    pid = os.fork()
    if not pid:
        try:
            run_until_step(at, last)
        finally:
            os._exit(1)
    code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    last += 1
sys.exit(code)
"""

BEFORE = 5
AFTER = 12


def state(folder: Path) -> tuple[object, ...]:
    """Restart the store, reapply its log, and return the replica's state."""
    store, recovered = Store.open(folder, node="a1", entries_in_memory=100)
    listener = RecordingListener()
    store.start(listener)
    missing = recovered.entries[recovered.meta.applied_index - recovered.base.index :]
    store.apply([entry for entry in missing if entry.index <= BEFORE])
    report = store.audit(0).result(20)
    store.close()
    assert report.problem == ""
    return (
        recovered.meta.disk_id,
        recovered.meta.cluster_id,
        recovered.meta.promised,
        recovered.meta.configuration_revision,
        recovered.meta.prune_index,
        recovered.base.hash,
        recovered.entries,
        report.index,
        report.chain_hash,
        report.ledger_digest,
    )


def replica(folder: Path, tail: int) -> None:
    """Create a crashed disk: 3 flushed entries, 2 unflushed ones and `tail` uncommitted ones."""
    store, listener, entries = settled_and_flushed(folder.with_suffix(".live"), 3)
    more = log(BEFORE - 3, after=entries[-1])
    settle(store, listener, more, first_number=4)
    store.write(Write(6, 2, 1, None, tuple(log(tail, epoch=2, after=more[-1]))))
    listener.until(lambda e: e.number == 6)
    crash_image(folder.with_suffix(".live"), folder)
    store.close()


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    "tail", [pytest.param(0, marks=pytest.mark.soak), pytest.param(7, marks=pytest.mark.soak), 9]
)
def test_snapshot_install_is_atomic_under_sigkill_at_any_step(
    tmp_path: Path, donor: tuple[SnapshotFile, AuditReport], tail: int
) -> None:
    """SIGKILL at any step of a snapshot install leaves either the old state or the new one.

    The promised epoch never decreases, and a reported install is never lost.
    """
    made, expected = donor
    reference, runs = tmp_path / "reference", tmp_path / "runs"
    replica(reference, tail)
    old = state(Path(shutil.copytree(reference, tmp_path / "old")))
    arguments = [reference, runs, made.path, made.index, made.hash.hex(), 6]
    subprocess.run(
        [sys.executable, "-c", KILL_AT_EACH_STEP, *map(str, arguments)], timeout=300, check=True
    )
    became: list[bool] = []
    folders = sorted(runs.iterdir(), key=lambda folder: int(folder.name))
    for folder in folders:
        steps = (folder / "steps").read_text().splitlines()
        found = state(folder)
        new = found[4] == AFTER
        if new:
            assert found[:2] == old[:2]
            assert found[2:9] == (6, 4, AFTER, made.hash, (), AFTER, made.hash)
            assert found[9] == expected.ledger_digest
            assert not list((folder / "disk" / "snapshots").iterdir())
        else:
            assert found == old
            assert "persisted 7" not in steps
        became.append(new)
    # The old one up to the commit, the new one from then on; and steps on both sides of it.
    assert became == sorted(became)
    assert became.count(False) >= 8
    assert became.count(True) >= 4
