"""The alarm for an asynchronous standby that receives nothing."""

import pytest

from deploy.clusters.node_client import PeerStatus
from deploy.operations.alarms import alarms
from deploy.topology import find
from tests.deploy.operations.test_status import seen
from tests.deploy.small import status


@pytest.mark.parametrize(("silent_ms", "raised"), [(15_000, False), (15_001, True)])
def test_asynchronous_standby_raises_an_alarm_after_three_missed_batches(silent_ms, raised):
    """An alarm fires if a standby replicated in periodic batches is silent for three periods."""
    peers = (
        PeerStatus("a2", "da2", True, 0, 3, "a", "streaming"),
        PeerStatus("b1", "db1", False, 1, silent_ms, "b", "probing"),
    )
    facts = {"in_sync": ("a1/da1", "a2/da2"), "copies_min": 1, "mode": "batches"}
    statuses = {name: status(name, **facts) for name in ("a2", "b1")}
    statuses["a1"] = status("a1", "leader", peers=peers, **facts)
    cluster = seen(statuses, topology=find("legacy-2node"), reports=())
    assert ("standby-stalled" in {each.kind for each in alarms(cluster)}) is raised
