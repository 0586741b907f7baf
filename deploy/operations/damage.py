"""Reports nodes that started, but halted because their data is damaged."""

from __future__ import annotations

from collections.abc import Collection

from coordinator.runtime.installation import doc_path
from deploy.clusters import ClusterError
from deploy.clusters.interface import Cluster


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
