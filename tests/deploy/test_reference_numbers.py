"""Real clusters issue no reference number twice through forced failovers and restores."""

import shutil
from itertools import count

import pytest

from coordinator.runtime.clocks import wall_ms
from deploy.backup.restore import format_time
from node.ledger.references import RESTORE_GAP, serial_of
from tests.deploy.backup.test_disasters import terminal
from tests.deploy.runbooks import (
    Runbook,
    await_healthy,
    await_state,
    prevent_unplanned_failovers,
    resume_site,
)
from tests.deploy.small import leading
from tests.postgres_server import PostgresServer

pytestmark = pytest.mark.soak

BACKUP = './kessai backup run --to backups --recipient "$(cat recipient.txt)" --once'
RESTORE = "./kessai down && ./kessai backup restore backups -i backup-key.txt --replace"


@pytest.fixture
def checkout(checkout):
    prevent_unplanned_failovers(checkout.root)
    return checkout


@pytest.fixture
def pay():
    """Makes sales, and checks that their numbers are above those of all earlier ones."""
    issued, terminals = [""], count(1)

    def make_sales(cluster):
        leading(cluster)
        with terminal(cluster, f"T{next(terminals)}") as client:
            numbers = [client.sale(100, "tok-card").rrn for _ in range(10)]
        assert min(numbers) > max(issued)
        issued.extend(numbers)
        return serial_of(numbers[0])

    return make_sales


def force_failover(checkout, cluster, pay, old, new):
    nodes = {site.name: [node.name for node in site.nodes] for site in cluster.topology.sites}
    cluster.kill(nodes[new])
    leading(cluster, lambda leader: not leader.standby_in_sync)
    pay(cluster)
    cluster.kill(nodes[old])
    cluster.start(nodes[new])
    resume_site(checkout, cluster, new, other=old)
    switch = f"./kessai site switch --to {new} --allow-data-loss --confirm {new}"
    assert "may get the reference numbers" not in checkout.shell(f"{switch} --confirm-off {old}")
    pay(cluster)


def test_N2_reference_numbers_increase_across_an_etcd_restore_and_a_forced_failback(checkout, pay):
    """Payment reference numbers never repeat after an etcd restore and two forced failovers."""
    checkout.shell("./kessai up")
    cluster, book = checkout.cluster(), Runbook("etcd-restored", (), checkout)
    book.run(1)
    force_failover(checkout, cluster, pay, "a", "b")
    checkout.shell("for node in a1 a2 a3; do ./kessai new-disk $node; done")
    await_healthy(cluster)
    for block in (2, 3, 4):
        book.run(block)
    await_state(cluster, lambda status: status.leader and status.leader.epoch > 1_000_000_000)
    await_healthy(cluster)
    pay(cluster)
    checkout.shell("./kessai audit --full")
    force_failover(checkout, cluster, pay, "b", "a")


def test_N4_reference_numbers_increase_across_restores_after_an_asynchronous_failover(
    checkout, pay
):
    """Payment reference numbers never repeat after a lossy failover and repeated restores."""
    checkout.shell(
        "./kessai up -t legacy-2node && ./kessai backup keygen backup-key.txt > recipient.txt"
    )
    cluster, restore = checkout.cluster("legacy"), f"{RESTORE} -t legacy-2node --confirm legacy"
    pay(cluster)
    checkout.shell(BACKUP)
    before_failover = format_time(wall_ms())
    force_failover(checkout, cluster, pay, "a", "b")
    checkout.shell(BACKUP)
    for options in ("--timeline 1", f'--until "{before_failover}"', "--read-only", "--read-only"):
        checkout.shell(f"{restore} {options}")
        pay(cluster)
    checkout.shell("./kessai audit --full")


def test_N4_reference_numbers_increase_when_a_postgres_dump_is_restored_again(
    checkout, pay, tmp_path
):
    """Restoring the same PostgreSQL dump twice does not reissue payment reference numbers."""
    with PostgresServer(tmp_path / "postgres") as server:
        (checkout.root / "database.toml").write_text(checkout.one_site(server))
        checkout.shell("./kessai up -t database.toml")
        checkout.shell("./kessai pay --service credit --amount 100 -t database.toml")
        checkout.shell("./kessai database dump ledger.dump --retire --yes -t database.toml")
        checkout.shell("./kessai down -t database.toml")
    restore = "./kessai backup restore ledger.dump --replace -t one-site-3node --confirm one-site"
    checkout.shell(restore)
    cluster = checkout.cluster("one-site")
    first = pay(cluster)
    checkout.shell("./kessai down")
    shutil.rmtree(cluster.root / "data")  # only the clock separates the first two restores
    checkout.shell(restore)
    pay(cluster)
    checkout.shell(f"./kessai down && {restore}")
    assert pay(cluster) > first + RESTORE_GAP
