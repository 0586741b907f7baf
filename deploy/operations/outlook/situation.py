"""The parts of a cluster that work, as far as its recovery from a failure depends on them."""

from collections.abc import Iterable, Iterator, Mapping, Set
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import combinations, permutations
from typing import Final

import msgspec

from coordinator.configuration import Configuration, ReplicaId, majority
from coordinator.monitor.failover_policy import cooldown_left_ms
from coordinator.monitor.monitor import FOLLOWER_PROBE_MS
from coordinator.records import Reach, ReportRecord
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


@dataclass(frozen=True)
class Situation:
    """A cluster's membership, and what is wrong with it. Without the optional fields, nothing."""

    topology: Topology
    configuration: Configuration
    """Its disk ids say only whether a replica is on its node's current disk; see `replicas`."""
    leader: str
    """The node that holds the leadership, even if it cannot serve; empty if none does."""
    down: frozenset[str] = frozenset()
    """The nodes, etcd members, coordinators and `links` that do not work."""
    connections: Mapping[frozenset[str], bool] = field(default_factory=dict)
    """Whether two processes reach each other, for the pairs that measure it."""
    still_answering: frozenset[str] = frozenset()
    """The nodes in `down` whose process answers, such as halted ones."""
    without_etcd: frozenset[str] = frozenset()
    """The nodes that run, but have lost their lease because they do not reach etcd."""
    is_etcd_failing: bool = False
    """Whether etcd refuses requests although enough members run, as it does when it is full."""
    is_paused: bool = False
    is_assumed: bool = False
    """Whether `configuration` is only the topology's, because neither etcd nor a node has one."""
    taking_over: str = ""
    """The site whose takeover as the last site is unfinished."""
    can_cancel_takeover: bool = False
    cancellation_needs: tuple[str, ...] = ()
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

    @cached_property
    def links(self) -> dict[tuple[str, str], str]:
        """The name of the link between each two places, such as `LINK` or "the link b-witness"."""
        sites = {site.name for site in self.topology.sites}
        return {
            ends: LINK if sites.issuperset(ends) else f"{LINK} {'-'.join(ends)}"
            for ends in combinations(self.topology.places(), 2)
        }

    @cached_property
    def _places(self) -> dict[str, str]:
        return {name: place for place in self.topology.places() for name in self.topology.at(place)}

    def link_between(self, one: str, other: str) -> str:
        """Name the link between two processes; empty if they are in one place."""
        here, there = self._places[one], self._places[other]
        return self.links.get((here, there)) or self.links.get((there, here), "")

    def reached_by(self, process: str, others: Set[str]) -> frozenset[str]:
        """Return those of `others` that work, and that `process` can talk to.

        A measurement counts for more than the link's state, since a firewall may cut only one pair.
        """
        return frozenset(
            other
            for other in others - self.down
            if self.connections.get(
                frozenset([process, other]), self.link_between(process, other) not in self.down
            )
        )

    @property
    def cut_off_voters(self) -> frozenset[str]:
        """The working etcd members and coordinators that fail to reach a working process."""
        cut = [pair for pair, is_up in self.connections.items() if not (is_up or pair & self.down)]
        return frozenset[str]().union(*cut) & (self.etcd_members | self.coordinators)

    @cached_property
    def _etcd_quorum(self) -> frozenset[str]:
        members = self.etcd_members
        return frozenset(
            member
            for member in members - self.down
            if len(self.reached_by(member, members)) >= majority(len(members))
        )

    def is_cut_off_from_etcd(self, process: str) -> bool:
        """Whether etcd has a quorum that a node or coordinator does not reach."""
        if self._etcd_quorum and not self.reached_by(process, self._etcd_quorum):
            return True
        return process in self.without_etcd

    @property
    def has_etcd_majority(self) -> bool:
        """Whether some etcd member reaches a majority. An external etcd is assumed to."""
        return bool(self._etcd_quorum) or not self.etcd_members

    @property
    def has_etcd(self) -> bool:
        """Whether etcd accepts writes, which every election, eviction and failover needs."""
        return self.has_etcd_majority and not self.is_etcd_failing

    def without(self, parts: Set[str]) -> Situation:
        """Return the situation just after these processes or links have failed."""
        return replace(
            self.with_restarted(parts),  # which forgets what was measured across those links
            down=self.down.union(parts),
            still_answering=self.still_answering - parts,
        )

    def with_restarted(self, parts: Set[str]) -> Situation:
        """Return the situation just after these processes or links have come back."""
        measured = self.connections.items()
        kept = {pair: is_up for pair, is_up in measured if self.link_between(*pair) not in parts}
        return replace(self, down=self.down - parts, connections=kept)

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
        down = self.down & {LINK, *(node.name for node in self.topology.nodes)}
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
    topology = _without_removed_etcd_members(cluster)
    situation = Situation(
        topology,
        configuration,
        leader.node if leader and leader.site == configuration.active_site else "",
        down=down,
        connections=dict(_measure_connections(cluster, topology, down)),
        still_answering=down & {*cluster.refusals, *(node.node for node in responding)},
        without_etcd=nodes_without_etcd(cluster),
        is_paused=cluster.pause is not None,
        is_assumed=_is_membership_unknown(cluster),
        taking_over=cluster.unfinished_takeover,
        can_cancel_takeover=cluster.can_cancel_takeover,
        cancellation_needs=cluster.cancellation_needs,
        cooldowns_ms=_read_cooldowns_ms(cluster, configuration.active_site),
    )
    situation = replace(situation, down=down | _find_cut_witness_links(situation))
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
    if _is_membership_unknown(cluster):
        topology = cluster.topology
        members = [str(replica) for replica in replicas(node.name for node in topology.nodes)]
        return _configure(cluster, topology.active_site, members, topology.copies_min)
    return None


