"""Transfers leadership to another node of the active site."""

from typing import Final

from deploy.clusters import ClusterError, ClusterNotReady, patience
from deploy.clusters.cluster_status import fetch_status, read
from deploy.clusters.etcd_health import describe_alarm
from deploy.clusters.node_client import Control, NodeStatus
from deploy.operations.leader_requests import Attempts, await_leader, was_busy
from deploy.topology import Topology

HANDOVER_WAIT_S: Final = 10.0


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
    if target != current.leader.node:
        current.require_records()  # the successor needs etcd
    if target and (site := topology.site_of(target)) != current.leader.site:
        raise ClusterError(f"{target} is in site {site}: use `kessai site switch --to {site}`")
    return current.leader


def hand_over(topology: Topology, leader: NodeStatus, target: str) -> NodeStatus:
    """Ask `leader` to hand over until it has, and return its successor.

    Raises `ClusterError` or `EtcdRequestError`.
    """
    attempts, now = Attempts(), leader
    is_in_doubt = False
    while True:
        patience.begin_change()
        with Control(topology.control_endpoints[now.node]) as control:
            begun = control.handover(target)
        if begun.started:
            is_in_doubt = True
            problem = f"{now.node} began a handover to {begun.target}, which has not taken over"
        else:
            problem = f"{now.node} rejected the handover: {begun.reason}"
            if not (is_in_doubt or was_busy(topology, now)):
                raise ClusterError(problem)
        now = _await_outcome(topology, now)
        if not _is_successor(now, leader, target):
            if not attempts.wait_for_next(problem):
                raise ClusterNotReady(problem)
            read(topology)  # without etcd, another attempt would only hold up payments
            now = await_leader(topology, HANDOVER_WAIT_S) or now
        if _is_successor(now, leader, target):
            return now


def _await_outcome(topology: Topology, asked: NodeStatus) -> NodeStatus:
    """Return the leader that serves after a handover has ended or was aborted."""
    now = await_leader(topology, HANDOVER_WAIT_S)
    if now is None:
        raise ClusterNotReady(f"no leader serves since {asked.node} was asked to hand over")
    return now


def _is_successor(now: NodeStatus, before: NodeStatus, target: str) -> bool:
    """Whether the leadership has moved as requested. The same node may have been elected again."""
    return now.node != before.node and target in ("", now.node)
