"""The order and the safety check of a rolling restart."""

from collections.abc import Iterable

from deploy.clusters import ClusterError
from deploy.clusters.cluster_status import ClusterStatus
from deploy.clusters.node_client import NodeStatus
from deploy.operations.alarms import faults
from deploy.operations.outlook.rules import Recovery, node_failure, predict
from deploy.operations.outlook.situation import observe


def restart_order(status: ClusterStatus, names: Iterable[str]) -> list[str]:
    """Sort `names` for a rolling restart, after checking that the cluster is healthy.

    The order is standby nodes, followers, the leader, then coordinators and etcd members. Raises
    `ClusterError` unless the cluster can spare a process now.
    """
    if found := faults(status):
        raise ClusterError(f"a rolling restart needs a healthy cluster: {found[0].sentence}")
    leader = status.leader
    assert leader is not None, "having no leader is a fault"
    if database := status.database:
        needed = leader.copies_min if database.members else 1
        has_spare = len(status.serving) > needed
        leader = status.statuses.get(database.primary) or leader
    elif situation := observe(status):
        # A fault of etcd or a coordinator has been refused above.
        outlook = predict(situation.with_healthy_control_plane(), node_failure(leader.node))
        has_spare = outlook.recovery is Recovery.IN_PLACE
    else:
        raise ClusterError("a rolling restart needs a topology file that lists the cluster's nodes")
    if not has_spare:
        raise ClusterError("stopping one node would stop payments; use `kessai restart NODE`")
    return by_restart_order(status, names, leader)


def by_restart_order(
    status: ClusterStatus, names: Iterable[str], leader: NodeStatus | None
) -> list[str]:
    """Sorts process names into rolling restart order, without checking the cluster's health."""
    active = leader.site if leader else ""

    def rank(name: str) -> tuple[bool, bool, bool]:
        """The sort key of a process in the restart order."""
        node = status.statuses.get(name)
        return node is None, node is leader, node is not None and node.site == active

    return sorted(dict.fromkeys(names), key=rank)
