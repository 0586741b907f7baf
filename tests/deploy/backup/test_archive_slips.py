"""Seeded sequences of operators' slips against the real archiver, in memory and on both engines.

Every approved sale is in the ledger or the archive, or its loss is reported. It is never denied.
Only a target that goes back may lose one, and none leaves before the days that were last set.
"""

import random
import shutil
from collections import Counter
from contextlib import AsyncExitStack, suppress
from functools import cache, partial

import pytest

from deploy.backup import BackupError, ObjectDamaged
from deploy.backup.archive import Archive
from deploy.backup.archive_reader import ArchiveReader
from deploy.backup.repository import Repository
from deploy.backup.target import open_target
from deploy.cli.backup_archive import _ask_ledger
from deploy.topology import load
from kessai_wire.control_pb2 import NodeStatus
from kessai_wire.control_pb2_grpc import ControlStub
from node.ledger.commands import Service, Type
from node.ledger.horizon import add_days
from node.ledger.retention_plan import LAST_KEY
from node.ledger.tables import MemoryStorage, Table, business_date_of
from node.postgres.clock import LedgerClock
from tests.deploy.backup.archiving import Cluster, serving
from tests.deploy.backup.direct_channel import DirectChannel
from tests.node.archiving import copy_rows
from tests.node.driver.alone import leading
from tests.node.ledger.harness import approved
from tests.node.ledger.retained_days import DAY_MS
from tests.node.postgres import nodes

DAYS = 38


class InMemory(Cluster):
    """Its handlers are called directly. The tests on real engines go through sockets."""

    def __init__(self, harness, monkeypatch):
        super().__init__(harness)
        stub = ControlStub(DirectChannel(self.handlers()))
        monkeypatch.setattr("deploy.backup.source.ControlStub", lambda channel: stub)

    def save(self):
        """Return a function that takes the ledger back to this moment."""
        saved = MemoryStorage(self.storage)
        return lambda: setattr(self, "storage", MemoryStorage(saved))


class OnEngine(Cluster):
    """Serves a real engine's ledger, at the test's time. `storage` is a copy of its rows."""

    def __init__(self, harness, monkeypatch):
        super().__init__(harness)
        self.monkeypatch = monkeypatch
        self.stack = AsyncExitStack()

    storage = property(lambda self: self.harness._run(copy_rows(self.engine)), lambda *_: None)

    def keys(self):
        return set(self.harness._run(self.read_range(Table.RECORD, "", LAST_KEY, 10_000)))

    def start(self):
        self.engine = self.harness._run(self.stack.enter_async_context(self.open()))

    def stop(self):
        self.harness._run(self.stack.aclose())

    def status(self):
        fields = {"log_format": self.log_format, "cluster_id": self.cluster_id}
        return NodeStatus(node="a1", role="writer", serving=True, **fields)

    def apply(self, *commands):
        return [self.harness._run(self.submit(each)) for each in commands]

    async def submit(self, command):
        return await self.engine.submit(command)

    async def read_range(self, *arguments):
        return await self.engine.read_range(*arguments)

    def save(self):
        name = f"saved_{self.stan}"
        self.copy("kessai", name)
        return partial(self.copy, name, "kessai")


class OnSqlite(OnEngine):
    def open(self):
        return leading(self.harness.root / "kessai", eviction_ms=600_000)

    def start(self):
        super().start()
        self.monkeypatch.setattr(self.engine.batcher.stamps, "next", lambda: self.now_ms)

    def copy(self, source, to):
        self.stop()
        replace_folder(self.harness.root / to, self.harness.root / source)
        self.start()


class OnPostgres(OnEngine):
    def __init__(self, harness, monkeypatch, dsn):
        super().__init__(harness, monkeypatch)
        self.dsn = dsn
        monkeypatch.setattr(LedgerClock, "limit", lambda *_: self.now_ms)

    def open(self):
        return nodes.serving(self.dsn)

    def copy(self, source, to):
        for table in ("payments", "ledger"):
            old, new = (
                f"kessai.{table}" if name == "kessai" else f"kessai.{name}_{table}"
                for name in (source, to)
            )
            create = f"CREATE TABLE IF NOT EXISTS {new} (LIKE {old})"
            nodes.sql(self.dsn, f"{create}; DELETE FROM {new}; INSERT INTO {new} TABLE {old}")


def replace_folder(folder, source):
    shutil.rmtree(folder, ignore_errors=True)
    shutil.copytree(source, folder)


