"""The alarms for a ledger that may be lost, or that is running out of reference numbers."""

import pytest

from deploy import topology
from deploy.clusters.cluster_status import ClusterStatus
from deploy.clusters.node_client import node_status
from deploy.operations.alarms import alarms, faults
from tests.deploy.fakes import status


def cluster_with(index_used, *, leads=True):
    reply = status("a1", leads=leads)
    reply.index_used = index_used
    return ClusterStatus(topology.load(topology.DEFAULT), {"a1": node_status(reply)})


@pytest.mark.parametrize(
    ("index_used", "leads", "expected"),
    [(0.799, True, []), (0.8, True, ["80%"]), (1.02, True, ["102%"]), (0.9, False, [])],
)
def test_reference_number_alarm_starts_at_80_percent_on_the_leader(index_used, leads, expected):
    """An alarm fires once the leader has used 80% of the available payment reference numbers."""
    raised = alarms(cluster_with(index_used, leads=leads))
    low = [each for each in raised if each.kind == "reference-numbers-low"]
    assert [each.sentence.split()[0] for each in low] == expected


def test_low_reference_numbers_alarm_is_not_counted_as_a_cluster_fault():
    """The warning that payment reference numbers are running out does not mean "degraded"."""
    assert faults(cluster_with(0.9)) == faults(cluster_with(0.0))


def test_outage_alarm_names_up_when_no_node_is_reachable():
    first = alarms(ClusterStatus(topology.load(topology.DEFAULT), {"a1": None}))[0]
    assert first.kind == "unavailable"
    assert "`kessai up`" in first.sentence
