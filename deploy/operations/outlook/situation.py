"""The parts of a cluster that work, as far as its recovery from a failure depends on them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Set
from dataclasses import dataclass, field, replace
from itertools import permutations
from typing import Final

import msgspec

from coordinator.configuration import Configuration, ReplicaId, majority
from coordinator.monitor.failover_policy import cooldown_left_ms
from deploy.clusters.cluster_status import ClusterStatus
from deploy.clusters.node_client import NodeStatus
from deploy.operations.coordinator_reports import fresh
from deploy.topology import Topology

LINK: Final = "the link"
"""Stands for the link between the sites among the names of processes, which have no spaces."""

_CURRENT_DISK: Final = "current"
_LOST_DISK: Final = "lost"


def replicas(nodes: Iterable[str]) -> frozenset[ReplicaId]:
    """Return the replicas on the nodes' current disks, as a `Situation` names them."""
    return frozenset(ReplicaId(node, _CURRENT_DISK) for node in nodes)


@dataclass(frozen=True, slots=True)
class Situation:
    """A cluster's membership, and what is wrong with it. Without the optional fields, nothing."""

    topology: Topology
    configuration: Configuration
    """Its disk ids say only whether a replica is on its node's current disk; see `replicas`."""
    leader: str
    """The node that holds the leadership, even if it cannot serve; empty if none does."""
    down: frozenset[str] = frozenset()
    """The nodes, etcd members and coordinators that do not work, and `LINK` if that is down."""
    still_answering: frozenset[str] = frozenset()
    """The nodes in `down` whose process answers, such as halted ones."""
    without_etcd: frozenset[str] = frozenset()
    """The nodes that run, but have lost their lease because they do not reach etcd."""
    is_etcd_failing: bool = False
    """Whether etcd refuses requests although enough members run, as it does when it is full."""
    is_paused: bool = False
    is_assumed: bool = False
    """Whether `configuration` is only the topology's, because neither etcd nor a node responds."""
    cooldowns_ms: Mapping[str, int] = field(default_factory=dict)
    """For how long each coordinator still withholds its vote after the last failover."""

    @property
    def active_site(self) -> str:
        """The name of the active site."""
        return self.configuration.active_site

    @property
    def standby_site(self) -> str:
        """The name of the standby site; empty if the cluster has one site."""
        return self.configuration.standby_site or ""

    def nodes(self, site: str) -> frozenset[str]:
        """Return the names of all nodes of a site."""
        return frozenset(node.name for node in self.topology.site(site).nodes)

    def running(self, site: str) -> frozenset[str]:
        """Return the nodes of a site that work, whether or not they are in sync."""
        return self.nodes(site) - self.down

    def in_sync(self, site: str) -> frozenset[str]:
        """Return the nodes of a site that work and are in sync."""
        members = self.configuration.in_sync.get(site, frozenset())
        return frozenset(replica.node for replica in members & replicas(self.running(site)))

    @property
    def etcd_members(self) -> frozenset[str]:
        """The names of etcd's members; none if etcd is external."""
        return frozenset(member.name for member in self.topology.etcd)

    @property
    def coordinators(self) -> frozenset[str]:
        """The names of all coordinators."""
        return frozenset(coordinator.name for coordinator in self.topology.coordinators)

    @property
    def has_etcd_majority(self) -> bool:
        """Whether some etcd member reaches a majority. An external etcd is assumed to.

        A member at the witness reaches both sites, even while the link between them is down.
        """
        running = [member for member in self.topology.etcd if member.name not in self.down]
        sites = {site.name for site in self.topology.sites}
        reached = len(running)
        if LINK in self.down and all(member.place in sites for member in running):
            reached = max(sum(member.place == site for member in running) for site in sites)
        return reached >= majority(len(self.topology.etcd))

    @property
    def has_etcd(self) -> bool:
        """Whether etcd accepts writes, which every election, eviction and failover needs."""
        return self.has_etcd_majority and not self.is_etcd_failing

    def without(self, parts: Iterable[str]) -> Situation:
        """Return the situation just after these processes, or `LINK`, have failed."""
        failed = frozenset(parts)
        return replace(self, down=self.down | failed, still_answering=self.still_answering - failed)

    def with_restarted(self, parts: Set[str]) -> Situation:
        """Return the situation just after these processes, or `LINK`, have come back."""
        return replace(self, down=self.down - parts)

    def with_recovered(self, parts: Set[str]) -> Situation:
        """Return the situation once these parts are back, and the nodes among them are in sync."""
        configuration = self.configuration
        for site in self.topology.sites:
            if site.name == self.active_site or not site.batch_every_ms:
                returned = self.nodes(site.name) & parts
                kept = {each for each in configuration.in_sync[site.name] if each.node not in parts}
                configuration = configuration.with_set(site.name, kept | replicas(returned))
        return replace(self.with_restarted(parts), configuration=configuration)

    def with_healthy_control_plane(self) -> Situation:
        """Return the situation with working etcd and coordinators, and no pause or cooldown."""
        down = self.down - self.etcd_members - self.coordinators
        return Situation(self.topology, self.configuration, self.leader, down)

    def as_designed(self) -> Situation:
        """Return the situation with the same active site and leader, in which nothing is wrong."""
        return self.with_healthy_control_plane().with_recovered({*self.topology.programs, LINK})


