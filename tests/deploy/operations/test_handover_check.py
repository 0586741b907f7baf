"""What `handover` says if it finds no leader."""

from unittest.mock import Mock

import pytest

from deploy.clusters import ClusterError
from deploy.operations import handover
from deploy.topology import find


@pytest.mark.parametrize(
    ("status", "cause"), [(None, "answered in time .*a1"), (Mock(), "there is no leader")]
)
def test_leader_is_called_missing_only_if_every_node_answered(monkeypatch, status, cause):
    found = Mock(etcd_alarms={}, leader=None, statuses={"a1": status})
    monkeypatch.setattr(handover, "fetch_status", lambda _: found)
    with pytest.raises(ClusterError, match=cause):
        handover.check_handover(find("renewed-3node"), "")
