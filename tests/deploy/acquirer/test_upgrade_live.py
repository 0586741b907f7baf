"""Upgrades of real clusters with acquirers and retention, on both engines."""

import json
import socketserver
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from datetime import datetime

import iso8583
import pytest
from iso8583.specs import default as spec

from coordinator.runtime.clocks import wall_ms
from deploy.acquirer.storage import iterate_entries
from deploy.state import PROJECT
from kessai_client import ArchivedError, KessaiError
from node.ledger.commands import newest_format
from node.ledger.horizon import Calendar
from tests.deploy.acquirer import test_held_live
from tests.deploy.acquirer.test_held_live import await_queue, read_json
from tests.deploy.backup.test_disasters import terminal
from tests.deploy.backup.test_retention_soak import of_kind
from tests.deploy.ledger_export import export_current_ledger
from tests.deploy.reconciliation.test_reconcile_live import TERMINALS, reconcile, start
from tests.deploy.released_code import install, install_release
from tests.deploy.small import leading
from tests.waiting import until

pytestmark = pytest.mark.soak

topology = test_held_live.topology

RETENTION = """
[limits]
test_retention = true
[retention]
days = 2
test_calendar = [{0.first}, {0.start_ms}, {0.day_ms}]
"""
REAL_ACQUIRER = """
[[acquirers]]
name = "cards"
address = "{}:{}"
services = ["CREDIT"]
"""


@contextmanager
def trading(cluster, calendar):
    """Sell, refund and close at several terminals until the block ends. Yields the receipts."""
    receipts, stop = [], threading.Event()

    def trade(number):
        with terminal(cluster, f"T{number}") as client:
            while not stop.wait(0.1):
                day = datetime.strptime(str(calendar.date_at(wall_ms())), "%Y%m%d").date()
                with suppress(KessaiError):
                    receipts.append(sale := client.sale(1000, "tok-card", business_date=day))
                    receipts.append(client.refund(sale.key, 300, business_date=day))
                    client.close_day(business_date=day)

    with ThreadPoolExecutor(TERMINALS) as threads:
        terminals = [threads.submit(trade, number) for number in range(TERMINALS)]
        try:
            yield receipts
        finally:
            stop.set()
    for each in terminals:
        each.result()


@contextmanager
def backup_service(checkout):
    """Run the backup service of the installed release, always with the same command."""
    recipient = (checkout.root / "recipient.txt").read_text().strip()
    command = "./kessai", "backup", "run", "--to", "backups", "--recipient", recipient
    with subprocess.Popen(command, cwd=checkout.root) as service:
        try:
            yield
            assert service.poll() is None
        finally:
            service.terminate()


def await_archiving(cluster, receipts):
    """Wait for the next approval, and then until it has left the ledger."""
    count = len(receipts)
    key = until(lambda: receipts[count:], "a payment is approved")[0].key

    def is_archived():
        try:
            client.inquire(key)
        except KessaiError as error:
            return isinstance(error, ArchivedError)
        return False

    with terminal(cluster, "DESK") as client:
        until(is_archived, f"{key} is archived")


def test_stop_and_start_from_0_3_0_loses_nothing_and_keeps_archiving(checkout, topology):
    install_release(checkout, "67d50e9")
    calendar = Calendar(Calendar().date_at(wall_ms()), wall_ms(), day_ms=4000)
    start(checkout, topology + RETENTION.format(calendar))
    cluster = checkout.cluster("one-site")
    checkout.shell("./kessai backup keygen key.txt > recipient.txt")
    with trading(cluster, calendar) as before, backup_service(checkout):
        await_archiving(cluster, before)
    assert {each.log_format_max for each in cluster.statuses().values()} == {8}
    checkout.shell("./kessai down -t own.toml")
    install(checkout, PROJECT)
    checkout.shell("./kessai up -t own.toml")
    with trading(cluster, calendar) as after, backup_service(checkout):
        await_archiving(cluster, after)
        assert read_json(checkout, "upgrade finish")["log_format"] == newest_format()
        await_archiving(cluster, after)
    receipts = before + after
    await_queue(cluster, queued=0, held=0)
    # The service may have been stopped amid a date, which cannot be exported until it is complete.
    checkout.shell("./kessai backup run --once --to backups --recipient $(cat recipient.txt)")

    records = of_kind("record", export_current_ledger(cluster.topology.control_endpoints))
    for date in read_json(checkout, "backup archive list backups")["dates"]:
        checkout.shell(f"./kessai backup archive export backups {date['date']} -i key.txt >> old")
    archived = of_kind("record", (checkout.root / "old").read_text().splitlines())
    print(f"{len(receipts)} receipts; {len(records)} records stay, {len(archived)} are archived")
    approved = {
        (each["key"], each["rrn"])
        for each in records + archived
        if each["acquirer"] and each["response_code"] == "00"
    }
    assert approved >= {(each.key, each.rrn) for each in receipts}
    booked = [
        e for e in iterate_entries(cluster.acquirer_folder("cards")) if e.response_code == "00"
    ]
    undone = {each.original_rrn for each in booked if each.type == "REVERSAL"}
    assert sorted(e.rrn for e in booked if e.rrn not in undone) == sorted(r for _, r in approved)
    checkout.shell("./kessai backup verify backups -i key.txt; ./kessai audit --full")
    checkout.shell("./kessai down -t own.toml")
    if "[postgres]" not in topology:
        preview = "./kessai backup restore backups -i key.txt -t own.toml --replace --dry-run"
        assert f"must be in {checkout.root / 'backups'}" in checkout.shell(preview)


