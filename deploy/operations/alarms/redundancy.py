"""The alarms of a cluster with too few replicas in sync."""

from __future__ import annotations

from collections.abc import Iterator

from coordinator.configuration import majority
from deploy.clusters.cluster_status import ClusterStatus
from deploy.clusters.node_client import NodeStatus
from deploy.operations.alarms.types import Alarm


def tolerates_node_loss(leader: NodeStatus) -> bool:
    """Whether payments continue with one node fewer in the active site."""
    copies = majority(len(leader.in_sync) - 1) + majority(len(leader.standby_in_sync))
    return copies >= leader.copies_min


def redundancy_alarms(cluster: ClusterStatus) -> Iterator[Alarm]:
    """Yield alarms if too few replicas are in sync to survive a node or site failure."""
    leader = cluster.leader
    if leader is None:
        return
    active, standby = len(leader.in_sync), len(leader.standby_in_sync)
    copies_min = leader.copies_min
    active_site = frozenset([leader.active_site])
    standby_site = frozenset(site.name for site in cluster.topology.sites) - active_site
    if not tolerates_node_loss(leader):
        count = active + standby
        text = f"{count} in sync, copies_min {copies_min}"
        yield Alarm(
            "no-redundancy", f"one more failure stops payments: {text}", affects=active_site
        )
    if standby and majority(active) < copies_min:
        yield Alarm(
            "no-redundancy",
            f"losing the standby site stops payments: {active} in sync in the active one, "
            f"copies_min {copies_min}",
            affects=active_site,
        )
    if standby and majority(standby) < copies_min:
        text = f"{standby} in sync in the standby site, copies_min {copies_min}"
        if standby >= copies_min:
            text += f", but a commit waits for only {majority(standby)} of them"
        yield Alarm("no-redundancy", f"site failover is impossible: {text}", affects=standby_site)
    elif standby and majority(standby - 1) < copies_min:
        yield Alarm(
            "no-redundancy",
            f"one more failure in the standby site disables site failover: {standby} in sync "
            f"there, copies_min {copies_min}",
            affects=standby_site,
        )
