"""Decides whether a node's disk may be discarded, and restarts it empty or repaired."""

from typing import Final

from coordinator.runtime.installation import doc_path
from coordinator.superseded import is_superseded
from deploy.clusters import ClusterError
from deploy.clusters.cluster_status import ClusterStatus, fetch_status, highest_epoch
from deploy.clusters.interface import Cluster
from deploy.clusters.node_client import NodeStatus, leader_of
from deploy.operations.alarms.disk import describe_full_disks
from deploy.operations.damage import DiskFull

_OUTAGE_RUNBOOK: Final = doc_path("operations/two-nodes-lost.md")
_DISK_RUNBOOK: Final = doc_path("operations/disk-lost.md")
_POLL_S: Final = 0.2


def check_discardable(cluster: Cluster, node: str, *, force: bool, election_wait_s: float) -> None:
    """Raise `ClusterError` if payments may depend on the disk of `node`.

    A running in-sync replica is always refused. A disk that may be needed during an outage is
    refused unless `force` is set, or a leader serves within `election_wait_s`.
    """
    if node not in cluster.topology.terminal_endpoints:
        raise ClusterError(f"{node} is not a settlement node")
    current = fetch_status(cluster.topology)
    status = current.statuses.get(node)
    if status is not None and status.disk_full and not current.leader and not force:
        raise DiskFull(describe_full_disks(current.statuses), f"{node} may have the only copy")
    in_sync = {replica for site in current.sites() for replica in site.in_sync}
    if status is not None and status.replica in in_sync:
        raise ClusterError(
            f"reinitialising {node} would remove an in-sync replica of site {status.site}. "
            "If its disk is faulty, stop the node first: "
            f"`kessai stop {node}`"
            + ("" if current.leader else f". But no leader serves: see {_OUTAGE_RUNBOOK}")
        )
    if not force and is_superseded(0, highest_epoch(current.statuses)):
        current.require_records()  # the last site has taken over, and only etcd knows of the rejoin
    if not force and current.awaits_loss_listing(node):
        raise ClusterError(
            f"{node} may hold payments that were lost when the last site took over: "
            "`kessai site rejoin` lists them, and then replaces its disk. "
            "--force archives the disk without that"
        )
    if force or not _may_hold_only_copy(cluster, current, node):
        return
    if not cluster.wait(lambda: leader_of(cluster.statuses()), election_wait_s, _POLL_S):
        raise ClusterError(
            f"no leader is serving, and the disk of {node} may be the copy that the cluster needs. "
            f"An empty replica cannot end the outage: see {_OUTAGE_RUNBOOK}. "
            "--force archives the disk anyway"
        )


def reinitialise(cluster: Cluster, node: str) -> NodeStatus | None:
    """Archive a node's data and restart it. Returns its status, or None if it does not respond."""
    cluster.stop([node])
    cluster.replace_disk(node)
    cluster.start([node])
    return cluster.statuses()[node]


def check_repairable(cluster: Cluster, node: str) -> None:
    """Raise `ClusterError` unless `node` is a settlement node that is halted or down."""
    if node not in cluster.topology.terminal_endpoints:
        raise ClusterError(f"{node} is not a settlement node")
    status = cluster.statuses().get(node)
    if status is not None and status.role != "halted":
        raise ClusterError(
            f"{node} is running and has not halted. To repair it anyway, first run "
            f"`kessai stop {node}`"
        )


def repair_checksums(cluster: Cluster, node: str) -> tuple[NodeStatus | None, str]:
    """Repair a node's page checksums and restart it. Returns its status and the archive's path.

    Raises `ClusterError`, and leaves the node stopped, if its data has any other damage.
    """
    cluster.stop([node])
    try:
        archive = cluster.repair_checksums(node)
    except ClusterError as problem:
        raise ClusterError(f"{problem}. {node} stays stopped: see {_DISK_RUNBOOK}") from problem
    cluster.start([node])
    return cluster.statuses()[node], archive


def _may_hold_only_copy(cluster: Cluster, current: ClusterStatus, node: str) -> bool:
    """Whether no leader serves and the disk may be in sync, with the only copy of a payment."""
    if current.leader or cluster.topology.postgres:
        return False
    configuration = current.records.configuration if current.records else None
    if configuration and node not in {each.node for each in configuration.members}:
        return False
    if (status := current.statuses.get(node)) and status.disk_id and configuration:
        return False  # it reports a disk that is not the member
    return not cluster.has_empty_disk(node)