class Line(socketserver.StreamRequestHandler):
    """Approves everything, and notes the time in each field 90 by the message's RRN."""

    def handle(self):
        while size := int.from_bytes(self.rfile.read(2)):
            request, _ = iso8583.decode(self.rfile.read(size), spec)
            if "90" in request:
                self.server.times[request["37"]] = request["90"][10:20]
            reply = {name: request[name] for name in ("4", "11", "37", "70") if name in request}
            reply |= {"t": f"{int(request['t'][:3]) + 1:03d}0", "39": "00"}
            frame, _ = iso8583.encode(reply, spec)
            self.wfile.write(len(frame).to_bytes(2) + frame)


@pytest.fixture
def host(checkout):
    with socketserver.ThreadingTCPServer((checkout.host, 0), Line) as server:
        server.daemon_threads = True
        server.times = {}
        threading.Thread(target=server.serve_forever).start()
        yield server
        server.shutdown()


def test_upgrade_from_e60fadf_keeps_the_zeros_in_field_90(checkout, topology, host):
    def gets_zeros(name):
        cluster = checkout.cluster("one-site")
        with terminal(cluster, name) as client:
            refund = client.refund(client.sale(1000, "tok-card").key, 300)
        return until(lambda: host.times.get(refund.rrn), "the refund arrives") == "0" * 10

    has_backups = "[postgres]" not in topology
    install_release(checkout, "e60fadf")
    (checkout.root / "own.toml").write_text(topology + REAL_ACQUIRER.format(*host.server_address))
    checkout.shell("./kessai up -t own.toml; cp own.toml unchanged.toml")
    assert gets_zeros("BEFORE")
    if has_backups:
        checkout.shell("./kessai backup run --once --to backups -r $(./kessai backup keygen key)")
    checkout.shell("./kessai down -t own.toml")
    install(checkout, PROJECT)
    checkout.shell("./kessai up -t own.toml")
    assert "original_time = false" in checkout.shell("./kessai upgrade finish", status=1)
    assert gets_zeros("DURING")
    checkout.shell("echo 'original_time = false' >> own.toml")
    assert "restart" in checkout.shell("./kessai upgrade finish -t own.toml", status=1)
    checkout.shell("./kessai down; ./kessai up -t own.toml; ./kessai upgrade finish")
    assert gets_zeros("AFTER")
    checkout.shell("./kessai down -t own.toml")
    if has_backups:
        restore = "./kessai backup restore backups -i key -t unchanged.toml --replace"
        assert "original_time = false" in checkout.shell(restore, status=1)
        checkout.shell(f"{restore} --send-original-time --confirm one-site")
        assert not gets_zeros("RESTORED")
        checkout.shell("./kessai down")


def test_nodes_of_0_9_0_store_the_decline_of_an_unrouted_payment_identically(checkout):
    def pay(service, status):
        checkout.shell(
            f"./kessai pay --service {service} --amount 980 --json > paid", status=status
        )
        return json.loads((checkout.root / "paid").read_text())["reply"]["response_code"]

    release = install_release(checkout, "2a4a3e1")
    start(checkout, checkout.one_site())
    cluster = checkout.cluster("one-site")
    assert pay("unionpay", 0) == "00"

    install(checkout, PROJECT)
    upgraded = next(name for name in ("a1", "a2") if name != leading(cluster).node)
    checkout.shell(f"./kessai restart {upgraded}; ./kessai handover {upgraded}")
    assert (pay("unionpay", 1), pay("credit", 0)) == ("91", "00")
    checkout.shell("./kessai audit --full")
    categories = reconcile(checkout, 0)["accounts"]["categories"]
    assert categories["no_acquirer"]["ledger_records"] == 2

    install(checkout, release)
    checkout.shell(f"./kessai restart {upgraded}; ./kessai audit --full; ./kessai down")
