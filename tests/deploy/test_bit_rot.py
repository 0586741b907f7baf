"""One flipped bit in a running cluster gives no wrong response, and reaches no peer or backup.

For a longer run: `KESSAI_BIT_ROT_TRIALS=500 pytest -m soak -s tests/deploy/test_bit_rot.py`.
Trial N draws its node and its bit from seed N; `KESSAI_BIT_ROT_SEED` is the first N.
"""

import dataclasses
import os
import random
import shutil
import time
from collections import Counter
from contextlib import suppress
from itertools import count

import pytest
from msgspec.structs import replace

from deploy.backup import BackupError, keys
from deploy.backup.repository import Repository
from deploy.backup.service import BackupService, Schedule
from deploy.backup.target import open_target
from deploy.backup.verify import Verifier
from deploy.clusters.node_client import is_in_sync, leader_of
from deploy.local.processes import ProcessCluster
from deploy.operations.audit import audit
from kessai_client.client import Client
from kessai_client.retry import RetryPolicy
from node.rebuild.files import DAMAGE_FILE
from node.settings import Limits, Rebuild, Timings
from node.storage import DAMAGED
from node.storage.pages import PAGE_BYTES
from tests.deploy import small
from tests.node.storage.parts import DATABASE, flip
from tests.waiting import LIMIT_S, until

pytestmark = pytest.mark.soak

TRIALS = int(os.environ.get("KESSAI_BIT_ROT_TRIALS", "20"))
FIRST_SEED = int(os.environ.get("KESSAI_BIT_ROT_SEED", "0"))

JOURNALED = 150
"""How many of the newest payments can be retried. Older ones can only be looked up."""

DAY_S = 86_400
WAL_HEADER_BYTES, WAL_FRAME_BYTES = 32, 24 + PAGE_BYTES


class FlippedBit:
    """A random bit that was flipped in a database, or in the used part of its write-ahead log."""

    def __init__(self, folder, in_wal, draw):
        self.file = folder / (f"{DATABASE}-wal" if in_wal else DATABASE)
        content = self.file.read_bytes()
        offset = int(draw.random() * (used_wal_bytes(content) if in_wal else len(content)))
        mask = 1 << draw.randrange(8)
        flip(self.file, offset, mask)
        damaged = bytearray(content)
        damaged[offset] ^= mask
        # A new header discards all frames of a write-ahead log.
        start, size = (0, WAL_HEADER_BYTES) if in_wal else (offset & -PAGE_BYTES, PAGE_BYTES)
        self._range = slice(start, start + size)
        self._damaged = damaged[self._range]

    def is_present(self):
        with suppress(FileNotFoundError):
            return self.file.read_bytes()[self._range] == self._damaged
        return False


def used_wal_bytes(content):
    """The size of the header and of the frames that have its salt."""
    end = WAL_HEADER_BYTES
    while end < len(content) and content[end + 8 : end + 16] == content[16:24]:
        end += WAL_FRAME_BYTES
    return min(end, len(content))


class Terminal:
    """Makes payments, and checks every response against the receipts that it has."""

    def __init__(self, client):
        self.client, self.receipts, self.total_minor = client, [], 0

    def pay(self, payments, draw):
        for _ in range(payments):
            amount_minor = draw.randrange(1, 10_000)
            receipt = self.client.sale(amount_minor, "tok-card")
            assert receipt.approved
            assert not self.receipts or receipt.rrn > self.receipts[-1].rrn
            self.receipts.append(as_replay(receipt))
            self.total_minor += amount_minor

    def check_history(self, draw):
        for receipt in draw.sample(self.receipts[-JOURNALED:], 10):
            assert self.client.resume(receipt.key) == receipt
        for receipt in draw.sample(self.receipts, 10):
            assert as_replay(self.client.inquire(receipt.key).receipt) == receipt
        (total,) = self.client.totals()
        assert (total.count, total.captured_minor) == (len(self.receipts), self.total_minor)


def as_replay(receipt):
    return dataclasses.replace(receipt, replayed=True)


def back_up_and_verify(cluster, node, folder):
    """Back up from `node`, or from any node if that one refuses, and restore the backup."""
    folder.mkdir()
    encryptor = keys.Encryptor([keys.generate(folder / "key.txt")])
    repository = Repository(open_target(str(folder / "backup")))
    endpoints, attempts, reports = cluster.topology.control_endpoints, count(), []

    def back_up():
        service = BackupService(
            cluster.topology.cluster,
            endpoints if next(attempts) else {node: endpoints[node]},
            repository,
            encryptor,
            Schedule(1, DAY_S, DAY_S),
            lambda kind, detail: reports.append(detail),
            folder,
        )
        with suppress(BackupError):
            return service.run_once()
        return None

    until(back_up, "a backup succeeds")
    assert not [each for each in reports if "sent a damaged" in each]
    (folder / "scratch").mkdir()
    verifier = Verifier(repository, keys.Decryptor([folder / "key.txt"]), reports.append)
    verification = verifier.run(None, folder / "scratch")
    assert verification.problems == []
    shutil.rmtree(folder)
    return verification


