"""Decides whether a damaged replica may be rebuilt now. No I/O."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

import msgspec

from coordinator.configuration import Configuration, ReplicaId, is_write_quorum
from coordinator.records import LeaderRecord, NodeRecord, RebuildRecord
from node.replication.membership import without_replicas

READY: Final = "ready"
"""The health that a node publishes in etcd unless it has halted."""

INTACT_COPIES_MIN: Final = 2
"""With a single intact copy, the damaged one may still be needed, so an operator decides."""


class DiskIdentity(msgspec.Struct, frozen=True):
    """The cluster and the replica that a disk belongs to. An unknown id is empty."""

    cluster_id: str = ""
    disk_id: str = ""


@dataclass(frozen=True, slots=True)
class ClusterView:
    """The records in etcd that a rebuild depends on. A revision is 0 if its key is absent."""

    configuration: Configuration | None
    leader: LeaderRecord | None
    nodes: Mapping[str, NodeRecord]
    lock: RebuildRecord | None = None
    configuration_revision: int = 0
    lock_revision: int = 0

    def ready_replica(self, node: str) -> ReplicaId | None:
        """Return the replica id (node and disk) of `node` if etcd lists it as ready, else None."""
        record = self.nodes.get(node)
        return ReplicaId(node, record.disk) if record and record.health == READY else None

    def is_member(self, replica: ReplicaId | None) -> bool:
        """Whether `replica` is in an in-sync set."""
        return self.configuration is not None and replica in self.configuration.members


def cluster_blocker(view: ClusterView, node: str, disk: DiskIdentity) -> str:
    """Explain why the cluster's state forbids rebuilding a node's damaged disk, or return ""."""
    configuration, damaged = view.configuration, ReplicaId(node, disk.disk_id)
    if configuration is None:
        return "etcd has no configuration of this cluster"
    if not disk.cluster_id:
        return "it is not known which cluster the data belongs to"
    if disk.cluster_id != configuration.cluster_id:
        return f"the data belongs to cluster {disk.cluster_id}, not to {configuration.cluster_id}"
    if damaged in configuration.given_up:
        return "a forced failover discarded the data, and it is needed for reconciliation"
    intact = {
        member
        for member in configuration.members
        if member.node != node and view.ready_replica(member.node) == member
    }
    needed = max(INTACT_COPIES_MIN, configuration.copies_min)
    if len(intact) < needed:
        return f"it needs {needed} intact in-sync replicas, and found {len(intact)}"
    if not is_write_quorum(configuration, intact):
        return "the intact replicas are not a majority of each in-sync set"
    if view.leader is None or ReplicaId(view.leader.node, view.leader.disk) not in intact:
        return "no intact replica is the leader"
    # A registration outlives its process by a lease. An eviction proves that the others commit.
    if without_replicas(configuration, {damaged}) is not None:
        return "the leader has not yet evicted the damaged replica"
    return ""


def is_lock_finished(view: ClusterView) -> bool:
    """Whether no rebuild is running: nobody holds the lock, or its holder has finished.

    The holder has finished when it is in sync again with a new disk.
    """
    if view.lock is None:
        return True
    replica = view.ready_replica(view.lock.holder)
    return view.is_member(replica) and replica != ReplicaId(
        view.lock.holder, view.lock.damaged_disk
    )


def is_catching_up(view: ClusterView, node: str) -> bool:
    """Whether `node` runs and is not in sync."""
    replica = view.ready_replica(node)
    return replica is not None and not view.is_member(replica)


def is_caught_up(view: ClusterView, replica: ReplicaId, applied: int, asynchronous: bool) -> bool:
    """Whether a replica with a rebuilt disk is in sync again, or has applied the leader's log.

    A replica of an `asynchronous` standby site is never in sync (X6). It is complete when it has
    `applied` the last index that the leader has published.
    """
    if view.is_member(replica):
        return True
    leader = view.nodes.get(view.leader.node) if view.leader else None
    return asynchronous and leader is not None and 0 < leader.last_index <= applied
