"""Four months of compressed business dates on a real cluster, with a retention of 35 dates.

A date lasts as long as its fixed amount of work takes. The archiver therefore runs in this process,
where it can get a new calendar on each date. The real service archives the last one.
"""

import json
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from datetime import datetime

import pytest
from msgspec.structs import replace

from coordinator.runtime.clocks import wall_ms
from deploy.backup import BackupError, keys
from deploy.backup.archive import Archive
from deploy.backup.archive_reader import ArchiveReader
from deploy.backup.archiver import Archiver
from deploy.backup.repository import Repository
from deploy.backup.target import DirectoryTarget
from deploy.local.kinds import Kind
from deploy.local.open import opened
from deploy.operations.alarms import alarms, faults
from deploy.topology import Retention, Simulation, find, standard_acquirers, with_test_acquirers
from deploy.topology.toml_file import topology_toml
from kessai import Client, DeclinedError, RejectedError, RetryPolicy, Service, Type
from node.ledger.horizon import add_days
from node.storage.database import DATABASE
from node.storage.recovery import DISK
from tests.compatibility.command_line import kessai
from tests.deploy.ledger_export import export_current_ledger
from tests.deploy.small import leading
from tests.waiting import LIMIT_S, until

pytestmark = pytest.mark.soak

FIRST, DAYS, SALES, FAILOVER_EVERY = 20300101, 35, 2, 21
REFUND_AFTER = (25, 10, *[1] * 14)
"""For each terminal, the dates between one of its sales and the refund."""


class Shop:
    """A terminal that does the same work on every date, and keeps its receipts."""

    def __init__(self, client, refund_after):
        self.late = slice(-refund_after - 1, -refund_after)
        self.client, self.receipts, self.refundable = client, [], []

    def settle(self, kind, amount, **options):
        for _ in range(int(LIMIT_S)):  # during a failover, a card payment may be declined
            try:
                self.receipts.append(self.client.submit(kind, amount, "tok-demo-0001", **options))
                return self.receipts[-1].key
            except DeclinedError as error:
                self.receipts.append(error.receipt)
            except RejectedError as error:
                print(error)
            time.sleep(1)
        pytest.fail("a payment is never approved")

    def trade(self, date):
        day = datetime.strptime(str(date), "%Y%m%d").date()
        card = {"business_date": day, "brand": "VISA"}
        e_money = {"business_date": day, "service": Service.E_MONEY}
        sales = [self.settle(Type.SALE, 1000, **card) for _ in range(SALES)]
        self.settle(Type.TOP_UP, 20 * SALES, **e_money)
        for _ in range(SALES):
            self.settle(Type.SALE, 20, **e_money)
        self.refundable.append(sales[0])
        for sale in (sales[1], *self.refundable[self.late]):
            self.settle(Type.REFUND, 300, original_key=sale, **card)
        self.receipts.append(self.client.close_day(business_date=day))


