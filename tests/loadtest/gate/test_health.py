"""A load test observes its cluster with one poll, and does not take lack of access for a fault."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from deploy.clusters.cluster_status import ClusterStatus
from deploy.topology import find
from loadtest.gate import health


@pytest.mark.parametrize(
    ("refusals", "reason"), [({}, "no node answers"), ({"a1": "certificate expired"}, "expired")]
)
def test_cluster_without_access_is_of_unknown_health(monkeypatch, refusals, reason):
    topology = find("one-site-3node")
    status = ClusterStatus(
        topology, {node.name: None for node in topology.nodes}, refusals=refusals
    )
    monkeypatch.setattr(health, "fetch_status", fetch := Mock(return_value=status))
    state = health.observe(SimpleNamespace(topology=topology, now_ms=lambda: 0), wait_s=10)
    assert (state.faults, fetch.call_count) == ((), 1)
    assert reason in state.unknown
