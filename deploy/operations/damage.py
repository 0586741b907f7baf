"""Reports nodes that started, but halted because their data is damaged or their disk is full."""

from collections.abc import Collection, Iterator
from contextlib import contextmanager

from coordinator.bootstrap import InitialiseError
from coordinator.keyvalue import EtcdRequestError
from coordinator.runtime.installation import doc_path
from deploy.clusters import ClusterError
from deploy.operations.alarms.disk import describe_full_disks, full_nodes
lazy from deploy.clusters.interface import Cluster


class DiskFull(ClusterError):
    """A disk is full. Nodes that were started are left running, and resume once there is space."""

    def __init__(self, cause: str, consequence: str = "") -> None:
        lines = (cause, f"see {doc_path('operations/disk-full.md')}", consequence)
        super().__init__("\n".join(filter(None, lines)))


def require_disk_space(cluster: Cluster, names: Collection[str]) -> None:
    """Raise `DiskFull` if one of the named processes is a node whose disk is full."""
    if cluster.topology.terminal_endpoints.keys() & set(names):
        statuses = cluster.statuses()
        if set(full_nodes(statuses)) & set(names):
            raise DiskFull(describe_full_disks(statuses))


def require_possible_quorum(cluster: Cluster) -> None:
    """Raise `DiskFull` if full disks leave too few nodes to store a payment."""
    statuses = cluster.statuses()
    if (full := full_nodes(statuses)) and len(statuses) - len(full) < cluster.topology.copies_min:
        raise DiskFull(describe_full_disks(statuses))


@contextmanager
def full_disks_first(cluster: Cluster) -> Iterator[None]:
    """Report a failure to start as `DiskFull` if some node's disk is full: the likely cause."""
    try:
        yield
    except DiskFull:
        raise
    except (ClusterError, InitialiseError, EtcdRequestError) as problem:
        if cause := describe_full_disks(cluster.statuses()):
            raise DiskFull(cause, f"The start ended with: {problem}") from problem
        raise


def require_undamaged(cluster: Cluster, names: Collection[str]) -> None:
    """Raise `ClusterError` if one of the named processes is a node with damaged data."""
    if not cluster.topology.terminal_endpoints.keys() & set(names):
        return
    problems = [
        f"{name} has halted: {status.reason}"
        for name, status in cluster.statuses().items()
        if name in names and status is not None and status.damaged
    ]
    if problems:
        raise ClusterError("\n".join([*problems, f"see {doc_path('operations/disk-lost.md')}"]))
