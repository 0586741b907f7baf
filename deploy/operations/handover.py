"""Transfers leadership to another node of the active site."""

from __future__ import annotations

from typing import Final

from deploy.clusters import ClusterError
from deploy.clusters.cluster_status import fetch_status
from deploy.clusters.etcd_health import describe_alarm
from deploy.clusters.interface import Cluster
from deploy.clusters.node_client import Control, NodeStatus, leader_of
from deploy.topology import Topology

HANDOVER_WAIT_S: Final = 10.0
_POLL_S: Final = 0.05


def check_handover(topology: Topology, target: str) -> NodeStatus:
    """Return the current leader, or raise `ClusterError` if it cannot hand over to `target`.

    An empty `target` leaves the choice to the leader.
    """
    names = [node.name for node in topology.nodes]
    if target and target not in names:
        raise ClusterError(f"unknown node {target!r}; expected one of {', '.join(names)}")
    current = fetch_status(topology)
    if current.etcd_alarms:
        raise ClusterError(describe_alarm(max(current.etcd_alarms.values())))
    if current.leader is None:
        silent = ", ".join(name for name, status in current.statuses.items() if status is None)
        cause = (
            f"no leader answered in time (no status from {silent})"
            if silent
            else "there is no leader"
        )
        raise ClusterError(f"cannot hand over, because {cause}: see `kessai status`")
    if target and (site := topology.site_of(target)) != current.leader.site:
        raise ClusterError(f"{target} is in site {site}: use `kessai site switch --to {site}`")
    return current.leader


def hand_over(cluster: Cluster, leader: NodeStatus, target: str) -> NodeStatus:
    """Ask `leader` to hand over, and return its successor. Raises `ClusterError`."""
    with Control(cluster.topology.control_endpoints[leader.node]) as control:
        begun = control.handover(target)
    if not begun.started:
        raise ClusterError(f"{leader.node} rejected the handover: {begun.reason}")

    def find_successor() -> NodeStatus | None:
        """Return the leader of a later epoch, if there is one."""
        now = leader_of(cluster.statuses())
        return now if now is not None and now.epoch > leader.epoch else None

    if (successor := cluster.wait(find_successor, HANDOVER_WAIT_S, _POLL_S)) is None:
        raise ClusterError(f"{leader.node} began a handover to {begun.target}, but still leads")
    return successor
