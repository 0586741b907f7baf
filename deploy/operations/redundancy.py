"""Decides whose absence has left a cluster unable to survive the loss of a node or a site."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final

from coordinator.configuration import majority
from coordinator.monitor.settings import Mode
from deploy.clusters.cluster_status import ClusterStatus
from deploy.clusters.database import DatabaseStatus
from deploy.clusters.node_client import NodeStatus
from deploy.operations.alarms import alarms, fresh, tolerates_node_loss

_STANDBY_LOST: Final = ("standby-out-of-sync", "standby-stalled", "database-degraded")


def lost_redundancy(cluster: ClusterStatus) -> dict[str, bool]:
    """Map every site and process to whether it is missing, and redundancy is lost for that reason.

    Each has its own entry so that a rolling restart, in which they are away in turn, does not look
    like one long loss. Nothing is missing while payments are down, which has its own alert.
    """
    topology = cluster.topology
    names = [site.name for site in topology.sites]
    names += [each.name for each in topology.nodes]
    names += [each.name for each in topology.etcd]
    names += [each.name for each in topology.coordinators]
    missing = set(_missing(cluster, cluster.leader)) if cluster.leader else set()
    return {name: name in missing for name in names}


def _missing(cluster: ClusterStatus, leader: NodeStatus) -> Iterator[str]:
    """Yield the names of the sites and processes whose return would restore redundancy."""
    lost_sites = [alarm.about for alarm in alarms(cluster) if alarm.kind in _STANDBY_LOST]
    yield from lost_sites
    if database := cluster.database:
        yield from _missing_servers(cluster, database, leader.copies_min)
    else:
        yield from _missing_replicas(cluster, leader)
    is_synchronous = cluster.mode == "in sync"
    if is_synchronous and (not database or cluster.topology.patroni):
        yield from _missing_voters(cluster)


def _missing_replicas(cluster: ClusterStatus, leader: NodeStatus) -> Iterator[str]:
    """Yield the out-of-sync nodes of each site that has too few in sync."""
    for site in cluster.sites():
        too_few_alone = majority(len(site.in_sync)) < leader.copies_min
        if site.role == "active":
            is_short = too_few_alone or not tolerates_node_loss(leader)
        else:
            is_short = too_few_alone and bool(site.in_sync)  # with none, the site itself is named
        if is_short:
            yield from (name for name in site.nodes if name not in leader.in_sync_nodes)


def _missing_servers(
    cluster: ClusterStatus, database: DatabaseStatus, copies_min: int
) -> Iterator[str]:
    """Yield the failed nodes or PostgreSQL servers, if none of the others can be spared."""
    failed = [name for name, member in database.members.items() if not (member and member.healthy)]
    if len(database.members) - len(failed) <= copies_min:
        yield from failed
    if len(cluster.serving) == 1:
        yield from (name for name in cluster.statuses if name != cluster.serving[0].node)


def _missing_voters(cluster: ClusterStatus) -> Iterator[str]:
    """Yield the failed etcd members and coordinators that a site failover would need."""
    topology = cluster.topology
    outside = [each.name for each in topology.etcd if each.place != cluster.active_site]
    healthy = {name: cluster.etcd.get(name, True) for name in outside}
    yield from _needed(healthy, majority(len(topology.etcd)))
    if cluster.records and not cluster.database and topology.switching.mode is Mode.AUTOMATIC:
        places = {report.place for report in fresh(cluster)}
        reporting = {
            each.name: each.place in places
            for each in topology.coordinators
            if each.place != cluster.active_site
        }
        yield from _needed(reporting, majority(len(topology.coordinators)))


def _needed(healthy: Mapping[str, bool], quorum: int) -> Iterator[str]:
    """Yield the failed processes if the healthy ones are no quorum, although all would be."""
    if sum(healthy.values()) < quorum <= len(healthy):
        yield from (name for name, is_healthy in healthy.items() if not is_healthy)
