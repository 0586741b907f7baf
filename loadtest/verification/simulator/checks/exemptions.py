"""Decides whether an exception of L3 in docs/protocol.md covers a round of lasting faults.

It judges from the injected faults and from etcd, and never from a node's own diagnosis.
"""

from collections.abc import Set
from dataclasses import replace
from enum import StrEnum
from typing import Final

from coordinator.monitor.settings import Mode
from loadtest.verification.simulator.checks import sufficiency
from loadtest.verification.simulator.events import EventKind, Observation, SimEvent
from loadtest.verification.simulator.network import LinkProfile
from loadtest.verification.simulator.plan import ETCD
from loadtest.verification.simulator.world import World, disks

HEALTHY_LINK: Final = LinkProfile()

_SLOW_MEMBER_MS: Final = 5_000.0
"""For how long commits must have needed a slow member. An outage before them does not count."""


class Exemption(StrEnum):
    """Why a run was not required to meet L2. Values are the names in L3, and JSON keys."""

    NO_SUFFICIENT_SET = "no sufficient set"
    CHANGE_IN_FLIGHT = "change already in flight"
    OPERATOR = "operator changed the active site"
    OTHERS_CHANGED = "other replicas were admitted or evicted"
    FAULTY_LEADER = "faulty leader evicted healthy members"
    FAULTY_SITE = "failover to a faulty site that answers probes"
    SLOW_EVICTED = "slow members were evicted, and their site could still take over"
    SLOW_MEMBER = "commits go on, but wait for a slow or lossy member"


def read_cluster_state(
    world: World, *, counts_corrupted: bool = False
) -> sufficiency.ClusterState | None:
    """Read the facts that L1 depends on from etcd and the disks; None without a configuration.

    A disk that was ever corrupted may fail at any time, and is left out unless `counts_corrupted`.
    """
    configuration = world.etcd.configuration
    if configuration is None:
        return None
    usable = disks(world)
    if counts_corrupted:
        usable |= {node.disk.replica for node in world.nodes.values() if node.up}
    usable -= configuration.given_up
    sites = {
        site: sufficiency.SiteState(
            frozenset(each.node for each in usable if each.node in world.setup.sites[site]),
            frozenset(each.node for each in usable & members),
            len(members),
        )
        for site, members in configuration.in_sync.items()
    }
    is_automatic = world.setup.switching.mode is Mode.AUTOMATIC
    coordinators = frozenset(each.name for each in world.coordinators.values() if is_automatic)
    return sufficiency.ClusterState(
        sites, configuration.active_site, configuration.copies_min, coordinators
    )


