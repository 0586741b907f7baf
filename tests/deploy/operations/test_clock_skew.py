"""The alarm for a node whose wall clock differs from the observer's."""

import pytest

from deploy import topology
from deploy.clusters import node_client
from deploy.clusters.cluster_status import ClusterStatus, poll_nodes
from deploy.operations.alarms import alarms
from tests.deploy.fakes import FakeNode, serving, status
from tests.waiting import LIMIT_S


@pytest.mark.parametrize(
    ("wall_ms", "expected"),
    [(7_500, ["2.5 s behind"]), (23_000, ["3.0 s ahead of"]), (15_000, []), (20_900, [])],
)
def test_clock_skew_raises_an_alarm_and_a_slow_status_response_does_not(
    monkeypatch, wall_ms, expected
):
    monkeypatch.setattr(node_client, "wall_ms", iter([10_000, 20_000]).__next__)
    reply = status("a1", leads=True)
    reply.wall_ms = wall_ms
    with serving(FakeNode(reply)) as endpoints:
        cluster = ClusterStatus(topology.load(topology.DEFAULT), poll_nodes(endpoints, LIMIT_S))
    assert [each.sentence for each in alarms(cluster) if each.kind == "clock-skew"] == [
        f"the clock of a1 is {each} this machine's" for each in expected
    ]
