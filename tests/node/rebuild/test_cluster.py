"""Real nodes whose data is damaged: the alarm, the metrics and the rebuild."""

import subprocess
from contextlib import closing
from http.client import HTTPConnection

import apsw
import grpc
import pytest
from msgspec.structs import replace

from coordinator.event_log import read_events
from coordinator.runtime.settings import dump
from deploy.clusters import ClusterError
from deploy.clusters.cluster_status import with_etcd
from deploy.clusters.node_client import Control, ControlError
from deploy.local.processes import ProcessCluster, node_command
from deploy.operations.alarms import alarms
from deploy.operations.damage import require_undamaged
from node.rebuild import files
from node.settings import Rebuild, Timings
from node.storage import DAMAGED, Store
from tests.deploy import small
from tests.deploy.runbooks import await_state
from tests.waiting import until

PATIENT = Timings(suspicion_ms=1000, eviction_ms=2000)


def destroy_database(cluster, node):
    folder = cluster.root / "data" / node
    until(lambda: files.read_identity(folder).cluster_id)
    cluster.stop([node])
    (folder / "disk/settlement.db").write_bytes(b"damaged" * 1000)
    cluster.start([node])
    return folder


def await_alarm(cluster, node, text):
    def is_raised(status):
        """Whether the status has the node's halted alarm for damage, with the expected text."""
        found = [
            each for each in alarms(status) if (each.kind, each.about) == ("node-halted", node)
        ]
        return any(DAMAGED in each.sentence and text in each.sentence for each in found)

    return await_state(cluster, is_raised)


def event_kinds(cluster, node):
    found = with_etcd(cluster.topology, lambda etcd: read_events(etcd, cluster.topology.cluster))
    return [each.kind for each in found if each.source == node]


def metrics(cluster, node):
    """Fetch the text of a node's `/metrics` page."""
    connection = HTTPConnection(next(n.metrics for n in cluster.topology.nodes if n.name == node))
    connection.request("GET", "/metrics")
    with connection.getresponse() as response:
        return response.read().decode()


@pytest.mark.soak(ci=True)
def test_damaged_node_is_reported_and_rebuilt_until_the_archive_limit(tmp_path):
    """A node with a corrupt database rebuilds itself, but stays halted once its archive is full."""
    rebuild = Rebuild(automatic=True, delay_s=0, max_archives=1)
    topology = replace(small.topology(), rebuild=rebuild, timings=PATIENT)
    topology = replace(topology, etcd=topology.etcd[:1])
    with ProcessCluster(topology, tmp_path, owned=True) as cluster:
        cluster.start()
        old = small.leading(cluster).in_sync[1]
        folder = destroy_database(cluster, "a2")
        pid = cluster.pid("a2")
        small.leading(cluster, lambda new: len(new.in_sync) == 3 and old not in new.in_sync)
        until(lambda: event_kinds(cluster, "a2").count("rebuild") == 2)
        assert cluster.pid("a2") == pid
        assert (folder / "aside-1/settlement.db").read_bytes() == b"damaged" * 1000
        assert "halted" in event_kinds(cluster, "a2")
        assert "kessai_data_damaged 0.0" in metrics(cluster, "a2")
        assert "kessai_rebuild_archives 1.0" in metrics(cluster, "a2")

        destroy_database(cluster, "a2")
        await_alarm(cluster, "a2", "aside-1")
        small.leading(cluster)
        assert "kessai_data_damaged 1.0" in metrics(cluster, "a2")
        assert not (folder / "aside-2").exists()
        with pytest.raises(ClusterError, match="a2 has halted"):
            require_undamaged(cluster, ["a1", "a2"])
        with Control(topology.control_endpoints["a2"]) as control:
            with pytest.raises(ControlError, match=DAMAGED) as refused:
                list(control.export())
            assert refused.value.code is grpc.StatusCode.UNAVAILABLE
        cluster.kill(["a1", "a3"])
        with pytest.raises(ClusterError, match="a2 has halted"):
            cluster._await_serving(0)


@pytest.mark.soak(ci=True)
def test_disk_with_an_unknown_format_is_refused_and_never_rebuilt(tmp_path):
    topology = replace(small.topology(), rebuild=Rebuild(automatic=True, delay_s=0))
    Store.open(tmp_path, node="a1")[0].close()
    with closing(apsw.Connection(str(tmp_path / "disk/settlement.db"))) as database:
        database.pragma("user_version", 99)
    (tmp_path / "a1.json").write_bytes(dump(topology.settings("a1", tmp_path)))
    done = subprocess.run(node_command(tmp_path / "a1.json"), capture_output=True, timeout=300)
    assert done.returncode == 2
    assert not list(tmp_path.glob("aside-*"))
