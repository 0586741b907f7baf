"""`kessai acquirer reconcile` against real clusters and a real test acquirer."""

import json
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from deploy.acquirer.storage import iterate_entries
from deploy.clusters.node_client import Control
from kessai_client import KessaiError
from loadtest.checkers.acquirer_books import WITHOUT_SALE, compare_books
from loadtest.client.history import History
from loadtest.evidence.books import AcquirerBooks, to_entries
from loadtest.evidence.bundle import to_ledger
from tests.deploy.backup.test_disasters import terminal
from tests.deploy.small import leading
from tests.postgres_server import PostgresServer
from tests.waiting import until

pytestmark = pytest.mark.soak

TERMINALS = 8
ACQUIRER = """
[[acquirers]]
name = "cards"
address = "{host}:7901"
services = ["CREDIT"]
repeats = true
remembers_reversals = true
simulated = true
simulation = {{ latency_ms = 300 }}
"""


def start(checkout, text):
    """Start the topology `text` with a test acquirer."""
    (checkout.root / "own.toml").write_text(text + ACQUIRER.format(host=checkout.host))
    checkout.shell("./kessai up -t own.toml")


def reconcile(checkout, status):
    """Write the acquirer's daily file, and return the JSON result of reconciling it."""
    checkout.shell("./kessai acquirer daily-file cards")
    checkout.shell("./kessai acquirer reconcile cards.csv --json > result.json", status=status)
    return json.loads((checkout.root / "result.json").read_text())


@contextmanager
def paying(cluster):
    """Make sales at several terminals until the block ends. Yields the list of approvals."""
    approvals, stop = [], threading.Event()

    def pay(number):
        with terminal(cluster, f"T{number}") as client:
            while not stop.is_set():
                try:
                    receipt = client.sale(100 + len(approvals), "tok-card")
                except KessaiError:
                    continue
                if receipt.approved:
                    approvals.append(receipt)

    with ThreadPoolExecutor(TERMINALS) as threads:
        terminals = [threads.submit(pay, number) for number in range(TERMINALS)]
        try:
            yield approvals
        finally:
            stop.set()
    for each in terminals:
        each.result()


def test_legacy_site_loss_leaves_charges_without_a_sale_and_reconcile_lists_exactly_those(checkout):
    start(checkout, (checkout.root / "deploy/topologies/legacy-2node.toml").read_text())
    cluster = checkout.cluster("legacy")
    with paying(cluster) as approvals:
        until(lambda: len(approvals) > TERMINALS, "payments are approved")
        index = leading(cluster).applied_index
        until(lambda: (b1 := cluster.statuses()["b1"]) and b1.last_index > index, "b1 has a batch")
        replicated = len(approvals)
        until(lambda: len(approvals) > replicated + 2 * TERMINALS, "the standby lags again")
        cluster.kill(["a1", "a2", "e1"])
    checkout.shell("./kessai acquirer daily-file cards")
    assert "no node is serving" in checkout.shell("./kessai acquirer reconcile cards.csv", status=2)
    checkout.shell("./kessai site switch --to b --allow-data-loss --confirm b --confirm-off a")

    def export_once_resolved():
        with Control(cluster.topology.control_endpoints[leading(cluster).node]) as control:
            ledger = to_ledger(control.export(), (), "the export")
        return None if ledger.outbox else ledger

    ledger = until(export_once_resolved, "the new leader has resolved its pending payments")
    entries = to_entries(iterate_entries(cluster.acquirer_folder("cards")))
    books = AcquirerBooks("cards", ("CREDIT",), entries=entries)
    found = compare_books([books], ledger, History((), (), (), (), ()))
    expected = {each.rrn: each.amount_minor for each in found if each.kind in WITHOUT_SALE}
    with terminal(cluster, "INQUIRY") as client:
        lost = {each.rrn for each in approvals if client.inquire(each.key) is None}

    result = reconcile(checkout, status=1)
    print(f"{len(approvals)} approved, {len(lost)} of them lost; {result['totals']}")
    assert {each["category"] for each in result["findings"]} == {"charged_without_sale"}
    assert {each["rrn"]: each["acquirer_minor"] for each in result["findings"]} == expected
    assert result["totals"]["charged_without_sale"]["acquirer_minor"] == sum(expected.values())
    assert 0 < len(lost) < len(approvals)
    assert lost == expected.keys() & {each.rrn for each in approvals}


def test_postgres_ledger_agrees_with_the_daily_file_but_not_with_a_shortened_one(
    checkout, tmp_path
):
    with PostgresServer(tmp_path / "postgres") as server:
        start(checkout, checkout.one_site(server))
        with paying(checkout.cluster("one-site")) as approvals:
            until(lambda: len(approvals) > TERMINALS, "payments are approved")
        assert reconcile(checkout, status=0)["payments"] >= len(approvals)
        checkout.shell(f"grep -v {approvals[0].rrn} cards.csv > short.csv")
        output = checkout.shell("./kessai acquirer reconcile short.csv", status=1)
        assert "Only in the ledger: 1 payment" in output
        assert approvals[0].rrn in output
        checkout.shell("./kessai down -t own.toml")
