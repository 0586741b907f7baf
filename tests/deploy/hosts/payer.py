"""Background load for a lab, which ends by comparing its receipts with the ledger."""

import json
import secrets
import select
import subprocess
import sys
import tempfile
from contextlib import contextmanager
from pathlib import Path

from deploy.clusters.cluster_status import poll_nodes
from deploy.clusters.node_client import Control, leader_of
from deploy.topology import Topology, load
from kessai import Client, RetryPolicy
from tests.waiting import LIMIT_S, until

TERMINAL = f"TEST-{secrets.token_hex(4)}"  # each payer starts with an empty journal


@contextmanager
def paying(lab, topology_file="topology.toml"):
    """Pays throughout the block, and fails if a payment is refused, lost or duplicated."""
    command = lab.command(sys.executable, "-m", __name__, topology_file)
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as payer:
        try:
            assert payer.stdout.readline(), "the first payment failed"
            yield
            payer.communicate()
        finally:
            payer.terminate()
    assert payer.returncode == 0


def pay_until_input_ends(topology: Topology) -> None:
    with (
        tempfile.TemporaryDirectory() as journal,
        Client(
            list(topology.terminal_endpoints.values()),
            merchant="SHOP-1",
            terminal=TERMINAL,
            journal=journal,
            tls=topology.certificate("gateway"),
            retry=RetryPolicy(deadline_ms=LIMIT_S * 1000),
        ) as client,
    ):
        receipts = [client.sale(100, "tok-demo-0001")]
        print("paying", flush=True)
        while not select.select([sys.stdin], [], [], 0.05)[0]:
            receipts.append(client.sale(100, "tok-demo-0001"))
    leader = until(lambda: leader_of(poll_nodes(topology.control_endpoints, 5.0)))
    with Control(topology.control_endpoints[leader.node]) as control:
        rows = [row for row in map(json.loads, control.export()) if row.get("terminal") == TERMINAL]
    stored = {row["key"]: row["rrn"] for row in rows if row["kind"] == "record"}
    assert stored == {each.key: each.rrn for each in receipts}
    assert [row["captured_minor"] for row in rows if row["kind"] == "total"] == [100 * len(stored)]


if __name__ == "__main__":
    pay_until_input_ends(load(Path(sys.argv[1]).resolve()))
