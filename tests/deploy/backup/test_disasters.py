"""Real clusters are backed up, destroyed and restored with the documented commands."""

import json
import re
import shutil
import subprocess
import threading
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

import pytest

from coordinator.runtime.clocks import wall_ms
from deploy.operations import etcd_auth
from kessai import Client, KessaiError
from tests.deploy.runbooks import Runbook, command_blocks, prevent_unplanned_failovers, resume_site
from tests.deploy.small import leading
from tests.ports import free_port
from tests.waiting import LIMIT_S, until

pytestmark = pytest.mark.soak

RESTORE = "./kessai backup restore backups -i backup-key.txt"


@pytest.fixture
def checkout(checkout):
    prevent_unplanned_failovers(checkout.root)
    return checkout


@pytest.fixture
def book(checkout):
    return Runbook("backup", (), checkout)


@contextmanager
def service(checkout):
    """Yields a function that waits until the service's metric says that the backup is current."""
    address = f"{checkout.host}:{free_port()}"
    recipient = (checkout.root / "recipient.txt").read_text().strip()
    line = f"./kessai backup run --to backups -r {recipient} --interval 1s --metrics {address}"
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def uploaded_ms():
        time.sleep(0.3)
        assert process.poll() is None
        with suppress(OSError), opener.open(f"http://{address}/metrics", timeout=LIMIT_S) as page:
            return 1000 * float(
                re.search(rb"(?m)^kessai_backup_last_upload\w+ (.+)", page.read())[1]
            )
        return 0

    def await_current():
        now_ms = wall_ms()
        until(lambda: uploaded_ms() > now_ms, "the backup is current")

    with subprocess.Popen(line.split(), cwd=checkout.root) as process:
        try:
            await_current()
            yield await_current
        finally:
            process.terminate()
    assert process.returncode == 0


def terminal(cluster, name, certificate="gateway"):
    return Client(
        list(cluster.topology.terminal_endpoints.values()),
        merchant="M1",
        terminal=name,
        journal=cluster.root / "journals" / name,
        tls=cluster.topology.certificate(certificate),
    )


@contextmanager
def paying(cluster):
    receipts, stop = [], threading.Event()

    def pay():
        with terminal(cluster, "LOAD") as client:
            while not stop.wait(0.05):
                with suppress(KessaiError):
                    receipts.append(client.sale(100, "tok-demo-0001"))

    with ThreadPoolExecutor(1) as thread:
        done = thread.submit(pay)
        try:
            yield receipts
        finally:
            stop.set()
    done.result()


def await_more(receipts):
    count = len(receipts) + 10
    until(lambda: len(receipts) >= count, "more payments are approved")


def test_a_cluster_that_is_wiped_under_load_is_restored(checkout, book):
    """Restoring a cluster wiped under load brings back exactly the payments that were backed up."""
    checkout.shell(
        "./kessai up -t one-site-3node && ./kessai certificates issue terminal/M1/STOLEN"
    )
    cluster = checkout.cluster("one-site")
    with terminal(cluster, "STOLEN", "terminal/M1/STOLEN") as stolen:
        stolen.sale(100, "tok-demo-0001")
    with paying(cluster) as receipts:
        book.run(1)
        with service(checkout) as await_current, service(checkout):
            checkout.shell("./kessai certificates revoke terminal/M1/STOLEN")
            cluster.kill([leading(cluster, lambda leader: len(leader.in_sync) == 3).node])
            await_more(receipts)
            protected = list(receipts)
            await_current()
        await_more(receipts)
        cluster.kill(cluster.running())
    assert "holds data" in checkout.shell(f"{RESTORE} -t one-site", status=1)
    shutil.rmtree(cluster.root / "data")

    book.run(2)
    checkout.shell(f"{RESTORE} -t one-site --json > restored.json")
    last_ms = json.loads((checkout.root / "restored.json").read_text())["last_entry_ms"]
    with terminal(cluster, "AFTER") as client:
        kept = [each for each in receipts if client.inquire(each.key)]
        later = [client.sale(100, "tok-demo-0001") for _ in range(20)]
    assert kept == [
        each for each in receipts if round(each.settled_at.timestamp() * 1000) <= last_ms
    ]
    assert len(protected) <= len(kept) < len(receipts)
    assert not {each.rrn for each in later} & {each.rrn for each in receipts}
    with (
        terminal(cluster, "STOLEN", "terminal/M1/STOLEN") as stolen,
        pytest.raises(KessaiError, match="revoked"),
    ):
        stolen.sale(100, "tok-demo-0001")
    assert "M1/STOLEN" in checkout.shell("./kessai etcdctl get --prefix /kessai/one-site/revoked/")
    checkout.shell("./kessai audit")
    with service(checkout):
        assert "timeline 2: 2" in book.run(2)


