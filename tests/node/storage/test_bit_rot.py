"""One flipped bit in a replica's files gives no wrong answer, and reaches no peer or backup."""

import hashlib
import random
import shutil
from collections import Counter
from contextlib import closing, suppress
from functools import cache
from pathlib import Path

import apsw
import pytest

from node.ledger.audit import digest
from node.ledger.commands import encode_batch
from node.replication.interface import Write
from node.replication.log import Entry, chain_hash
from node.storage import (
    DAMAGED,
    AuditJob,
    StoreFailed,
    StoreRefused,
    recovery,
    scrub,
    snapshot,
)
from node.storage.audit_checkpoint import CheckpointDamaged
from node.storage.errors import SnapshotUnreadable
from node.storage.pages import PAGE_BYTES
from node.storage.restore import LedgerImage
from tests.node.storage.parts import (
    DATABASE,
    STAMP_MS,
    WAIT_S,
    flip,
    log,
    opened,
    pruned_to,
    sale,
    settle,
)

PRUNED, FLUSHED, WRITTEN = 4, 12, 14
ENTRIES = log(WRITTEN, commands=70)
SALES = [sale(100_000 + number) for number in range(70, 70 * (WRITTEN + 1))]

PAGE_KINDS = (
    "sqlite_schema leaf",
    "meta leaf",
    "ledger internal",
    "ledger leaf",
    "ledger_key internal",
    "ledger_key leaf",
    "log internal",
    "log leaf",
    "log overflow",
    "free",
)
KINDS = (*PAGE_KINDS, "wal", "high-water", "snapshot", "audit.db")
ROLES = ("leader", "follower", "restarted")


@pytest.fixture(autouse=True)
def large_disk_without_background_scans(monkeypatch):
    monkeypatch.setattr(recovery, "READ_AT_ONCE_BYTES", 0)
    monkeypatch.setattr("node.storage.audit_job.INLINE_ROWS", 10**6)
    monkeypatch.setattr(scrub.Scanner, "start", lambda self: None)


@pytest.fixture(scope="module")
def template(tmp_path_factory):
    """A stopped replica with every kind of page."""
    folder = tmp_path_factory.mktemp("template")
    store, listener, _ = opened(folder)
    store.bind_cluster("tokyo")
    settle(store, listener, ENTRIES[:FLUSHED])
    store.audit(0, AuditJob(incremental=True)).result(WAIT_S)
    store.prune(PRUNED)
    pruned_to(store, PRUNED)
    store.close()
    return folder


