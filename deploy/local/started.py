"""Which clusters are up: those that `kessai up` has started and `kessai down` has not stopped.

A cluster whose programs have all died is still up in this sense: it is the one to look at.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from deploy.clusters import ClusterError
from deploy.local.folder import Folder
from deploy.local.program import recorded
from deploy.state import STATE
from deploy.topology import Topology

CLUSTERS: Final = STATE / "clusters"
_UP: Final = "up"
_DOWN: Final = "down"

CUT_OVER: Final = "cut-over"
"""A file in the folder of a cluster that a cutover has changed: its first topology is not its own
any more."""


def mark_up(root: Path) -> None:
    """Remember that the cluster in `root` is up."""
    (root / _DOWN).unlink(missing_ok=True)
    (root / _UP).touch()


def mark_down(root: Path) -> None:
    """Remember that the cluster in `root` is not up any more."""
    (root / _DOWN).touch()
    (root / _UP).unlink(missing_ok=True)


def started(clusters: Path = CLUSTERS) -> list[Path]:
    """The folders of the clusters that are up, by name."""
    return sorted(mark.parent for mark in clusters.glob(f"*/{_UP}"))


def is_down(root: Path, topology: Topology) -> bool:
    """Was the cluster in `root` stopped, or never made? One that has its certificates elsewhere, or
    none, may have been started by others."""
    never_made = not topology.tls and not (root / "certificates").exists()
    return never_made or (root / _DOWN).exists()


def forget_the_dead(clusters: Path, but: str) -> None:
    """Clusters of which nothing runs any more, after a reboot say, are not up; `but` this one."""
    for root in started(clusters):
        if root.name != but and not any(program.running() for program in recorded(root)):
            mark_down(root)


def the_one(clusters: Path = CLUSTERS) -> Topology | None:
    """The topology of the cluster that is up; None if there is none.

    Raises `ClusterError` naming them if there are several.
    """
    found = started(clusters)
    if len(found) > 1:
        names = ", ".join(root.name for root in found)
        raise ClusterError(
            f"{len(found)} clusters are up: {names}; say which one, as in "
            f"--topology {found[0].name}"
        )
    return Folder(found[0]).topology() if found else None
