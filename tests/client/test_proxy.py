"""Clients behind a load balancer or tunnel."""

import json
import os
import select
import socket
import socketserver
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

import grpc
import pytest

import kessai
from coordinator.runtime.addresses import split_address
from coordinator.tls.names import Role
from deploy.clusters.directory import directory
from deploy.tls import certificates
from kessai import Client, RetryPolicy
from kessai_client import cluster
from kessai_wire.settlement_pb2_grpc import add_SettlementServicer_to_server
from tests import pki, stock_tools
from tests.client.test_client import CARD, PATIENT, Awaitable
from tests.deploy import small
from tests.loadtest.fake_api import CliHarness, FakeSettlementApi, _FakeNode
from tests.loadtest.load.test_load import SMALL
from tests.ports import free_addresses, free_port
from tests.test_stock_clients import example

PROJECT = Path(__file__).parents[2]


@contextmanager
def tunnel(*targets):
    """Forward a port of `localhost`, as `ssh -L` does, and yield its address.

    Each connection goes to the next target, and all later ones to the last.
    """
    closed, upcoming = threading.Event(), iter(targets)

    class Forward(socketserver.BaseRequestHandler):
        def handle(self):
            target = next(upcoming, targets[-1])
            with suppress(OSError), socket.create_connection(split_address(target)) as remote:
                other = {remote: self.request, self.request: remote}
                while not closed.is_set():
                    for source in select.select(list(other), [], [], 0.05)[0]:
                        if not (data := source.recv(65536)):
                            return
                        other[source].sendall(data)

    with socketserver.ThreadingTCPServer(("127.0.0.1", free_port()), Forward) as server:
        threading.Thread(target=server.serve_forever, args=(0.02,)).start()
        try:
            yield f"localhost:{server.server_address[1]}"
        finally:
            closed.set()
            server.shutdown()


@pytest.fixture(params=[Client, kessai.AsyncClient])
async def connect(request, tmp_path):
    clients = []

    def connect(address, **changes):
        terminal = f"P{free_port()}"
        options = {"merchant": "M1", "terminal": terminal, "journal": tmp_path, "retry": PATIENT}
        clients.append(Awaitable(request.param(address, **options | changes)))
        return clients[-1]

    yield connect
    for client in clients:
        await client.close()


@pytest.fixture
def follower(tls_cluster):
    leader = small.leading(tls_cluster).node
    return next(node.terminals for node in tls_cluster.topology.nodes if node.name != leader)


@pytest.fixture(params=["unreachable", "another cluster"])
def remote(request):
    """Run a fake cluster that is reachable only at its `entrances`, not its listed addresses."""
    with (
        FakeSettlementApi(leader=1, relays=True, lists_nodes=True, cluster_id="remote") as remote,
        FakeSettlementApi(leader=1, relays=True, lists_nodes=True, cluster_id="local") as local,
    ):
        remote.entrances = remote.endpoints
        unreachable = request.param == "unreachable"
        remote.endpoints = tuple(free_addresses(3)) if unreachable else local.endpoints
        yield remote
        assert (local.received, local.ledger) == ([], {})


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("proxy", [None, True])
async def test_sale_through_a_tunnel_is_approved_with_tls(connect, tls_cluster, follower, proxy):
    nodes = directory(tls_cluster.topology)
    with tunnel(follower) as address:
        client = connect(address, tls=nodes.tls, proxy=proxy)
        assert (await client.sale(500, CARD)).approved
    assert client.client.endpoints == ((address,) if proxy else (address, *nodes.endpoints))


def test_nodes_list_their_cluster_id(tls_cluster, follower, tmp_path):
    """Node discovery through a follower returns the cluster's id, which the client caches."""
    tls, cache = directory(tls_cluster.topology).tls, tmp_path / "nodes.json"
    with kessai.Gateway(follower, tls=tls, retry=PATIENT, node_cache=cache) as gateway:
        gateway.totals(merchant="M1", terminal="T1")
    listed = json.loads(cache.read_text())["listed"]
    assert listed["cluster_id"] == small.leading(tls_cluster).cluster_id != ""


@pytest.fixture
def haproxy(tls_cluster, tmp_path):
    """Run HAProxy with the manual's configuration, on a different address from the nodes."""
    address, file = f"127.0.0.2:{free_port()}", tmp_path / "haproxy.cfg"
    file.write_text(example("HAProxy", tls_cluster).replace("127.0.0.1:7100", address))
    variables = os.environ | {"CERTS": tls_cluster.topology.tls}
    with subprocess.Popen([*stock_tools.haproxy(), "-f", file], env=variables) as process:
        try:
            yield address
        finally:
            process.kill()


@pytest.mark.soak
@pytest.mark.parametrize("proxy", [None, True])
async def test_sales_through_haproxy_survive_a_leader_kill(connect, tls_cluster, haproxy, proxy):
    client = connect(haproxy, tls=directory(tls_cluster.topology).tls, proxy=proxy)
    await client.sale(100, CARD)
    tls_cluster.kill([small.leading(tls_cluster).node])
    await client.sale(200, CARD)
    (total,) = (await client.close_day()).totals
    assert (total.count, total.captured_minor) == (2, 300)