def test_the_runbook_restores_the_history_after_a_forced_failover(checkout, book):
    """After a forced failover, the runbook restores the discarded site's ledger from backup."""
    assert len(command_blocks(book.text)) == 3
    checkout.shell("./kessai up")
    cluster = checkout.cluster()
    book.run(1)
    with service(checkout) as await_current, terminal(cluster, "T1") as client:
        cluster.kill(["b1", "b2", "b3"])
        leading(cluster, lambda leader: leader.mode == "degraded")
        discarded = client.sale(100, "tok-demo-0001")
        await_current()
        cluster.kill(["a1", "a2", "a3"])
        cluster.start(["b1", "b2", "b3"])
        resume_site(checkout, cluster, "b", other="a")
        checkout.shell("./kessai site switch --to b --allow-data-loss --confirm b --confirm-off a")
        kept = client.sale(200, "tok-demo-0001")
        await_current()
    # The new timeline may start before the service reaches the new leader, at an unknown time.
    assert re.search("timeline 2: .+ to 2", book.run(2))
    checkout.shell("./kessai init --etcd-auth && ./kessai pause")
    checkout.shell("./kessai certificates revoke terminal/M1/LATE")  # after the last upload
    (cluster.root / "certificates/revoked.json").unlink()
    with terminal(cluster, "T1") as client:
        late = client.sale(300, "tok-demo-0001")
    assert "is running" in checkout.shell(f"{RESTORE} --replace", status=1)
    book.run(3, typed="renewed\n")
    with terminal(cluster, "T2") as client:
        assert client.inquire(kept.key)
        assert not client.inquire(discarded.key)
    (listed,) = cluster.root.glob("given-up/restore-*[0-9].jsonl")
    assert [json.loads(line)["key"] for line in listed.read_text().splitlines()] == [late.key]
    assert "M1/LATE" in (cluster.root / "data/a1/revoked.json").read_text()
    assert etcd_auth.is_enabled(cluster.topology)
    assert cluster.view().pause
    assert (cluster.root / "data-aside-1/a1/disk").exists()
    checkout.shell(f"{RESTORE} --revocations-only")
    book.inline("kessai pay --close --merchant SHOP-0001 --terminal T0001")


def test_backup_benchmark_measures_backup_verify_restore_and_throughput(checkout):
    checkout.shell(
        "./kessai bench backup --records 1000 --rounds 1 --seconds 1 --verify --json > out"
    )
    (result,) = json.loads((checkout.root / "out").read_text())["ledgers"]
    assert list(result["commands"]) == ["backup", "verify", "restore"]
    assert [len(rates) for rates in result["throughput"].values()] == [1, 1, 1]
    assert list((checkout.root / ".kessai/runs").iterdir()) == []


def test_deletion_benchmark_measures_while_records_are_deleted(checkout):
    checkout.shell(
        "./kessai bench backup --deletion --records 12000 --rounds 1 --seconds 1 --json > out"
    )
    result = json.loads((checkout.root / "out").read_text())["deletion"]
    assert len(result["without"]) == len(result["deleting"]) == 1
    assert result["deleted_per_s"][0] > 0