def observe(cluster: ClusterStatus) -> Situation | None:
    """Reduce a status to a `Situation`; None with PostgreSQL, or if the membership is unknown."""
    if cluster.topology.postgres or (configuration := _read_configuration(cluster)) is None:
        return None
    responding = [node for node in cluster.statuses.values() if node]
    leaders = [node for node in responding if node.role == "leader"]
    newest = max(leaders, key=lambda node: node.epoch, default=None)
    leader = cluster.leader or newest
    down = frozenset(_find_failed_parts(cluster, configuration))
    situation = Situation(
        _without_removed_etcd_members(cluster),
        configuration,
        leader.node if leader and leader.site == configuration.active_site else "",
        down=down,
        still_answering=down & {*cluster.refusals, *(node.node for node in responding)},
        without_etcd=nodes_without_etcd(cluster),
        is_paused=cluster.pause is not None,
        is_assumed=_is_all_silent(cluster),
        cooldowns_ms=_read_cooldowns_ms(cluster),
    )
    if cluster.etcd_alarms or (cluster.records is None and situation.has_etcd_majority):
        return replace(situation, is_etcd_failing=True)
    return situation


def nodes_without_etcd(cluster: ClusterStatus) -> frozenset[str]:
    """Return the nodes that run, but have lost their lease although etcd works."""
    if cluster.records is None or not cluster.records.nodes or cluster.etcd_alarms:
        return frozenset()  # etcd itself is at fault
    registered = {record.node for record in cluster.records.nodes}
    # A node that reports no links has only just started.
    settled = {name for name, node in cluster.statuses.items() if node and node.links}
    return frozenset(settled - registered)


def _without_removed_etcd_members(cluster: ClusterStatus) -> Topology:
    """Return the topology with only the healthy etcd members, if etcd works with a minority.

    The others cannot be members then. That is so after the last site has taken over.
    """
    members = cluster.topology.etcd
    healthy = tuple(member for member in members if cluster.etcd.get(member.name))
    if cluster.records and not cluster.etcd_alarms and 0 < len(healthy) < majority(len(members)):
        return msgspec.structs.replace(cluster.topology, etcd=healthy)
    return cluster.topology


def _read_configuration(cluster: ClusterStatus) -> Configuration | None:
    """Take the membership from the leader, or else from etcd, or else from the other nodes."""
    stored = cluster.records.configuration if cluster.records else None
    informed = [node for node in cluster.statuses.values() if node and node.in_sync]
    newest = max(informed, key=lambda node: node.configuration_revision, default=None)
    if stored and not cluster.leader:
        members = [str(replica) for replica in stored.members]
        return _configure(cluster, stored.active_site, members, stored.copies_min)
    if node := cluster.leader or newest:
        return _configure(cluster, node.active_site, node.counted, node.copies_min)
    if _is_all_silent(cluster):
        topology = cluster.topology
        members = [str(replica) for replica in replicas(node.name for node in topology.nodes)]
        return _configure(cluster, topology.active_site, members, topology.copies_min)
    return None


