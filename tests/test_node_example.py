"""Installs the Node.js example from npm, and runs it against a real two-site cluster."""

import json
import os
import re
import shutil
import subprocess
from contextlib import contextmanager
from pathlib import Path

import grpc
import pytest

from coordinator.tls.names import Role
from deploy.local.processes import ProcessCluster
from deploy.state import PROJECT
from deploy.topology import find
from kessai_wire import settlement_pb2 as pb
from kessai_wire.settlement_pb2_grpc import SettlementStub
from tests import stock_tools
from tests.deploy.small import leading, on_free_ports
from tests.ports import free_addresses
from tests.test_stock_clients import code_block
from tests.waiting import LIMIT_S

pytestmark = pytest.mark.soak

EXAMPLE = "proto/examples/node"
SALE = json.loads((PROJECT / EXAMPLE / "sales.ndjson").read_text().splitlines()[0])


@pytest.fixture(scope="module")
def example(tmp_path_factory):
    """Install the Node.js example in a temporary directory, and yield that directory."""
    root = tmp_path_factory.mktemp("node")
    shutil.copytree(PROJECT / EXAMPLE, root / EXAMPLE, ignore=lambda *_: ["node_modules"])
    shutil.copy(PROJECT / "proto/settlement.proto", root / "proto")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PATH", str(stock_tools.nodejs()), prepend=os.pathsep)
        install = ["npm", "install", "--ignore-scripts", "--no-audit", "--no-fund"]
        subprocess.run(install, cwd=root / EXAMPLE, check=True, timeout=LIMIT_S)
        yield root / EXAMPLE


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """Yield a cluster of real processes on free ports, for the Node.js example."""
    root = tmp_path_factory.mktemp("cluster")
    file = root / "topology.toml"
    file.write_text(on_free_ports(PROJECT / "deploy/topologies/renewed-3node.toml"))
    with ProcessCluster(find(str(file)), root / "renewed", owned=True) as cluster:
        yield cluster


def healthy_leader(cluster):
    """Start the cluster, and return its leader once all six nodes are in sync."""
    cluster.start(wait_s=LIMIT_S)
    return leading(cluster, lambda leader: len(leader.in_sync) == len(leader.standby_in_sync) == 3)


@contextmanager
def pay_js(example, cluster, *options):
    """Run the Node.js example `pay.js` against the cluster, and yield its process."""
    topology = cluster.topology
    command = ["node", "pay.js", "--tls", topology.certificate(Role.GATEWAY), *options]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen(
        [*command, *topology.terminal_endpoints.values()], cwd=example, **pipes
    ) as child:
        try:
            yield child
        finally:
            child.kill()


def send_sales(process, terminal, stans, **fields):
    """Write one sale per STAN to the example's input; the amount defaults to the STAN."""
    for stan in stans:
        sale = SALE | {"terminal_id": terminal, "stan": stan, "amount_minor": stan} | fields
        print(json.dumps(sale), file=process.stdin, flush=True)


def read_replies(process, count):
    """Read `count` JSON replies from the Node.js example's standard output."""
    return [json.loads(process.stdout.readline()) for _ in range(count)]


def exit_status(process):
    """Close the process's input, wait for it to exit and return its status."""
    process.stdin.close()
    return process.wait(LIMIT_S)


def assert_ledger_has_exactly(cluster, terminal, replies):
    """Assert that `replies` approve sales 1 to N, and the ledger has only those, once each."""
    stans = range(1, len(replies) + 1)
    keys = [f"{terminal}.{SALE['business_date']}.{stan:06}.0200" for stan in stans]
    assert [reply["idempotency_key"] for reply in replies] == keys
    assert {reply["outcome"] for reply in replies} == {"OUTCOME_APPROVED"}
    with connect(cluster) as channel:
        stub = SettlementStub(channel)
        stored = [stub.Inquire(pb.InquireRequest(idempotency_key=key)) for key in keys]
        close = pb.CloseRequest(
            merchant_id=SALE["merchant_id"],
            terminal_id=terminal,
            business_date=SALE["business_date"],
            stan=len(replies) + 1,
        )
        (total,) = stub.Close(close).totals
    assert [each.reply.rrn for each in stored] == [reply["rrn"] for reply in replies]
    assert [each.captured_minor for each in stored] == list(stans)
    assert (total.count, total.captured_minor) == (len(replies), sum(stans))


