"""The documented programs, run from an installed `kessai-client` against a real two-site cluster.

Each environment is new, is filled from the package index, and cannot see the checkout.
"""

import json
import re
import subprocess
import tarfile

import pytest

from deploy.clusters.directory import directory
from deploy.clusters.node_client import Control
from deploy.local.processes import ProcessCluster
from deploy.topology import find
from kessai_client.discovery import discover
from kessai_client.transport import ChannelPool
from tests.deploy.small import leading, on_free_ports
from tests.environments import (
    PROJECT,
    Environment,
    add_application,
    build,
    copy_project,
    git_url,
    lower_bounds,
)

pytestmark = pytest.mark.soak

RAW_STUBS = """
import pickle, sys, grpc
from kessai_client import wire
from kessai_wire import control_pb2_grpc, settlement_pb2 as pb, settlement_pb2_grpc as rpc

with grpc.secure_channel(sys.argv[1], wire.credentials(sys.argv[2]), [
    ("grpc.default_authority", "kessai.internal"), *wire.CHANNEL_OPTIONS
]) as channel:
    reply = rpc.SettlementStub(channel).ListNodes(pb.ListNodesRequest(), wait_for_ready=True)
assert pickle.loads(pickle.dumps(reply)) == reply
rpc.add_SettlementServicer_to_server(rpc.SettlementServicer(), grpc.server(None))
print(len(reply.nodes))
"""

RECONNECT = """
import sys
from kessai_client import Gateway, RetryPolicy, UnavailableError

with Gateway(sys.argv[1], tls=sys.argv[2], proxy=True, retry=RetryPolicy(deadline_ms=3000)) as one:
    for _ in range(40):
        try:
            one.totals(merchant="M1", terminal="T1")
            sys.exit()
        except UnavailableError:
            print("unavailable", flush=True)
sys.exit("never reconnected")
"""


def programs(page):
    """Return the Python code blocks of a Markdown page."""
    return re.findall(r"```python\n(.*?)```", (PROJECT / page).read_text(), re.DOTALL)


@pytest.fixture(scope="module")
def source(tmp_path_factory):
    return copy_project(tmp_path_factory.mktemp("client") / "source")


@pytest.fixture(scope="module")
def oldest(source):
    """Install the client from an sdist, with its oldest supported dependencies."""
    sdist = build(source / "proto", "sdist")
    with tarfile.open(sdist) as archive:
        assert not [name for name in archive.getnames() if "_pb2" in name]
    environment = Environment(source.parent / "oldest")
    environment.install(sdist, *lower_bounds(source / "proto"))
    return environment


@pytest.fixture(scope="module")
def pinned(source):
    """Install the client from its directory, beside an application's pinned dependencies."""
    environment = Environment(source.parent / "pinned")
    environment.install(source / "proto", "grpcio==1.85.0", "protobuf<6")
    return environment


@pytest.fixture(scope="module")
def newest(source):
    """Install the client from a git URL, with the newest libraries."""
    environment = Environment(source.parent / "newest")
    environment.install(f"{git_url(source)}#subdirectory=proto")
    return environment


@pytest.fixture
def cluster(tmp_path):
    """A two-site cluster whose certificates are in the directory of an application."""
    add_application(tmp_path)
    file = tmp_path / "topology.toml"
    file.write_text(on_free_ports(PROJECT / "deploy/topologies/renewed-3node.toml"))
    root = tmp_path / ".kessai/clusters/renewed"
    with ProcessCluster(find(str(file)), root, owned=True) as cluster:
        cluster.start(wait_s=120)
        yield cluster


def command(environment, program, address):
    """Run a program with the application's directory first on the path and with one address."""
    program = re.sub(r"127\.0\.0\.1:7101(, ?127\.0\.0\.1:\d+)*", address, program)
    check = "import deploy, node; assert deploy.OWNER == node.OWNER == 'application'\n"
    return [environment.python, "-E", "-u", "-c", check + program]


