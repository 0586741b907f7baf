"""Tracks which clusters are up: started by `kessai up` and not stopped by `kessai down`.

A cluster whose processes have all crashed is still up, so commands still default to it.
"""

from pathlib import Path
from typing import Final

from deploy.clusters import ClusterError
from deploy.local.folder import Folder
from deploy.local.run_link import is_live_link
from deploy.state import STATE
from deploy.topology import Topology
lazy from deploy.local.program import recorded

CLUSTERS: Final = STATE / "clusters"
_UP: Final = "up"
_DOWN: Final = "down"

CUT_OVER: Final = "cut-over"
"""A marker file: a cutover or reconfiguration has replaced the cluster's original topology."""


def mark_up(root: Path) -> None:
    """Mark the local cluster in `root` as started."""
    (root / _DOWN).unlink(missing_ok=True)
    (root / _UP).touch()


def mark_down(root: Path) -> None:
    """Mark the local cluster in `root` as stopped."""
    (root / _DOWN).touch()
    (root / _UP).unlink(missing_ok=True)


def remove_markers(root: Path) -> None:
    """Forget what commands did to an earlier cluster in `root`."""
    for name in (_UP, _DOWN, CUT_OVER):
        (root / name).unlink(missing_ok=True)


def started(clusters: Path = CLUSTERS) -> list[Path]:
    """Returns the folders of the local clusters that are marked as started, sorted by name."""
    return sorted(mark.parent for mark in clusters.glob(f"*/{_UP}"))


def is_down(root: Path, topology: Topology) -> bool:
    """Whether the cluster was stopped or never created.

    A cluster with external certificates, or without TLS, may have been started by other means.
    The folder `root` says nothing about the Compose cluster of the same name.
    """
    if Folder(root).is_compose_twin(topology):
        return False
    never_made = not topology.tls and not (root / "certificates").exists()
    return not topology.hosts and (never_made or (root / _DOWN).exists())


def current(topology: Topology, clusters: Path = CLUSTERS) -> Topology:
    """Returns the stored topology if a cutover or reconfiguration changed the local cluster.

    Otherwise it returns `topology`.
    """
    root = clusters / topology.cluster
    changed = not topology.hosts and (root / CUT_OVER).exists()
    return Folder(root).topology() if changed else topology


def mark_dead_clusters_down(clusters: Path, but: str) -> None:
    """Mark each local cluster except `but` as stopped if none of its processes is running."""
    for root in started(clusters):
        if root.name != but and not _has_running_process(root):
            mark_down(root)


def running_drills(clusters: Path) -> list[str]:
    """Name the clusters that running drills and demos have linked into `clusters`."""
    return sorted(root.name for root in clusters.glob("*") if is_live_link(root))


def is_temporary(topology: Topology, clusters: Path) -> bool:
    """Whether this is the cluster of a drill or a demo, which commands never default to."""
    return not topology.hosts and is_live_link(clusters / topology.cluster)


def is_local(topology: Topology, clusters: Path) -> bool:
    """Whether `-t NAME` selects this cluster, and its processes are plain ones on this machine."""
    root = clusters / topology.cluster
    if topology.hosts or Folder(root).is_compose_twin(topology):
        return False
    return is_live_link(root) or (root / _UP).exists()


def _has_running_process(root: Path) -> bool:
    """Whether any process of the local cluster in `root` is running."""
    return any(program.running() for program in recorded(root))


def default_topology(clusters: Path = CLUSTERS) -> Topology | None:
    """Returns the topology of the one started local cluster; None if none is started.

    Raises `ClusterError` naming them if there are several.
    """
    found = started(clusters)
    if len(found) > 1:
        names = ", ".join(root.name for root in found)
        raise ClusterError(
            f"{len(found)} clusters are up: {names}; select one, as in --topology {found[0].name}"
        )
    return Folder(found[0]).topology() if found else None