class ExemptionJudge:
    """Follows one round from the time at which the set `healthy` is healed.

    `exemption` covers the change that has made the set insufficient, if one does. Any change until
    `in_flight_until_ms` may have been decided before the healing, so new faults must wait for that.
    """

    def __init__(self, world: World, healthy: frozenset[str], *, is_paused: bool) -> None:
        timings = world.setup.timings
        self.in_flight_until_ms = (
            world.timeline.now + timings.eviction_ms + timings.etcd_deadline_ms
        )
        self.healthy = healthy
        self.exemption: Exemption | None = None
        self._world = world
        self._is_paused = is_paused
        self._revision = world.etcd.revision
        self._healthy_members = self.read_cluster().members & healthy
        self._is_sufficient = True
        self._slow_sites: dict[str, bool] = {}  # whether H4 applied when each was last active
        self._waiting_since: float | None = None
        self._committed: int | None = None  # the highest committed index at the last poll

    def read_cluster(self) -> sufficiency.ClusterState:
        """Read the cluster's state, which has no coordinators while failover is paused."""
        cluster = read_cluster_state(self._world)
        assert cluster is not None
        return replace(cluster, coordinators=frozenset()) if self._is_paused else cluster

    # -- changes that make the set insufficient ----------------------------------------------------

    def on_observation(self, observed: Observation) -> None:
        """When a new configuration makes the healthy set insufficient, decide who is to blame."""
        if self._world.etcd.revision == self._revision:
            return
        self._revision = self._world.etcd.revision
        cluster = self.read_cluster()
        was_sufficient = self._is_sufficient
        self._is_sufficient = sufficiency.is_sufficient(cluster, self.healthy)
        if self._is_sufficient:
            self.exemption = None
        elif was_sufficient:
            self.exemption = self._find_exemption(cluster, observed)
        self._healthy_members = cluster.members & self.healthy

    def _find_exemption(
        self, cluster: sufficiency.ClusterState, observed: Observation
    ) -> Exemption | None:
        """Return the exception of L3 that covers the latest change of the configuration, if any."""
        world = self._world
        author = world.etcd.configured_by
        is_recent = world.timeline.now <= self.in_flight_until_ms
        if is_recent or (isinstance(observed, SimEvent) and observed.kind is EventKind.LATE):
            return Exemption.CHANGE_IN_FLIGHT
        if author == world.operator.name:
            return Exemption.OPERATOR
        if author in world.nodes:
            if self._healthy_members <= cluster.members:
                return Exemption.OTHERS_CHANGED
            if self._were_evicted_as_slow(cluster, self._healthy_members - cluster.members):
                return Exemption.SLOW_EVICTED
            is_faulty = author not in self.healthy and self._is_faulty(author)
            return Exemption.FAULTY_LEADER if is_faulty else None
        running = {name for name, node in world.nodes.items() if node.up}
        can_elect = cluster.sites[cluster.active_site].can_elect(running)
        return Exemption.FAULTY_SITE if can_elect else None

    def _were_evicted_as_slow(self, cluster: sufficiency.ClusterState, evicted: Set[str]) -> bool:
        """Whether these former members have slow disks, and left sites that can still take over."""
        return all(self._world.nodes[name].disk.slow_ms for name in evicted) and all(
            sufficiency.can_replace_leader(cluster, name)
            for name, site in cluster.sites.items()
            if site.nodes & evicted
        )

    def _is_faulty(self, name: str) -> bool:
        """Whether a node's process or one of its links to the healthy nodes has a fault."""
        world, network = self._world, self._world.network
        loop, others = world.nodes[name].loop, self.healthy & world.nodes.keys()
        links = network.between([name], others) | network.between(others, [name])
        return (
            loop is None
            or loop.paused
            or world.starved[name] > 0
            or any(link in network.cut for link in links)
            or any(network.special.get(link, HEALTHY_LINK) != HEALTHY_LINK for link in links)
        )

    # -- slow members ------------------------------------------------------------------------------

    def find_slow_nodes(self) -> set[str]:
        """Name the running nodes outside the set that have a slow disk, CPU or link."""
        world = self._world
        others = world.nodes.keys() - self.healthy
        has_bad_link = {
            source
            for (source, target), profile in world.network.special.items()
            if source in others and target in self.healthy and profile != HEALTHY_LINK
        }
        return {
            name
            for name, node in world.nodes.items()
            if node.up and (node.disk.slow_ms or world.starved[name] > 0 or name in has_bad_link)
        } - self.healthy

    def poll_slow_member(self) -> bool:
        """Whether commits have gone on for a while, but needed a slow member. Call regularly."""
        world = self._world
        has_committed = self._committed is not None and world.invariants.highest > self._committed
        self._committed = world.invariants.highest
        cluster = self.read_cluster()
        self._slow_sites[cluster.active_site] = self._must_leave_active_site(cluster)
        slow = {
            name
            for name in self.find_slow_nodes()
            if self._is_faulty(name) or not self._slow_sites.get(world.setup.nodes[name])
        }
        # Damage that was pruned before anything read it leaves a working member.
        running = read_cluster_state(world, counts_corrupted=True) or cluster
        needs_slow = sufficiency.needs_slow_member(running, self.healthy, slow, world.leader())
        if not (self._is_sufficient and (needs_slow or self._needs_evicted_member(cluster, slow))):
            self._waiting_since = None
            return False
        if not has_committed:
            return False
        if self._waiting_since is None:
            self._waiting_since = world.timeline.now
        return world.timeline.now - self._waiting_since >= _SLOW_MEMBER_MS

    def _needs_evicted_member(self, cluster: sufficiency.ClusterState, slow: Set[str]) -> bool:
        """Whether a leader that etcd cannot reach waits for a slow node that it has evicted.

        Until it hears that etcd has stored the eviction, its commits need the old sets too (S1).
        """
        world = self._world
        author, former = world.etcd.configured_by, world.etcd.former_configuration
        is_unaware = (ETCD, author) in world.network.cut
        is_replaced = world.leader() not in ("", author)  # its key may have expired meanwhile
        if former is None or not is_unaware or is_replaced:
            return False
        for replicas in former.in_sync.values():
            old = {replica.node for replica in replicas}
            evicted = old - cluster.members - self.healthy
            if evicted & slow and 2 * len(evicted) >= len(old):
                return True
        return False

    def _must_leave_active_site(self, cluster: sufficiency.ClusterState) -> bool:
        """Whether H4 applies: the active site has become slow, and the set can replace it."""
        world = self._world
        nodes = [world.nodes[name] for name in world.setup.sites[cluster.active_site]]
        running = {node.name: node.running for node in nodes if node.running}
        slow = [
            name
            for name, process in running.items()
            if world.nodes[name].disk.slow_ms
            >= max(world.setup.timings.slow_site_ms, 2 * process.engine.health.sites.usual_ms)
            and not self._is_faulty(name)
        ]
        fast = self.healthy - {name for name, node in world.nodes.items() if node.disk.slow_ms}
        return 0 < len(running) <= 2 * len(slow) and sufficiency.can_replace_site(cluster, fast)