def connect(cluster):
    """Open a mutual TLS gRPC channel to the cluster that follows the leader."""
    gateway = Path(cluster.topology.certificate(Role.GATEWAY))
    files = ("cluster-ca.pem", "client-key.pem", "client-cert.pem")
    credentials = grpc.ssl_channel_credentials(*((gateway / name).read_bytes() for name in files))
    options = {
        "grpc.service_config": code_block("Service config"),
        "grpc.default_authority": "kessai.internal",
        "grpc.enable_http_proxy": 0,
    }
    target = f"ipv4:{','.join(cluster.topology.terminal_endpoints.values())}"
    return grpc.secure_channel(target, credentials, list(options.items()))


def test_documented_nodejs_command_settles_the_sample_payments(example, cluster):
    healthy_leader(cluster)
    readme = (PROJECT / EXAMPLE / "README.md").read_text("utf-8")
    command = re.search(r"```sh\n(.*?)```", readme, re.DOTALL)[1].splitlines()[-1]
    addresses = " ".join(cluster.topology.terminal_endpoints.values())
    command = re.sub(r"(127\.0\.0\.1:\d+ )+", f"{addresses} ", command)
    environment = os.environ | {"CERTS": cluster.topology.tls}
    output = subprocess.check_output(["sh", "-c", command], cwd=example, env=environment, text=True)
    assert output.count("OUTCOME_APPROVED") == 2


@pytest.mark.parametrize(
    ("options", "amount", "status"), [((), -1, 2), ((), 1.5, 2), (("--resume",), -1, 3)]
)
def test_nodejs_example_treats_a_refusal_as_final_only_for_a_new_request(
    example, cluster, options, amount, status
):
    """The Node.js client reports a refused new payment as failed, a refused retry as unknown."""
    healthy_leader(cluster)
    with pay_js(example, cluster, *options) as process:
        send_sales(process, "REFUSED", [1], amount_minor=amount)
        assert exit_status(process) == status


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        (["--tls", "missing"], "missing/cluster-ca.pem"),
        (["--tsl"], "--tsl"),
        (["--timeout-ms", "3000"], "ECONNREFUSED"),
    ],
)
def test_nodejs_example_prints_an_errors_cause_without_a_stack_trace(
    example, cluster, options, cause
):
    healthy_leader(cluster)
    tls = cluster.topology.certificate(Role.GATEWAY)
    command = ["node", "pay.js", "--tls", tls, *options, *free_addresses(1)]
    done = subprocess.run(
        command, cwd=example, input=json.dumps(SALE), capture_output=True, text=True
    )
    assert done.returncode in (2, 3)
    assert cause in done.stderr
    assert "    at " not in done.stderr


def test_nodejs_example_settles_a_timed_out_sale_once_when_resumed(example, cluster):
    healthy_leader(cluster)
    nodes = [node.name for node in cluster.topology.nodes]
    cluster.pause(nodes)
    try:
        with pay_js(example, cluster, "--timeout-ms", "500") as process:
            send_sales(process, "UNKNOWN", [1])
            assert exit_status(process) == 3
    finally:
        cluster.resume(nodes)
    with pay_js(example, cluster, "--resume", "--timeout-ms", str(LIMIT_S * 1000)) as process:
        send_sales(process, "UNKNOWN", [1, 1])
        reply, repeated = read_replies(process, 2)
    assert repeated == reply | {"replayed": True}
    assert_ledger_has_exactly(cluster, "UNKNOWN", [reply])


def test_500_sales_settle_once_through_a_hang_a_leader_kill_and_a_site_loss(example, cluster):
    """The Node.js client's 500 sales are each recorded once despite leader and site failures."""
    replies = []

    def pay_through(fault, count):
        """Send `count` sales, injecting `fault` with some in flight and ten still to send."""
        before = healthy_leader(cluster)
        stans = range(len(replies) + 1, len(replies) + count + 1)
        send_sales(process, "FAULTS", stans[:-10])
        replies.extend(read_replies(process, 20))
        fault(before)
        send_sales(process, "FAULTS", stans[-10:])
        replies.extend(read_replies(process, count - 20))
        after = leading(cluster, lambda leader: leader.epoch > before.epoch)
        assert after.node != before.node
        return before, after

    with pay_js(example, cluster, "--timeout-ms", str(LIMIT_S * 1000)) as process:
        hung, _ = pay_through(lambda leader: cluster.pause([leader.node]), 150)
        assert cluster.is_paused(hung.node)
        cluster.resume([hung.node])
        pay_through(lambda leader: cluster.kill([leader.node]), 150)
        before, after = pay_through(lambda leader: cluster.kill([f"site:{leader.site}"]), 200)
        assert after.site != before.site
        assert exit_status(process) == 0
    assert len(replies) == 500
    assert_ledger_has_exactly(cluster, "FAULTS", replies)
