"""The alarm for a node with many connections that wait for their TLS handshake."""

import pytest

from deploy import topology
from deploy.clusters.cluster_status import ClusterStatus, poll_nodes
from deploy.operations.alarms import alarms
from tests.deploy.fakes import FakeNode, serving, status
from tests.waiting import LIMIT_S


@pytest.mark.parametrize(("waiting", "subjects"), [(0, []), (199, []), (200, ["a1"])])
def test_only_a_large_current_backlog_raises_the_alarm(waiting, subjects):
    reply = status("a1", leads=True)
    reply.waiting_handshakes = waiting
    with serving(FakeNode(reply)) as endpoints:
        cluster = ClusterStatus(topology.load(topology.DEFAULT), poll_nodes(endpoints, LIMIT_S))
    raised = [alarm for alarm in alarms(cluster) if alarm.kind == "handshake-backlog"]
    assert [alarm.about for alarm in raised] == subjects
