"""Four months of compressed business dates on real processes, with a retention of 35 dates."""

import json
import re
import signal
import subprocess
import sys
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from datetime import datetime

import pytest
from msgspec.structs import replace

from coordinator.runtime.clocks import wall_ms
from deploy.backup import keys
from deploy.backup.archive import Archive
from deploy.backup.archive_reader import ArchiveReader
from deploy.backup.repository import Repository
from deploy.backup.target import DirectoryTarget
from deploy.hosts.archive import topology_toml
from deploy.local.open import Kind, opened
from deploy.operations.alarms import alarms, faults
from deploy.operations.ledger_export import export_current_ledger
from deploy.topology import Retention, Simulation, find, standard_acquirers, with_test_acquirers
from kessai import Client, RejectedError, RetryPolicy, Service, Type
from node.storage.database import DATABASE
from node.storage.recovery import DISK
from tests.compatibility.command_line import kessai
from tests.deploy.small import leading
from tests.ports import free_port
from tests.waiting import LIMIT_S, until

pytestmark = pytest.mark.soak

DAYS, DAY_MS, TERMINALS, SALES, REFUND_AFTER = 35, 1500, 6, 16, 15


def with_retention(name):
    topology = with_test_acquirers(find(name), standard_acquirers(Simulation(latency_ms=0)))
    limits = replace(
        topology.limits, test_retention=True, log_keep_entries=20, log_keep_absent_s=int(LIMIT_S)
    )
    retention = Retention(DAYS, test_calendar=(20300101, wall_ms(), DAY_MS))
    return replace(topology, limits=limits, retention=retention)


class Shop:
    """A terminal that does the same work on every date, and keeps its receipts."""

    def __init__(self, client):
        self.client, self.receipts, self.rejected, self.refundable = client, [], set(), []

    def settle(self, *arguments, **options):
        while True:
            try:
                self.receipts.append(self.client.submit(*arguments, "tok-demo-0001", **options))
                return self.receipts[-1].key
            except RejectedError as error:  # a failover may decline a card payment
                self.rejected.add(error.key)
                if len(self.rejected) > 100:
                    raise
                time.sleep(0.2)

    def trade(self, date):
        day = datetime.strptime(str(date), "%Y%m%d").date()
        card = {"business_date": day, "brand": "VISA"}
        e_money = {"business_date": day, "service": Service.E_MONEY}
        sales = [self.settle(Type.SALE, 1000, **card) for _ in range(SALES)]
        self.settle(Type.TOP_UP, 20 * SALES, **e_money)
        for _ in range(SALES):
            self.settle(Type.SALE, 20, **e_money)
        self.refundable.append(sales[0])
        for sale in (sales[1], *self.refundable[-REFUND_AFTER - 1 : -REFUND_AFTER]):
            self.settle(Type.REFUND, 300, original_key=sale, **card)
        self.receipts.append(self.client.close_day(business_date=day))


def service_arguments(folder, topology_file):
    (recipient,) = keys.Decryptor([folder / "key.txt"]).recipients
    target = "--to", folder / "backup", "--scratch", folder
    return "backup", "run", "-t", topology_file, "-r", recipient, *target


@contextmanager
def backup_service(folder, topology_file):
    """Yield a function that lets the service run until it has finished a pass since a time.

    It is suspended otherwise. The ledger counts only the dates that the service reports, so it
    holds the same work however many dates pass while a slow machine trades.
    """
    address = f"127.0.0.1:{free_port()}"
    command = [sys.executable, "-m", "kessai", *service_arguments(folder, topology_file)]
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def last_pass_ms():
        time.sleep(0.1)
        assert process.poll() is None
        with suppress(OSError), opener.open(f"http://{address}/metrics", timeout=LIMIT_S) as page:
            return 1000 * float(re.search(rb"(?m)^kessai_retention_last\w+ (.+)", page.read())[1])
        return 0

    def run_pass(since_ms):
        process.send_signal(signal.SIGCONT)
        until(lambda: last_pass_ms() >= since_ms, "the service has finished a pass")
        process.send_signal(signal.SIGSTOP)

    with subprocess.Popen([*command, "--metrics", address, "--interval", "0.5s"]) as process:
        try:
            yield run_pass
        finally:
            process.send_signal(signal.SIGCONT)
            process.terminate()
    assert process.returncode == 0