class Centre:
    """A running cluster with its shops and its archive."""

    def __init__(self, name, folder, stack):
        topology = with_test_acquirers(find(name), standard_acquirers(Simulation(latency_ms=0)))
        short_log = {"log_keep_entries": 20, "log_keep_absent_s": int(LIMIT_S)}
        limits = replace(topology.limits, test_retention=True, **short_log)
        topology = replace(topology, limits=limits, retention=Retention(DAYS))
        self.cluster = stack.enter_context(opened(Kind.PROCESSES, topology, folder / "cluster"))
        self.cluster.start()
        self.topology, self.folder, self.starts_ms = self.cluster.topology, folder, []
        self.recipient = keys.generate(folder / "key.txt")
        self.repository = Repository(DirectoryTarget(folder / "backup"))
        file = folder / "topology.toml"
        file.write_bytes(topology_toml(self.topology))
        done = kessai("backup", "archive", "set", self.repository.url, "-t", file, "--yes")
        assert done.exit_code == 0, done.output
        self.pool = stack.enter_context(ThreadPoolExecutor(len(REFUND_AFTER) + 1))
        self.shops = [
            Shop(stack.enter_context(self.client(n)), dates) for n, dates in enumerate(REFUND_AFTER)
        ]

    def client(self, number):
        return Client(
            list(self.topology.terminal_endpoints.values()),
            merchant="M1",
            terminal=f"T{number:02d}",
            journal=self.folder / "journals",
            tls=self.topology.certificate("gateway"),
            retry=RetryPolicy(deadline_ms=1000 * LIMIT_S),
        )

    def begin_date(self):
        self.starts_ms.append(wall_ms())
        self.today = add_days(FIRST, len(self.starts_ms) - 1)

    def retention(self):
        """Fit a calendar in which today begins now, and the horizon began when it really did."""
        now_ms, past = wall_ms(), self.starts_ms[-DAYS - 1 : -1]
        day_ms = (now_ms - past[0]) // len(past) if past else 60_000
        return Retention(DAYS, test_calendar=(self.today, now_ms, day_ms))

    def archive(self):
        """Make a pass. Returns None if a failover has interrupted it."""
        shared = self.topology.cluster, self.topology.control_endpoints, self.repository
        encryptor = keys.Encryptor([self.recipient])
        self.archiver = Archiver(*shared, encryptor, self.retention(), print, self.folder)
        with suppress(BackupError):
            return self.archiver.run_once()
        return None

    def has_deleted(self):
        metric = "kessai_retention_deleted_records_total"
        return self.archiver and self.archiver.metrics.registry.get_sample_value(metric)

    def trade(self, *, with_failover):
        """Trade and archive for one date. The leader is killed during the deletion, if any."""
        self.begin_date()
        self.archiver, leader = None, with_failover and leading(self.cluster).node
        archiving = self.pool.submit(until, self.archive, "a pass succeeds")
        trading = [self.pool.submit(shop.trade, self.today) for shop in self.shops]
        if leader:
            until(lambda: self.has_deleted() or archiving.done(), "deletion has begun")
            self.cluster.kill([leader])
        for each in (archiving, *trading):
            each.result()
        if leader:
            self.cluster.start([leader])
            until(lambda: not faults(self.cluster.view()), "the killed node is in sync")

    def run_service(self):
        """Archive one more date with the real command, and return its topology file."""
        self.begin_date()
        file = self.folder / "topology.toml"
        file.write_bytes(topology_toml(replace(self.topology, retention=self.retention())))
        options = "-t", file, "-r", self.recipient, "--scratch", self.folder, "--once"
        command = sys.executable, "-m", "kessai", "backup", "run", "--to", self.repository.url
        subprocess.run([*command, *options], check=True)
        return file

    def archived(self):
        reader = ArchiveReader(Archive(self.repository))
        key = keys.Decryptor([self.folder / "key.txt"])
        for date in reader.dates():
            yield from reader.export(date, key, self.folder)

    def file_sizes(self):
        return [each.stat().st_size for each in self.cluster.root.glob(f"*/*/{DISK}/{DATABASE}")]


def of_kind(kind, lines):
    return [row for row in map(json.loads, lines) if row["kind"] == kind]


@pytest.mark.parametrize(("name", "dates"), [("one-site-3node", 120), ("postgres-3node", 45)])
def test_the_ledger_stops_growing_and_every_payment_is_kept_exactly_once(tmp_path, name, dates):
    sizes = []
    with ExitStack() as stack:
        centre = Centre(name, tmp_path, stack)
        assert "retention-stalled" in {each.kind for each in alarms(centre.cluster.view())}
        for number in range(1, dates + 1):
            centre.trade(with_failover=number % FAILOVER_EVERY == 0)
            sizes.append(centre.file_sizes())
        file = centre.run_service()
        exported = list(export_current_ledger(centre.topology.control_endpoints))
        (horizon,) = of_kind("horizon", exported)
        audit = kessai("audit", "--full", "-t", file)
        assert audit.exit_code == 0, audit.output
        line = f"horizon {horizon['date']}"
        until(lambda: line in kessai("status", "-t", file).output, "the status has the horizon")

    ledger, archive = of_kind("record", exported), of_kind("record", centre.archived())
    receipts = [receipt for shop in centre.shops for receipt in shop.receipts]
    print(f"{len(receipts)} receipts: {len(ledger)} in the ledger, {len(archive)} archived")
    stored = [(row["key"], row["rrn"], row["response_code"]) for row in ledger + archive]
    assert sorted(stored) == sorted((each.key, each.rrn, each.response_code) for each in receipts)
    assert horizon["date"] == add_days(FIRST, dates - DAYS)
    assert horizon["removed"] == len(archive) > len(receipts) * (dates - DAYS - 5) / dates
    assert sum(bool(row["acquirer"]) for row in archive) > len(archive) / 3
    assert any(row["original_key"][:12] not in ("", row["key"][:12]) for row in archive)
    options = "-i", tmp_path / "key.txt", "--scratch", tmp_path, "--json"
    verified = kessai("backup", "verify", centre.repository.url, *options)
    assert (verified.exit_code, json.loads(verified.stdout)["archived"]) == (0, len(archive))
    if not centre.topology.postgres:  # which reuses space only after autovacuum, in real time
        growth = [last / first for first, last in zip(sizes[39], sizes[-1], strict=True)]
        print(f"bytes on every tenth date: {sizes[9::10]}; growth since date 40: {growth}")
        assert len(growth) == len(centre.topology.nodes)
        assert max(growth) <= 1.15
