"""`status` tells the operator's wrong certificates from an outage."""

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import grpc
import msgspec
import pytest

from coordinator.tls.connections import CERTIFICATE, Credentials
from coordinator.tls.names import CLUSTER_CA, Role
from deploy import topology
from deploy.clusters.cluster_status import fetch_status
from deploy.operations.alarms import alarms
from deploy.state import PROJECT
from deploy.tls import authority, certificates
from deploy.topology import EtcdMember, Node, Site, Topology
from deploy.topology.toml_file import topology_toml
from kessai_wire import control_pb2_grpc
from tests.deploy.fakes import FakeNode, status
from tests.ports import free_port
from tests.waiting import LIMIT_S


@pytest.fixture
def own(tmp_path):
    """A topology of one node, with its certificates."""
    at = [f"127.0.0.1:{free_port()}" for _ in range(6)]
    made = Topology(
        cluster="refusals",
        tls=str(tmp_path / "own"),
        active_site="a",
        copies_min=1,
        sites=(Site("a", (Node("a1", *at[:3], replication=at[3]),)),),
        etcd=(EtcdMember(name="e1", place="a", client=at[4], peers=at[5]),),
    )
    certificates.create(Path(made.tls), made)
    return made


@contextmanager
def serving_tls(cluster, node):
    server = grpc.server(ThreadPoolExecutor(2))
    control_pb2_grpc.add_ControlServicer_to_server(node, server)
    tls = Credentials(Path(cluster.certificate("a1")))
    server.add_secure_port(cluster.nodes[0].peers, tls.server())
    server.start()
    try:
        yield
    finally:
        server.stop(0).wait()


def raised(cluster):
    return {each.kind: each.sentence for each in alarms(fetch_status(cluster, LIMIT_S))}


@pytest.mark.soak(ci=True)
def test_status_prints_one_error_and_no_grpc_log_with_certificates_of_another_ca(own, tmp_path):
    file = tmp_path / "foreign.toml"
    file.write_bytes(topology_toml(msgspec.structs.replace(own, tls=str(tmp_path / "foreign"))))
    certificates.create(tmp_path / "foreign", topology.load(file))
    command = [sys.executable, PROJECT / "kessai.py", "status", "-t", file, "--wait", "0"]
    with serving_tls(own, FakeNode(status("a1", leads=True))):
        done = subprocess.run(command, capture_output=True, text=True, check=False)
    (line,) = (done.stdout + done.stderr).splitlines()
    assert "not from the cluster's CA" in line
    assert done.returncode == 2


def test_stopped_cluster_is_reported_as_an_outage(own):
    assert next(iter(raised(own))) == "unavailable"


def test_expired_operator_certificate_is_the_only_alarm(own):
    ca = authority.load_ca(Path(own.tls) / CLUSTER_CA)
    pair = authority.sign(ca, own.cluster, Role.OPERATOR, "all", hosts=[], days=-0.001)
    (Path(own.tls) / "operator" / CERTIFICATE).write_bytes(pair.key_pem + pair.certificate_pem)
    with serving_tls(own, FakeNode(status("a1", leads=True))):
        ((code, message),) = raised(own).items()
    assert (code, "has expired" in message) == ("certificate-rejected", True)


def test_revoked_operator_certificate_is_reported_with_the_nodes_reason(own):
    class RefusingNode(control_pb2_grpc.ControlServicer):
        def Status(self, request, context):
            context.abort(grpc.StatusCode.UNAUTHENTICATED, "operator/all has been revoked")

    with serving_tls(own, RefusingNode()):
        ((code, message),) = raised(own).items()
    assert (code, "has been revoked" in message) == ("certificate-rejected", True)