def trade_for(dates, cluster, shops, run_pass):
    """Trade on so many dates, with some failovers. Yields after each date."""
    calendar = cluster.topology.retention.calendar
    with ThreadPoolExecutor(len(shops)) as pool:
        for number in range(1, dates + 1):
            time.sleep((calendar.start_ms - wall_ms()) % DAY_MS / 1000)  # until midnight
            now_ms = wall_ms()
            trading = [pool.submit(shop.trade, calendar.date_at(now_ms)) for shop in shops]
            killed = leading(cluster).node if number % 21 == 0 else None
            if killed:
                cluster.kill([killed])
            run_pass(now_ms)
            for each in trading:
                each.result()
            if killed:
                cluster.start([killed])
                until(lambda: not faults(cluster.view()), "the killed node is in sync")
            yield


def stored_records(cluster, folder):
    """Return the records of the ledger, those of the archive, and the ledger's horizon."""
    exported = list(map(json.loads, export_current_ledger(cluster.topology.control_endpoints)))
    reader = ArchiveReader(Archive(Repository(DirectoryTarget(folder / "backup"))))
    key = keys.Decryptor([folder / "key.txt"])
    lines = [json.loads(each) for day in reader.dates() for each in reader.export(day, key, folder)]
    ledger, archive = (
        [row for row in rows if row["kind"] == "record"] for rows in (exported, lines)
    )
    return ledger, archive, next(row for row in exported if row["kind"] == "horizon")


@pytest.mark.parametrize(("name", "dates"), [("one-site-3node", 120), ("postgres-3node", 55)])
def test_the_ledger_stops_growing_and_every_payment_is_kept_exactly_once(tmp_path, name, dates):
    file, sizes = tmp_path / "topology.toml", []
    keys.generate(tmp_path / "key.txt")
    with ExitStack() as stack:
        root = tmp_path / "cluster"
        cluster = stack.enter_context(opened(Kind.PROCESSES, with_retention(name), root))
        cluster.start()
        topology = cluster.topology
        file.write_bytes(topology_toml(topology))
        assert "retention-stalled" in {each.kind for each in alarms(cluster.view())}
        clients = (
            Client(
                list(topology.terminal_endpoints.values()),
                merchant="M1",
                terminal=f"T{number}",
                journal=tmp_path / "journals",
                tls=topology.certificate("gateway"),
                retry=RetryPolicy(deadline_ms=1000 * LIMIT_S),
            )
            for number in range(TERMINALS)
        )
        shops = [Shop(stack.enter_context(each)) for each in clients]
        with backup_service(tmp_path, file) as run_pass:
            run_pass(wall_ms())
            for _ in trade_for(dates, cluster, shops, run_pass):
                sizes.append([each.stat().st_size for each in root.glob(f"*/*/{DISK}/{DATABASE}")])
        once = kessai(*service_arguments(tmp_path, file), "--once")  # SIGTERM may cut a pass short
        assert once.exit_code == 0, once.output
        ledger, deleted, horizon = stored_records(cluster, tmp_path)
        audit = kessai("audit", "--full", "-t", file)
        assert audit.exit_code == 0, audit.output
        assert f"horizon {horizon['date']}" in kessai("status", "-t", file).output
    receipts = [receipt for shop in shops for receipt in shop.receipts]
    rejected = set().union(*(shop.rejected for shop in shops))
    kept = [(row["key"], row["rrn"]) for row in ledger + deleted if row["key"] not in rejected]
    assert sorted(kept) == sorted((each.key, each.rrn) for each in receipts)
    assert all(row["response_code"] != "00" for row in ledger + deleted if row["key"] in rejected)
    assert horizon["removed"] == len(deleted) > len(receipts) * (dates - DAYS - 5) / dates
    assert sum(bool(row["acquirer"]) for row in deleted) > len(deleted) / 3
    late = [row for row in deleted if row["original_key"][:11] not in ("", row["key"][:11])]
    assert late, "a refund from another date than its sale was archived"
    checked = ("-i", tmp_path / "key.txt", "--scratch", tmp_path, "--json")
    verified = kessai("backup", "verify", tmp_path / "backup", *checked)
    assert (verified.exit_code, json.loads(verified.stdout)["archived"]) == (0, len(deleted))
    print(f"{len(receipts)} receipts: {len(ledger)} in the ledger, {len(deleted)} archived")
    if not topology.postgres:  # PostgreSQL reuses space only after autovacuum, in real time
        growth = [last / first for first, last in zip(sizes[39], sizes[-1], strict=True)]
        print(f"bytes on every tenth date: {sizes[9::10]}; growth since date 40: {growth}")
        assert len(growth) == len(topology.nodes)
        assert max(growth) <= 1.15
