"""Describes a Patroni cluster in the terms that drills use for both engines."""

from dataclasses import replace

from deploy.clusters.cluster_status import Statuses
from deploy.clusters.database import DatabaseStatus, Members
from deploy.clusters.node_client import NodeStatus
from deploy.topology import Topology


def with_database_roles(
    topology: Topology, statuses: Statuses, members: Members
) -> dict[str, NodeStatus | None]:
    """Gives each node the role of the database server on its host.

    The leader is the primary's host, its epoch is the timeline, and it counts the payments of all
    nodes. A host is in sync if its node serves and its server streams from the primary; in the
    other site, only while that site has a synchronous standby.
    """
    found = {name: each and replace(each, role="follower") for name, each in statuses.items()}
    serving = {name: each for name, each in statuses.items() if each and each.serving}
    primaries = {name: each for name, each in members.items() if each and each.is_primary}
    leader = max(primaries, key=lambda name: primaries[name].timeline or 0, default="")
    database = DatabaseStatus.of(topology, serving.get(leader), members)
    if not leader or database.primary != leader:
        return found
    primary = primaries[leader]
    in_sync = [each for name, each in serving.items() if name in {leader, *primary.streaming}]
    if database.mode == "degraded":
        in_sync = [each for each in in_sync if each.site == database.site]
    found[leader] = replace(
        serving[leader],
        role="leader",
        mode=database.mode,
        in_sync=tuple(each.replica for each in in_sync if each.site == database.site),
        standby_in_sync=tuple(each.replica for each in in_sync if each.site != database.site),
        settled=sum(each.settled for each in serving.values()),
    )
    epoch = primary.timeline or 0
    return {
        name: each and replace(each, leader=leader, epoch=epoch, active_site=database.site)
        for name, each in found.items()
    }
