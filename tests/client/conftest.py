"""A real cluster with TLS, which the client's tests share."""

import pytest
from msgspec.structs import replace

from deploy.local.processes import ProcessCluster
from deploy.tls import certificates
from tests.deploy import small
from tests.waiting import until


@pytest.fixture(scope="package")
def shared_tls_cluster(tmp_path_factory):
    folder = tmp_path_factory.mktemp("client")
    topology = small.topology()
    topology = replace(topology, tls=str(folder / "certificates"), etcd=topology.etcd[:1])
    certificates.create(folder / "certificates", topology)
    with ProcessCluster(topology, folder / "root", owned=True) as cluster:
        yield cluster


@pytest.fixture
def tls_cluster(shared_tls_cluster):
    """The cluster, with all three nodes running and in sync."""
    cluster = shared_tls_cluster
    if not all(cluster.statuses().values()):
        cluster.start()
    small.leading(cluster, lambda leader: len(leader.in_sync) == 3)
    until(lambda: all(each and each.leader for each in cluster.statuses().values()))
    return cluster
