"""Runs the examples of docs/api.md against a real cluster, and checks its tables."""

import os
import re
import runpy
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import islice
from pathlib import Path

import pytest
from msgspec.structs import replace

from coordinator.tls.connections import dial
from deploy.local.processes import ProcessCluster
from deploy.tls import certificates
from kessai_wire import settlement_pb2 as pb
from kessai_wire.settlement_pb2_grpc import SettlementStub
from node.api.errors import REASONS
from node.engine import NotLeader, Overloaded
from node.ledger.commands import MESSAGE_CLASS
from tests import stock_tools
from tests.deploy import small
from tests.node.api.fake_engine import FakeEngine
from tests.node.api.fake_server import sale, served
from tests.ports import free_addresses
from tests.waiting import until

PAGE = (Path(__file__).parents[1] / "docs/api.md").read_text()
SALES = 300


def code_block(heading):
    """Return the first code block under a heading of the stock clients page."""
    return re.search(rf"^#+ {heading}\n.*?^```\w+\n(.*?)^```", PAGE, re.MULTILINE | re.DOTALL)[1]


def example(heading, cluster):
    """Return the client guide's code block under `heading`, with the ports of `cluster`."""
    code = code_block(heading)
    for number, node in enumerate(cluster.topology.nodes, 1):
        code = code.replace(f"127.0.0.1:710{number}", node.terminals)
        code = code.replace(f"port 730{number}", f"port {node.metrics.split(':')[1]}")
    return code


def output_of(*command):
    """Run a command and return its standard output."""
    return subprocess.check_output(command, text=True, timeout=300)


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory):
    """Yield a cluster of real processes with TLS, for the stock gRPC client tests."""
    folder = tmp_path_factory.mktemp("stock")
    topology = small.topology()
    topology = replace(topology, tls=str(folder / "certificates"), etcd=topology.etcd[:1])
    certificates.create(folder / "certificates", topology)
    with ProcessCluster(topology, folder / "root", owned=True) as cluster:
        yield cluster


@pytest.fixture
def cluster(shared_cluster, tmp_path, monkeypatch):
    """Return a healthy cluster, with the client guide's examples in the working directory."""
    shared_cluster.start()
    small.leading(shared_cluster, lambda leader: len(leader.in_sync) == 3)
    until(lambda: all(each and each.leader for each in shared_cluster.statuses().values()))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("CERTS", shared_cluster.topology.tls)
    Path("service-config.json").write_text(example("Service config", shared_cluster))
    Path("example.py").write_text(example("Python", shared_cluster))
    return shared_cluster


@pytest.fixture
def haproxy(cluster):
    """Run HAProxy with the documented configuration, and yield its address."""
    (address,) = free_addresses(1)
    Path("haproxy.cfg").write_text(example("HAProxy", cluster).replace("127.0.0.1:7100", address))
    command = [*stock_tools.haproxy(), "-f", "haproxy.cfg"]
    output_of(*command, "-c")
    with subprocess.Popen(command) as process:
        try:
            yield address
        finally:
            process.kill()


def assert_all_settle_once(cluster, fault, terminal, *target):
    """Assert that sales on the documented gRPC channel each settle once despite `fault`.

    16 threads share the channel and never retry. The fault hits after sale 100.
    """
    program = runpy.run_path("example.py")
    with program["connect"](*target) as channel, ThreadPoolExecutor(16) as pool:
        before = small.leading(cluster)

        sell = partial(program["sale"], channel, terminal)
        try:
            in_flight = pool.map(sell, range(1, 201))
            replies = list(islice(in_flight, 100))
            if fault == "handover":
                assert cluster.handover(before.node).started
            else:
                getattr(cluster, fault)([before.node])
            replies += [*pool.map(sell, range(201, SALES + 1)), *in_flight]
        finally:
            if fault == "pause":
                cluster.kill([before.node])
        small.leading(cluster, lambda leader: leader.epoch > before.epoch)
        close = pb.CloseRequest(
            merchant_id="M0001", terminal_id=terminal, business_date=20261123, stan=SALES + 1
        )
        (total,) = SettlementStub(channel).Close(close).totals
    assert [reply.outcome for reply in replies] == [pb.OUTCOME_APPROVED] * SALES
    assert (total.count, total.captured_minor) == (SALES, SALES * 1200)


@pytest.mark.soak(ci=True)
def test_documented_python_example_settles_a_payment(cluster):
    assert output_of(sys.executable, "example.py") == "PY1.20261123.000001.0200 OUTCOME_APPROVED\n"


@pytest.mark.soak
def test_the_grpcurl_example_pays_and_finds_the_payment(cluster, monkeypatch):
    monkeypatch.setenv("PATH", str(stock_tools.grpcurl().parent), prepend=os.pathsep)
    output = output_of("sh", "-ec", example("grpcurl", cluster))
    assert "kessai.settlement.v1.Settlement\n" in output
    assert 'SERVING"' in output
    assert '"found": true' in output
    assert output.count("OUTCOME_APPROVED") == 2


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    "fault",
    ["kill", *(pytest.param(each, marks=pytest.mark.soak) for each in ("pause", "handover"))],
)
def test_plain_grpc_channel_settles_every_sale_across_a_leader_change(cluster, fault):
    assert_all_settle_once(cluster, fault, f"D-{fault}")


@pytest.mark.soak
@pytest.mark.parametrize("fault", ["kill", "pause", "handover"])
def test_grpc_channel_behind_haproxy_settles_every_sale_across_a_leader_change(
    cluster, haproxy, fault
):
    assert_all_settle_once(cluster, fault, f"H-{fault}", haproxy)


@pytest.mark.soak(ci=True)
async def test_documented_grpc_service_config_retries_not_leader_and_overloaded_errors():
    """With the documented gRPC retry config, a sale survives overload and not-leader errors.

    gRPC retries only if the server sent no headers before the status.
    """
    errors = [NotLeader(""), Overloaded()]

    class Flaky(FakeEngine):
        def submit(self, command):
            if errors:
                raise errors.pop()
            return super().submit(command)

    options = [("grpc.service_config", code_block("Service config"))]
    async with served(Flaky()) as address, dial(address, options=options) as channel:
        assert (await SettlementStub(channel).Settle(sale())).outcome == pb.OUTCOME_APPROVED
    assert not errors


def test_documented_haproxy_does_not_hold_a_client_while_it_redials_a_dead_leader():
    assert re.search(r"^ +retries 0$", code_block("HAProxy"), re.MULTILINE)


def test_grpc_client_guide_lists_every_rpc_and_error_reason():
    control_only = {"ETCD_AWAY", "AUDIT_UNAVAILABLE", "UNSUPPORTED"}
    names = {*REASONS, *pb.DESCRIPTOR.services_by_name["Settlement"].methods_by_name}
    assert {name for name in names - control_only if f"`{name}`" not in PAGE} == set()


def test_grpc_client_guide_lists_the_message_class_of_every_transaction_type():
    rows = re.findall(r"^\| (\d{4}) \| (.+) \|$", PAGE, re.MULTILINE)
    documented = {name: number for number, names in rows for name in names.split(", ")}
    assert documented == {kind.name: number for kind, number in MESSAGE_CLASS.items()}