@pytest.mark.parametrize("libraries", ["oldest", "pinned", "newest"])
def test_first_example_pays_once_through_leader_kill_and_site_loss(
    libraries, request, cluster, tmp_path
):
    environment = request.getfixturevalue(libraries)
    print(environment.site, environment.distributions())
    assert len(environment.distributions()) <= 7
    program = programs("docs/client.md")[0]
    assert len(program.splitlines()) <= 10
    first = leading(cluster, lambda leader: len(leader.standby_in_sync) == 3)
    printed = []
    # The small pipe keeps the program less than 100 payments ahead of the faults.
    with subprocess.Popen(
        command(environment, program, first.leader_endpoint),
        cwd=tmp_path,
        stdout=subprocess.PIPE,
        bufsize=0,
        pipesize=4096,
    ) as process:
        try:
            for line in process.stdout:
                printed.append(line.decode().split())
                if len(printed) == 50:
                    cluster.kill([first.node])  # the only address that the program was given
                elif len(printed) == 250:
                    second = leading(cluster, lambda leader: len(leader.standby_in_sync) == 3)
                    cluster.kill([f"site:{second.site}"])
            assert process.wait(60) == 0
        finally:
            process.kill()

    last = leading(cluster)
    assert last.site != second.site
    with Control(cluster.topology.control_endpoints[last.node]) as control:
        rows = [json.loads(line) for line in control.export(last.applied_index)]
    ledger = [[r["key"], str(r["captured_minor"]), r["rrn"]] for r in rows if r["kind"] == "record"]
    assert [int(amount) for _, amount, _ in printed] == list(range(1, 501))
    assert sorted(ledger) == sorted(printed)


@pytest.mark.parametrize("libraries", ["oldest", "pinned"])
def test_blocking_client_reconnects_to_a_restarted_node(libraries, request, cluster):
    python = request.getfixturevalue(libraries).python
    node, address = list(cluster.topology.terminal_endpoints.items())[-1]
    cluster.kill([node])
    arguments = [python, "-I", "-c", RECONNECT, address, directory(cluster.topology).tls]
    with subprocess.Popen(arguments, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout.readline() == "unavailable\n"
            cluster.start(wait_s=120)
            assert process.wait() == 0
        finally:
            process.kill()


def test_documented_examples_run_given_only_the_address_of_a_standby_node(
    oldest, newest, cluster, tmp_path
):
    nodes = directory(cluster.topology)
    with ChannelPool(nodes.tls) as channels:
        found = discover(nodes.endpoints[-1:], channels, 60_000)
    assert (found.sites, found.paths) == (nodes.sites, nodes.paths)
    for environment in (oldest, newest):
        output = "".join(
            subprocess.check_output(
                command(environment, each, nodes.endpoints[-1]), cwd=tmp_path, text=True
            )
            for each in programs("docs/client.md")[1:]
        )
        assert output.startswith("51\n")
        assert "captured_minor=5980, voided_minor=980, refunded_minor=1200" in output
        (stateless,) = programs("docs/gateways.md")
        paid = subprocess.check_output(
            command(environment, stateless, nodes.endpoints[-1]), cwd=tmp_path, text=True
        )
        assert re.fullmatch(r"WEB-1\.20261123\.\d{6}\.0200 [0-9A-F]{12}\n", paid)
        assert environment.run("-c", RAW_STUBS, nodes.endpoints[0], nodes.tls).stdout == "6\n"


def test_mypy_sees_the_types_of_the_installed_client(newest, tmp_path):
    pages = ("docs/client.md", "docs/gateways.md")
    for number, program in enumerate(each for page in pages for each in programs(page)):
        (tmp_path / f"example{number}.py").write_text(program)
    assert newest.type_errors("kessai_client", tmp_path) == [f"wrong.py:{n}" for n in (3, 4, 5)]