@pytest.mark.soak
def test_standalone_locust_run_pays_through_a_tunnel_with_tls(tls_cluster, follower, tmp_path):
    locust = [sys.executable, "-m", "locust", "-f", PROJECT / "loadtest/load/locustfile.py"]
    options = ["--headless", "--users", "2", "--pace", "0.1", "--run-time", "4s", "--json"]
    variables = os.environ | {"KESSAI_TLS": directory(tls_cluster.topology).tls}
    with tunnel(follower) as address:
        command = [*locust, *options, "--host", address]
        output = subprocess.check_output(command, env=variables, cwd=tmp_path, text=True)
    rows = json.JSONDecoder().raw_decode(output, output.index("["))[0]
    assert sum(row["num_requests"] for row in rows) > 0
    assert sum(row["num_failures"] for row in rows) == 0


async def test_client_pays_only_through_the_proxy_if_the_nodes_are_unreachable(connect, remote):
    client = connect(remote.entrances[0])
    keys = [(await client.sale(yen, CARD)).key for yen in (1, 2)]
    assert (list(remote.ledger), client.client.endpoints) == (keys, remote.entrances[:1])


async def test_client_behind_a_proxy_ignores_leader_redirects(connect, remote):
    settle = remote.settle

    def redirect_three_times(*arguments):
        remote.relays = len(remote.received) >= 2
        return settle(*arguments)

    remote.relays, remote.settle = False, redirect_three_times
    assert (await connect(remote.entrances[0]).sale(1, CARD)).approved
    assert [node for node, _ in remote.received] == [0, 0, 0]


async def test_client_fails_over_to_the_second_proxy_when_the_first_stops(connect, remote):
    client = connect([remote.entrances[0], remote.entrances[2]])
    await client.sale(1, CARD)
    remote.stop(0)
    assert (await client.sale(2, CARD)).key in remote.ledger


@pytest.mark.parametrize(
    "command",
    [
        ["pay"],
        pytest.param(["load", *SMALL], marks=pytest.mark.soak),
    ],
)
def test_cli_pays_through_the_tunnel_addresses_in_its_topology(
    remote, tmp_path, monkeypatch, command
):
    for module in ("loadtest.cli.load", "deploy.cli.pay"):
        monkeypatch.setattr(f"{module}.STATE", tmp_path)
    result = CliHarness(FakeSettlementApi(endpoints=remote.entrances[:1]), tmp_path).run(*command)
    assert result.exit_code == 0, result.output
    assert remote.ledger


@pytest.mark.soak(ci=True)
async def test_client_switches_to_direct_node_addresses_when_the_proxy_goes_down(
    connect, monkeypatch
):
    monkeypatch.setattr(cluster, "REFRESH_INTERVAL_MS", 0)
    with FakeSettlementApi(lists_nodes=True) as fake:
        with tunnel(fake.endpoints[0]) as address, monkeypatch.context() as patch:
            patch.setattr(cluster.NodeList, "is_same_cluster", lambda *_: False)
            client = connect(address, retry=RetryPolicy(deadline_ms=60_000))
            await client.sale(1, CARD)
            assert client.client.endpoints == (address,)
        assert (await client.sale(2, CARD)).approved


@pytest.fixture
def old_node(tmp_path):
    """A node whose certificate names only its own address, and a gateway certificate for it."""
    node = certificates.Holder(Role.NODE, "a1", ("127.0.0.1",))
    gateway = certificates.Holder(Role.GATEWAY, "all")
    pki.issue_as_a6be0eb(tmp_path, [node, gateway])
    pem, (address,) = node.file(tmp_path).read_bytes(), free_addresses(1)
    server = grpc.server(ThreadPoolExecutor(2))
    add_SettlementServicer_to_server(_FakeNode(FakeSettlementApi(), 0), server)
    server.add_secure_port(address, grpc.ssl_server_credentials([(pem, pem)]))
    server.start()
    yield address, gateway.file(tmp_path).parent
    server.stop(None).wait()


async def test_node_certificate_that_names_only_its_own_address_is_accepted(connect, old_node):
    """A node certificate without the shared server name works if the client names its address."""
    address, tls = old_node
    assert (await connect(address, tls=tls).sale(1, CARD)).approved
    with tunnel(address) as local:
        assert (await connect(local, tls=tls, server_name="127.0.0.1").sale(1, CARD)).approved


@pytest.mark.soak(ci=True)
async def test_node_certificate_without_the_dialled_host_or_the_server_name_is_refused(
    connect, old_node
):
    address, tls = old_node
    with tunnel(address) as local:
        client = connect(local, tls=tls, retry=RetryPolicy(deadline_ms=500))
        with pytest.raises(kessai.UnavailableError):
            await client.sale(1, CARD)
    assert await client.recent() == []


@pytest.mark.soak(ci=True)
async def test_node_certificate_from_another_ca_is_refused_through_a_tunnel(
    connect, old_node, follower
):
    with tunnel(follower) as local:
        client = connect(local, tls=old_node[1], retry=RetryPolicy(deadline_ms=500))
        with pytest.raises(kessai.UnavailableError):
            await client.sale(1, CARD)


async def test_certificate_removed_after_construction_is_still_used(connect, old_node):
    """The client reads its TLS files once, so deleting them later does not break payments."""
    address, tls = old_node
    client = connect(address, tls=tls)
    (tls / "certificate.pem").unlink()
    assert (await client.sale(1, CARD)).approved


async def test_invalid_proxy_setting_raises_an_error_that_names_the_setting(connect, old_node):
    address, tls = old_node
    for name, changes in [
        ("proxy", {"proxy": "http://127.0.0.1:1"}),
        ("server_name", {"server_name": "kessai.internal"}),
        ("server_name", {"server_name": "", "tls": tls}),
        ("server_name", {"server_name": "a b", "tls": tls}),
    ]:
        with pytest.raises(kessai.ConfigurationError, match=name):
            connect(address, **changes)
