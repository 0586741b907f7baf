"""The alarms of full disks, of too little space for a rebuild, and of missing ballast files."""

from collections.abc import Iterator
from typing import Final

from deploy.clusters.cluster_status import ClusterStatus, Statuses
from deploy.operations.alarms.types import Alarm

REBUILD_FACTOR: Final = 4
"""A snapshot needs this many times the ledger: its file, and three times that to install it."""


def full_nodes(statuses: Statuses) -> list[str]:
    """List the nodes that have halted because their disks are full."""
    return [name for name, status in statuses.items() if status and status.disk_full]


def describe_full_disks(statuses: Statuses) -> str:
    """Say whose disks are full and how much space is in reserve; empty if none is."""
    if not (names := full_nodes(statuses)):
        return ""
    listed = ", ".join(names)
    subject = f"the disks of {listed} are" if len(names) > 1 else f"the disk of {listed} is"
    text = f"{subject} full; the data is intact, and a node resumes by itself once it has space"
    reserves = [
        f"{status.ballast_bytes >> 20} MiB on {name}"
        for name in names
        if (status := statuses[name]) and status.ballast_bytes
    ]
    return f"{text}. Deleting the ballast file frees {', '.join(reserves)}" if reserves else text


def full_disk_alarms(cluster: ClusterStatus) -> Iterator[Alarm]:
    """Yield one alarm for all full disks, which is critical if no node serves."""
    if text := describe_full_disks(cluster.statuses):
        names = ", ".join(full_nodes(cluster.statuses))
        yield Alarm("disk-full" if cluster.leader else "disk-full-outage", text, names)


def rebuild_space_alarms(cluster: ClusterStatus) -> Iterator[Alarm]:
    """Yield an alarm for each node that has too little free space to receive a snapshot."""
    for name, status in cluster.statuses.items():
        # An incoming snapshot already takes a part of the space that it needs.
        if status is None or not status.disk_size_bytes or status.disk_full or status.snapshot:
            continue
        # A copy for a backup or a peer is temporary, and the factor allows for it.
        needed = REBUILD_FACTOR * status.ledger_bytes - status.snapshot_bytes
        if status.disk_free_bytes < needed:
            text = (
                f"{name} has too little space to be rebuilt: a snapshot needs up to "
                f"{needed / 1e9:.1f} GB, and {status.disk_free_bytes / 1e9:.1f} GB are free"
            )
            yield Alarm("rebuild-space-low", text, name)


def ballast_alarms(cluster: ClusterStatus) -> Iterator[Alarm]:
    """Yield an alarm for each node that has no disk space in reserve."""
    for name, status in cluster.statuses.items():
        if status and status.ballast_missing:
            text = f"{name} has no space in reserve: its ballast file returns once there is room"
            yield Alarm("ballast-missing", text, name)