class Operator:
    """Trades on one date after another, and makes a slip on each."""

    def __init__(self, cluster, seed):
        self.cluster = cluster
        self.harness = cluster.harness
        # Each check reads all objects again, but equal bytes need to be decrypted only once.
        self.harness.decryptor.decrypt = cache(self.harness.decryptor.decrypt)
        self.topology = load(cluster.topology_file())
        self.rng = random.Random(seed)
        self.sales = []
        self.at_risk = set()
        self.seen = Counter()
        self.last_night = self.harness.root / "last-night"
        for _ in range(DAYS + 2):
            self.trade()
        self.choose_target(self.harness.folder)
        self.back_up_ledger()
        self.service.run_once()
        self.copy_target()

    def choose_target(self, folder):
        self.harness.url = self.folder = folder
        self.repository = Repository(open_target(str(folder)))
        self.new_archiver = partial(self.cluster.new_archiver, days=DAYS, url=folder)
        self.service = self.new_archiver()
        assert self.cluster.set_policy(DAYS).exit_code == 0

    def trade(self):
        """Sell at two terminals. Late closes and refunds keep some records beyond their date."""
        do = self.cluster.do
        for terminal in ("T1", "T2"):
            self.sales.append(approved(do(Service.CREDIT, Type.SALE, terminal=terminal)).key)
            if self.rng.random() < 0.2:
                do(Service.CREDIT, Type.REFUND, 1, of=self.rng.choice(self.sales[-6:]))
            if self.rng.random() < 0.7:
                approved(do(0, Type.CLOSE, terminal=terminal))
        self.cluster.now_ms += DAY_MS

    def back_up_ledger(self):
        self.backup = self.cluster.save(), list(self.sales)

    def copy_target(self):
        self.deleted_last_night = set(self.sales) - self.cluster.keys()
        replace_folder(self.last_night, self.folder)

    def run_with(self, event):
        """Make a pass in which `event` happens between storing some records and deleting them."""
        archiver = self.new_archiver()
        events = [event, *[lambda: None] * self.rng.randrange(2)]
        delete = archiver._delete

        def delete_later(order):
            if events:
                events.pop()()
            return delete(order)

        archiver._delete = delete_later
        with suppress(BackupError):
            archiver.run_once()

    def second_service(self):
        self.run_with(self.new_archiver().run_once)

    def killed_service(self):
        def kill():
            raise BackupError("killed")

        self.run_with(kill)

    def copy_during_a_pass(self):
        self.run_with(self.copy_target)

    def other_target(self):
        folder = self.harness.root / "safety-copy"
        if self.rng.random() < 0.5:
            shutil.copytree(self.folder, folder)
        with suppress(BackupError):
            self.new_archiver(url=folder).run_once(is_service=self.rng.random() < 0.5)
        shutil.rmtree(folder, ignore_errors=True)

    def old_file(self):
        with suppress(BackupError):
            self.new_archiver(days=35).run_once(is_service=self.rng.random() < 0.5)

    def restore(self):
        """Go back to the backup, as a new cluster or as after a forced failover."""
        go_back, sales = self.backup
        go_back()
        self.sales = list(sales)
        if self.rng.random() < 0.5:
            self.cluster.cluster_id += "r"
        self.deleted_last_night -= self.cluster.keys()
        self.choose_target(self.folder)

    def target_goes_back(self):
        self.at_risk |= set(self.sales) - self.cluster.keys() - self.deleted_last_night
        replace_folder(self.folder, self.last_night)

    def move_target(self):
        self.choose_target(self.folder.rename(f"{self.folder}m"))

    def serve(self):
        """Make the regular pass. It may stop only for a loss, which is then sometimes accepted."""
        self.repository.record_restore(self.cluster.cluster_id, 1)
        try:
            self.service.run_once(is_service=True)
        except ObjectDamaged:
            assert self.seen["target_goes_back"]
            assert self.cluster.read("list").exit_code == 1
            if self.rng.random() < 0.7:
                self.new_archiver(accepted=10**6).run_once()

    def check(self):
        """Look up each deleted sale, with or without the ledger, and return the lost ones."""
        topology = self.rng.choice([None, self.topology])
        # Nothing changes during a check, and the sales of a date ask the same questions.
        ask_ledger = cache(partial(_ask_ledger, topology))
        archive = Archive(self.repository)
        archive.objects = cache(archive.objects)
        archive.read = cache(archive.read)
        reader = ArchiveReader(archive)
        first_kept = add_days(self.cluster.today, -DAYS)
        lost = set()
        for key in sorted(set(self.sales) - self.cluster.keys()):
            assert business_date_of(key) < first_kept
            try:
                assert reader.find(key, self.harness.decryptor, ask_ledger), key
                self.seen["found"] += 1
            except BackupError:
                lost.add(key)
        assert not lost or self.seen["target_goes_back"]
        self.seen["lost"] += len(lost)
        return lost

    def run(self, rounds):
        steps = [
            *(self.second_service, self.killed_service, self.other_target, self.old_file),
            *(self.back_up_ledger, self.restore, self.move_target),
            *(self.copy_target, self.copy_during_a_pass, self.target_goes_back),
        ] * rounds
        self.rng.shuffle(steps)
        for step in steps:
            print(step.__name__)
            self.trade()
            self.seen[step.__name__] += 1
            step()
            self.check()
            self.serve()
            if self.check():
                listing = self.cluster.read("list")
                assert listing.exit_code == 1 or "accepted as lost" in listing.stdout
        self.new_archiver(accepted=10**6).run_once()
        assert self.check() <= self.at_risk
        assert self.seen["found"]
        assert self.harness.command("verify")[0] == 0
        self.cluster.assert_consistent()
        print(self.seen)


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    ("seed", "rounds"),
    [(0, 1), *(pytest.param(seed, 3, marks=pytest.mark.soak(ci=True)) for seed in range(1, 11))],
)
def test_no_slip_denies_a_payment_or_loses_one_unreported(harness, monkeypatch, seed, rounds):
    with serving(InMemory(harness, monkeypatch), monkeypatch) as cluster:
        Operator(cluster, seed).run(rounds)


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("seed", [11, 12])
@pytest.mark.parametrize("engine", ["embedded", "postgres"])
def test_no_slip_denies_a_payment_on_a_real_engine(harness, monkeypatch, request, engine, seed):
    if engine == "postgres":
        cluster = OnPostgres(harness, monkeypatch, request.getfixturevalue("database"))
    else:
        cluster = OnSqlite(harness, monkeypatch)
    cluster.start()
    request.addfinalizer(cluster.stop)
    with serving(cluster, monkeypatch):
        Operator(cluster, seed).run(3)