def _is_membership_unknown(cluster: ClusterStatus) -> bool:
    """Whether neither etcd nor any node can tell. A node forgets it when it restarts."""
    has_etcd = cluster.records is not None and not cluster.unfinished_takeover
    return not has_etcd and not any(node and node.in_sync for node in cluster.statuses.values())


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
        reporting = _read_reports(cluster)
        yield from {each.name for each in cluster.topology.coordinators} - reporting.keys()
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


def _measure_connections(
    cluster: ClusterStatus, topology: Topology, down: Set[str]
) -> Iterator[tuple[frozenset[str], bool]]:
    """Yield whether etcd's members reach each other, and the coordinators each working node."""
    checks = cluster.etcd_checks
    members = [each.name for each in topology.etcd if each.name in checks and checks[each.name].id]
    for one, other in combinations(members, 2):
        is_up = checks[one].id in checks[other].peers or checks[other].id in checks[one].peers
        # etcd is slow to notice dropped packets, so it does not overrule the nodes.
        if not (is_up and LINK in down):
            yield frozenset([one, other]), is_up
    # A node that reports no links has only just started, and may not have been probed since.
    starting = {name for name, node in cluster.statuses.items() if node and not node.links}
    settled = {node.name for node in topology.nodes} - down - starting
    one_probe_ms = FOLLOWER_PROBE_MS + 2 * topology.switching.probe_deadline_ms
    for coordinator, report in _read_reports(cluster).items():
        for seen in report.nodes:
            if seen.node in settled and (
                seen.reach is not Reach.SILENT or seen.for_ms > one_probe_ms
            ):
                yield frozenset([coordinator, seen.node]), seen.reach is not Reach.SILENT


def _find_cut_witness_links(situation: Situation) -> set[str]:
    """Name the witness's links that part two etcd members, or a coordinator from a whole site."""
    works: dict[tuple[str, bool], bool] = {}
    for pair, is_up in situation.connections.items():
        traffic = (situation.link_between(*pair), pair <= situation.etcd_members)
        works[traffic] = works.get(traffic, False) or is_up
    return {link for (link, _), is_up in works.items() if not is_up} - {"", LINK}


def _read_reports(cluster: ClusterStatus) -> dict[str, ReportRecord]:
    """Return the fresh reports by the names of their coordinators."""
    names = {coordinator.place: coordinator.name for coordinator in cluster.topology.coordinators}
    return {names[report.place]: report for report in fresh(cluster) if report.place in names}


def _read_cooldowns_ms(cluster: ClusterStatus, active_site: str) -> dict[str, int]:
    """Return how long each coordinator still withholds its vote after the last failover."""
    return {
        name: max(0, cooldown_left_ms(report) - max(0, cluster.at_ms - report.at_ms))
        for name, report in _read_reports(cluster).items()
        # An older report does not know of a planned switchover, which ends the cooldown.
        if report.active_site == active_site
    }