def await_recovery(cluster, before, victim, bit):
    """Wait until the bit is gone and all replicas are in sync, and audit them."""

    def poll():
        time.sleep(0.1)
        is_present, statuses = bit.is_present(), cluster.statuses()
        for name, status in statuses.items():
            if status and name != victim:
                assert status.role != "halted", f"{name}: {status.reason}"
                assert status.disk_id == before[name].disk_id, f"{name} was rebuilt"
        if is_present or not is_healthy(statuses):
            return None
        result = audit(cluster.topology.control_endpoints)
        assert result.problems == ()
        return result if result.ok and is_healthy(cluster.statuses()) else None

    return until(poll, f"{victim} has halted and is rebuilt, or has overwritten the bit")


def is_healthy(statuses):
    return leader_of(statuses) is not None and all(
        status and status.role != "halted" and is_in_sync(statuses, name)
        for name, status in statuses.items()
    )


def run_trial(cluster, terminal, seed):
    """Returns the role of the damaged node, the damaged file, and what became of the bit."""
    draw = random.Random(seed)
    terminal.pay(1, draw)  # the write-ahead log of a rebuilt node may be empty
    before = until(lambda: is_healthy(statuses := cluster.statuses()) and statuses)
    leader, role = leader_of(before).node, ("leader", "follower")[seed % 2]
    victim = leader if role == "leader" else draw.choice(sorted(set(before) - {leader}))
    folder, paid_before = cluster.root / "data" / victim, len(terminal.receipts)
    bit = FlippedBit(folder, seed % 4 >= 2, draw)

    terminal.check_history(draw)
    terminal.pay(4, draw)
    backup = back_up_and_verify(cluster, victim, cluster.root / "backup")
    terminal.check_history(draw)
    result = await_recovery(cluster, before, victim, bit)
    terminal.check_history(draw)

    assert {each.records for each in result.replicas} == {len(terminal.receipts)}
    assert paid_before - 1 <= backup.records <= len(terminal.receipts)
    archives = list(cluster.root.glob("data/*/aside-*"))
    for archive in archives:
        assert archive.parent == folder
        assert DAMAGED in (archive / DAMAGE_FILE).read_text()
        shutil.rmtree(archive)
    return role, bit.file.name, "rebuilt" if archives else "overwritten"


@pytest.fixture
def prompt_first_scan(tmp_path_factory, monkeypatch):
    """Shorten the pause before a node's first page scan, also after it re-executes itself."""
    folder = tmp_path_factory.mktemp("site")
    (folder / "sitecustomize.py").write_text(
        "from node.storage import scrub\nscrub.FIRST_PAGE_SCAN_S = scrub.PAGE_SCAN_PAUSE_S\n"
    )
    monkeypatch.setenv("PYTHONPATH", str(folder), prepend=os.pathsep)


@pytest.fixture
def cluster(tmp_path, prompt_first_scan):
    topology = small.topology()
    topology = replace(
        topology,
        etcd=topology.etcd[:1],
        tls="",
        rebuild=Rebuild(automatic=True, delay_s=0),
        timings=Timings(suspicion_ms=600, eviction_ms=1200, etcd_deadline_ms=2000),
        limits=Limits(log_keep_entries=50),  # so that a rebuild installs a snapshot
    )
    with ProcessCluster(topology, tmp_path, owned=True) as started:
        started.start(wait_s=LIMIT_S)
        yield started


@pytest.fixture
def terminal(cluster):
    with Client(
        list(cluster.topology.terminal_endpoints.values()),
        merchant="M1",
        terminal="T1",
        journal=cluster.root / "journal",
        tls=cluster.topology.certificate("gateway"),
        retry=RetryPolicy(deadline_ms=LIMIT_S * 1000),
    ) as client:
        made = Terminal(client)
        made.pay(JOURNALED, random.Random(FIRST_SEED))
        yield made


def test_flipped_bit_on_one_disk_causes_no_wrong_response_and_reaches_no_other_node(
    cluster, terminal
):
    """Random bit flips on one node's disk never give a wrong reply or corrupt another replica."""
    outcomes = Counter()
    for seed in range(FIRST_SEED, FIRST_SEED + TRIALS):
        outcome = run_trial(cluster, terminal, seed)
        print(f"seed {seed}:", *outcome, flush=True)
        outcomes[outcome] += 1
    print(dict(outcomes))
    assert any(result == "rebuilt" for _, _, result in outcomes)


def test_damaged_node_is_rebuilt_only_once_two_intact_replicas_are_running(cluster, terminal):
    draw = random.Random(FIRST_SEED)
    before = until(lambda: is_healthy(statuses := cluster.statuses()) and statuses)
    cluster.stop(["a2", "a3"])
    bit = FlippedBit(cluster.root / "data/a2", False, draw)
    cluster.start(["a2"])
    until(lambda: (status := cluster.statuses()["a2"]) and "rebuild waits" in status.reason)
    assert bit.is_present()
    cluster.start(["a3"])
    await_recovery(cluster, before, "a2", bit)
    assert (cluster.root / "data/a2/aside-1" / DAMAGE_FILE).exists()
    terminal.check_history(draw)