def _is_all_silent(cluster: ClusterStatus) -> bool:
    """Whether neither etcd nor any node responds."""
    return cluster.records is None and not any(cluster.statuses.values())


def _configure(
    cluster: ClusterStatus, active_site: str, members: Iterable[str], copies_min: int
) -> Configuration | None:
    """Build a situation's configuration; None if the topology has no active member."""
    sites = {node.name: site.name for site in cluster.topology.sites for node in site.nodes}
    in_sync: dict[str, set[ReplicaId]] = {site: set() for site in sites.values()}
    for replica in map(ReplicaId.parse, members):
        if replica.node not in sites:
            continue  # the topology file is outdated, which has its own alarm
        node = cluster.statuses.get(replica.node)
        is_replaced = node is not None and node.disk_id not in ("", replica.disk)
        disk = _LOST_DISK if is_replaced else _CURRENT_DISK
        in_sync[sites[replica.node]].add(ReplicaId(replica.node, disk))
    if not in_sync.get(active_site):
        return None
    sets = {site: frozenset(found) for site, found in in_sync.items()}
    return Configuration(cluster.topology.cluster, active_site, sets, copies_min)


def _find_failed_parts(cluster: ClusterStatus, configuration: Configuration) -> Iterator[str]:
    """Yield the names of the processes that do not work, and `LINK` if that is down."""
    for node in cluster.topology.nodes:
        if not _is_node_working(cluster, configuration, node.name):
            yield node.name
    for member in cluster.topology.etcd:
        # Without a quorum every member fails its health check, so ask only whether it runs.
        check = cluster.etcd_checks.get(member.name)
        is_waiting = cluster.records is None and check is not None and check.responds
        is_healthy = cluster.etcd.get(member.name, True)
        if not (is_healthy or is_waiting or member.name in cluster.etcd_alarms):
            yield member.name
    if cluster.records is not None and not cluster.etcd_alarms:  # they report through etcd
        reporting = {report.place for report in fresh(cluster)}
        for coordinator in cluster.topology.coordinators:
            if coordinator.place not in reporting:
                yield coordinator.name
    if _is_link_down([node for node in cluster.statuses.values() if node]):
        yield LINK


def _is_node_working(cluster: ClusterStatus, configuration: Configuration, name: str) -> bool:
    """Whether a node runs with a copy of the ledger that the cluster can use."""
    node = cluster.statuses.get(name)
    if node is None:  # it may be unreachable only from this host
        peers = cluster.leader.peers if cluster.leader else ()
        limit_ms = cluster.topology.timings.eviction_ms
        return any(
            peer.node == name and peer.connected and peer.silent_ms < limit_ms for peer in peers
        )
    if node.role == "halted" or node.replica in cluster.given_up():
        return False
    return node.last_index > 0 or replicas([name]) <= configuration.members


def _is_link_down(responding: list[NodeStatus]) -> bool:
    """Whether all connections from one site to the other's responding nodes have failed."""
    site_of = {node.node: node.site for node in responding}
    for source, target in permutations(set(site_of.values()), 2):
        states = {
            link.state
            for node in responding
            for link in node.links
            if (node.site, site_of.get(link.peer)) == (source, target)
        }
        if states and "up" not in states:
            return True
    return False


def _read_cooldowns_ms(cluster: ClusterStatus) -> dict[str, int]:
    """Return how long each coordinator still withholds its vote after the last failover."""
    names = {coordinator.place: coordinator.name for coordinator in cluster.topology.coordinators}
    return {
        names[report.place]: max(0, cooldown_left_ms(report) - max(0, cluster.at_ms - report.at_ms))
        for report in fresh(cluster)
        if report.place in names
    }