def pages_by_kind(file):
    with closing(apsw.Connection(str(file), flags=apsw.SQLITE_OPEN_READONLY)) as connection:
        used = dict(connection.execute("SELECT pageno, name || ' ' || pagetype FROM dbstat"))
    found = {}
    for page in range(1, file.stat().st_size // PAGE_BYTES + 1):
        found.setdefault(used.get(page, "free"), []).append(page)
    return found


@cache
def entry_of_retries():
    payload = encode_batch(STAMP_MS + 99, tuple(SALES))
    return Entry(WRITTEN + 1, 1, payload, chain_hash(ENTRIES[-1].hash, WRITTEN + 1, 1, payload))


class Replica:
    """A running replica with entries in its write-ahead log, and a snapshot on offer."""

    def __init__(self, template, folder):
        self.folder = Path(shutil.copytree(template, folder))
        self.store, self.listener, _ = opened(folder, entries_in_memory=1)
        self.offered = self.store.make_snapshot().result(WAIT_S)
        settle(self.store, self.listener, ENTRIES[FLUSHED:])

    def damage(self, kind, pages, draw):
        """Flip one random bit in the given kind of database page or file."""
        disk = self.folder / "disk"
        if kind in PAGE_KINDS:
            file = self.folder / DATABASE
            offset = (draw.choice(pages[kind]) - 1) * PAGE_BYTES + draw.randrange(PAGE_BYTES)
        elif kind == "wal":
            file = disk / "settlement.db-wal"
            offset = draw.randrange(file.stat().st_size)
        elif kind == "high-water":
            file, offset = disk / kind, draw.choice((0, 4096)) + draw.randrange(128)
        else:
            file = self.offered.path if kind == "snapshot" else disk / kind
            offset = draw.randrange(file.stat().st_size)
        flip(file, offset, 1 << draw.randrange(8))

    def crash_and_restart(self):
        copy = Path(shutil.copytree(self.folder, self.folder.with_suffix(".copy")))
        self.store.close()
        for name in ("settlement.db", "settlement.db-wal", "high-water", "audit.db"):
            (self.folder / "disk" / name).write_bytes((copy / "disk" / name).read_bytes())
        self.store, self.listener, recovered = opened(self.folder, entries_in_memory=1)
        self.store.apply(ENTRIES[recovered.meta.applied_index :])
        self.offered = self.store.make_snapshot().result(WAIT_S)

    def answer_retries(self):
        """Return the admission results of repeating every sale, and a terminal's interim totals."""
        return self.store.admit(SALES), self.store.read_interim_totals("T0000001", 1).totals

    def send_log(self):
        return self.store.read_log(PRUNED + 1, 10**9)

    def back_up_log(self):
        _, entries = self.store.read_committed(PRUNED + 1, 10**9)
        return entries[: FLUSHED - PRUNED]

    def send_snapshot(self):
        """Send the offered snapshot, or a new one if it is damaged."""
        with suppress(SnapshotUnreadable), self.store.discard_unreadable_snapshot():
            return self.send(self.offered)
        return self.send(self.store.make_snapshot().result(WAIT_S))

    def send(self, made):
        sent = self.folder / "sent"
        with made.open() as file, sent.open("wb") as out:
            while data := made.read(file, out.tell()):
                out.write(data)
        return restored(sent)

    def back_up_snapshot(self):
        _, file = self.store.open_snapshot().result(WAIT_S)
        with file:
            (self.folder / "backup").write_bytes(file.read())
        return restored(self.folder / "backup")

    def audit(self):
        """Run a routine audit, and return its problem and chain hash."""
        with suppress(CheckpointDamaged):  # it is rebuilt, and the node keeps running
            self.store.audit(0, AuditJob(incremental=True)).result(WAIT_S)
        report = self.store.audit(0, AuditJob(incremental=True)).result(WAIT_S)
        return report.problem, report.chain_hash

    def apply_retries(self):
        """Apply a log entry that repeats every sale, and return its receipts, which are replays."""
        entry = entry_of_retries()
        self.store.write(Write(99, 1, 1, None, (entry,)))
        return self.store.apply([entry])[-1]

    def scan(self):
        """Runs one page scan now, and returns what it reports."""
        found = []
        scanner = scrub.PageScanner(
            self.store._database,
            lambda reason, cause: found.append(reason),
            10**12,
            starts_now=True,
        )
        scanner._pauses_s = iter([0.0])
        scanner.run()
        return found


RESTORED = {}
"""By the hash of a snapshot's bytes, which are the same in most trials."""


def restored(file):
    """Restore a snapshot and replay the later log; return the last entry and the ledger digest."""
    key = hashlib.blake2b(file.read_bytes()).digest()
    if key not in RESTORED:
        with closing(LedgerImage(file)) as image:
            image.replay(ENTRIES[image.meta.applied_index :])
            with closing(snapshot.freeze(file, None)) as view:
                RESTORED[key] = view.last, digest(view.rows)
    return RESTORED[key]


READS = ("answer_retries", "send_log", "back_up_log", "send_snapshot", "back_up_snapshot", "audit")


def run_trials(template, tmp_path, seeds):
    """Flip one bit in a fresh replica for each seed, and check that no read returns wrong data."""
    pages = pages_by_kind(template / DATABASE)
    assert set(pages) == set(PAGE_KINDS)
    intact = Replica(template, tmp_path / "intact")
    expected = {name: getattr(intact, name)() for name in (*READS, "apply_retries")}
    assert intact.scan() == intact.listener.failures == []
    intact.store.close()

    outcomes = Counter()
    for seed in seeds:
        draw = random.Random(seed)
        kind, role = KINDS[seed % len(KINDS)], ROLES[seed % len(ROLES)]
        trial = f"seed {seed}: {kind} on a {role} replica"
        replica = Replica(template, tmp_path / f"seed-{seed}")
        replica.damage(kind, pages, draw)
        reads = draw.sample(READS, len(READS)) if role != "follower" else READS[2:]
        try:
            if role == "restarted":
                replica.crash_and_restart()
            else:
                # This scan does not halt the store, so the reads below meet the damage too.
                found = replica.scan()
                assert bool(found) == (kind in (*PAGE_KINDS, "wal")), trial
                assert all(reason.startswith(DAMAGED) for reason in found), (trial, found)
            for name in (*reads, "apply_retries"):
                assert getattr(replica, name)() == expected[name], f"{trial}: {name}"
            outcomes["unaffected"] += 1
        except StoreFailed, StoreRefused:
            assert kind not in ("high-water", "audit.db"), trial
            outcomes["halted"] += 1
        replica.store.close()
        for folder in tmp_path.glob(f"seed-{seed}*"):
            shutil.rmtree(folder)
    print(dict(outcomes))
    assert outcomes["halted"] > len(seeds) / 3


@pytest.mark.soak(ci=True)
def test_store_returns_no_wrong_data_after_one_bit_flip_on_disk(template, tmp_path):
    run_trials(template, tmp_path, range(len(KINDS)))


@pytest.mark.soak
def test_store_returns_no_wrong_data_after_a_bit_flip_in_any_file_and_role(template, tmp_path):
    """With one bit flipped in any kind of data file, the store never returns wrong data."""
    run_trials(template, tmp_path, range(len(KINDS) * len(ROLES)))


@pytest.mark.soak
def test_store_returns_no_wrong_data_in_500_random_bit_flip_trials(template, tmp_path):
    run_trials(template, tmp_path, range(1000, 1500))
