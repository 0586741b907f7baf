"""Runs the k6 example against a real cluster, and compares its summary with the ledger."""

import json
import os
import re
import subprocess
from contextlib import contextmanager

import pytest

from coordinator.tls.names import Role
from deploy.local.processes import ProcessCluster
from deploy.state import PROJECT
from deploy.topology import find
from tests import stock_tools
from tests.deploy.small import leading, on_free_ports
from tests.ports import free_addresses
from tests.waiting import LIMIT_S

pytestmark = pytest.mark.soak

SCRIPT = PROJECT / "proto/examples/k6/sales.js"
THRESHOLD_MISSED, SCRIPT_ERROR = 99, 107


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    root = tmp_path_factory.mktemp("cluster")
    file = root / "topology.toml"
    file.write_text(on_free_ports(PROJECT / "deploy/topologies/one-site-3node.toml"))
    with ProcessCluster(find(str(file)), root / "one-site", owned=True) as cluster:
        yield cluster


@pytest.fixture
def leader(cluster):
    cluster.start(wait_s=LIMIT_S)
    return leading(cluster, lambda leader: len(leader.in_sync) == 3)


@pytest.fixture
def k6(cluster, leader, tmp_path):
    """Return a context manager that runs the script, and yields a function that awaits its end."""
    program, topology = stock_tools.from_conda_forge("k6", "k6"), cluster.topology
    summary, log = tmp_path / "summary.json", tmp_path / "k6.log"
    defaults = {
        "ADDRESSES": ",".join(topology.terminal_endpoints.values()),
        "KESSAI_TLS": topology.certificate(Role.GATEWAY),
        "CALLERS": 4,
        "DURATION_S": 1,
        "RETRY_S": int(LIMIT_S),
    }

    @contextmanager
    def run(**settings):
        def finish():
            """Return the exit status, the value of each counter and the output."""
            status = process.wait(LIMIT_S)
            metrics = json.loads(summary.read_text())["metrics"] if summary.exists() else {}
            return (
                status,
                {name: each.get("count") for name, each in metrics.items()},
                log.read_text(),
            )

        command = [program, "run", "--no-usage-report", "--quiet", "--address="]
        command += ["--summary-export", summary, SCRIPT]
        environment = os.environ | {name: str(each) for name, each in (defaults | settings).items()}
        with (
            log.open("w") as output,
            subprocess.Popen(command, env=environment, stdout=output, stderr=output) as process,
        ):
            try:
                yield finish
            finally:
                process.kill()

    return run


def count_settled(cluster):
    return leading(cluster).settled


def test_each_run_settles_new_sales_given_only_a_followers_address(cluster, leader, k6):
    follower = next(
        at for name, at in cluster.topology.terminal_endpoints.items() if name != leader.node
    )
    for _ in range(2):
        before = count_settled(cluster)
        with k6(ADDRESSES=follower) as finish:
            status, counts, output = finish()
        assert status == 0, output
        assert count_settled(cluster) - before == counts["iterations"] > 0


def test_fixed_rate_decides_the_number_of_sales(k6):
    with k6(RATE=10, DURATION_S=2, CALLERS=21) as finish:
        status, counts, output = finish()
    assert status == 0, output
    assert 0 < counts["iterations"] <= 21


@pytest.mark.parametrize("fault", ["kill", "pause"])
def test_sales_settle_once_through_the_loss_of_the_leader(cluster, leader, k6, fault):
    before = count_settled(cluster)
    with k6(DURATION_S=6, CALLERS=8) as finish:
        leading(cluster, lambda now: now.settled > before + 50)
        getattr(cluster, fault)([leader.node])
        try:
            status, counts, output = finish()
        finally:
            if fault == "pause":
                cluster.resume([leader.node])
    assert status == 0, output
    assert counts["retries"] > 0
    # The resumed leader reports its old count until it learns that it was deposed.
    successor = leading(cluster, lambda now: now.epoch > leader.epoch)
    assert successor.settled - before == counts["iterations"]


@pytest.mark.parametrize(
    ("settings", "metric"),
    [
        ({"RATE": 5000, "CALLERS": 1}, "dropped_iterations"),
        ({"MAX_P99_MS": 1, "CALLERS": 50}, "iteration_duration"),
    ],
)
def test_missed_rate_or_latency_fails_its_threshold(k6, settings, metric):
    with k6(**settings) as finish:
        status, _, output = finish()
    assert status == THRESHOLD_MISSED
    assert re.search(f"thresholds on metrics.*{metric}", output)


def test_refused_sales_fail_the_run_with_the_nodes_reason(k6):
    with k6(MERCHANT="no such merchant") as finish:
        status, counts, output = finish()
    assert status == THRESHOLD_MISSED
    assert counts["failed_sales"] == counts["iterations"] > 0
    assert "merchant_id" in output


def test_run_fails_with_the_cause_if_no_node_answers(k6):
    with k6(ADDRESSES=free_addresses(1)[0], RETRY_S=1) as finish:
        status, _, output = finish()
    assert status == SCRIPT_ERROR
    assert "connection refused" in output


@pytest.mark.parametrize(("name", "value"), [("ADDRESSES", ""), ("KESSAI_TLS", ""), ("RATE", "1k")])
def test_invalid_setting_is_named(k6, name, value):
    with k6(**{name: value}) as finish:
        status, _, output = finish()
    assert status == SCRIPT_ERROR
    assert name in output
