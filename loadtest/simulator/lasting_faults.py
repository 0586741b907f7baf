"""Checks that payments resume while faults last (L1 to L3 in docs/protocol.md).

Each round heals one sufficient set of processes, and leaves the others faulty or makes them so.
A later round starts from the in-sync sets that the previous one left, which are often degraded.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Set
from dataclasses import replace
from enum import StrEnum
from typing import Final

from coordinator.keyvalue import Delete, Put
from coordinator.monitor.settings import Mode
from coordinator.records import PauseRecord
from loadtest.client.history import SETTLED, Intent, ResultRecord
from loadtest.simulator import acquirer_checks, ledger_time, sufficiency
from loadtest.simulator.events import EventKind, Observation, SimEvent
from loadtest.simulator.injector import FaultInjector
from loadtest.simulator.invariants import Violation
from loadtest.simulator.network import LinkProfile
from loadtest.simulator.plan import ETCD, At, Fault, FaultKind, Target
from loadtest.simulator.world import World, disks

INVARIANT: Final = "L1 lasting faults"

_SITE_FAILOVER_MS: Final = 40_000.0
"""The extra time for a set that needs a site failover (L2)."""

_STILL_COMMITS_MS: Final = 5_000.0
"""A cluster that commits nothing for this long has stopped, and is not merely slow (L3)."""

_POLL_MS: Final = 100.0
_HEALTHY_LINK: Final = LinkProfile()

_SITE_FAILOVER_SHARE: Final = 0.3
_LARGER_SHARE: Final = 0.2
_PAUSED_SHARE: Final = 0.25
_ALL_KILLED_SHARE: Final = 0.3
_FAULTY_SHARE: Final = 0.7
_NO_COORDINATORS_SHARE: Final = 0.25

_BROKEN_FIRST_SHARE: Final = 0.4

_SLOW_SHARE: Final = 0.3
_SLOW_SYNC_MS: Final = 30.0
_SLOW_FOR_MS: Final = 3_000.0
"""In some rounds the healthy nodes have slow disks for this long before the others fail."""

_KILLED: Final = (FaultKind.CRASH, 0.0)
_FAULTS: Final = (
    *((kind, 0.0) for kind in (FaultKind.CRASH, FaultKind.PAUSE, FaultKind.ISOLATE)),
    *((kind, 0.0) for kind in (FaultKind.DEAF, FaultKind.DUMB, FaultKind.CUT_OFF)),
    *((kind, 0.0) for kind in (FaultKind.CUT_ETCD, FaultKind.DEAF_TO_ETCD, FaultKind.CUT_ONE)),
    *((kind, 0.0) for kind in (FaultKind.DISK_HANGS, FaultKind.DISK_FULL)),
    *((FaultKind.DISK_SLOW, 100.0), (FaultKind.DISK_SLOW, 900.0), (FaultKind.BUSY, 700.0)),
    *((FaultKind.LOSSY, 0.6), (FaultKind.LAGGING, 200.0)),
)
"""The lasting faults of a node, with their magnitudes."""


class Exemption(StrEnum):
    """Why a run was not required to serve while its faults lasted (L3). Values are JSON keys."""

    NO_SUFFICIENT_SET = "no sufficient set"
    CHANGE_IN_FLIGHT = "change already in flight"
    OPERATOR = "operator changed the active site"
    OTHERS_CHANGED = "other replicas were admitted or evicted"
    FAULTY_LEADER = "faulty leader evicted healthy members"
    FAULTY_SITE = "failover to a faulty site that answers probes"
    SLOW_EVICTED = "slow members were evicted, and their site could still take over"
    SLOW_MEMBER = "commits go on, but wait for a slow or lossy member"


def read_cluster_state(world: World) -> sufficiency.ClusterState | None:
    """Read the facts that L1 depends on from etcd and the disks; None without a configuration."""
    configuration = world.etcd.configuration
    if configuration is None:
        return None
    usable = disks(world) - configuration.given_up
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


class LastingFaults:
    """Runs the rounds of one simulation. `rounds` counts the passed ones by cluster and mode."""

    def __init__(self, world: World) -> None:
        self.rounds: Counter[str] = Counter()
        self._world = world
        self._rng = world.rngs.of("lasting faults")
        self._healthy: frozenset[str] = frozenset()
        self._healed_at = 0.0
        self._revision = 0
        self._healthy_members: frozenset[str] = frozenset()
        self._is_paused = False
        self._is_sufficient = True
        self._exemption: Exemption | None = None

    def check(self) -> Exemption | None:
        """Run the setup's rounds, and return why one was exempt. Raises `Violation`."""
        world, listeners = self._world, self._world.listeners
        world.listeners = (*listeners, self._on_observation)
        exemption = None
        for _ in range(world.setup.lasting_rounds):
            if exemption := self._run_round():
                break
        world.listeners = listeners
        self._set_paused(False)
        return exemption

    def _run_round(self) -> Exemption | None:
        """Heal a sufficient set, break the other processes, and wait for a payment.

        The two happen in either order. If the first makes the set outdated, the round starts again.
        """
        world, rng = self._world, self._rng
        cluster = read_cluster_state(world)
        if cluster is None or not (healthy := self._choose_set(cluster)):
            return Exemption.NO_SUFFICIENT_SET
        is_broken_first = rng.random() < _BROKEN_FIRST_SHARE
        if is_broken_first:
            self._break_others(healthy)
            world.run(world.timeline.now + 1.5 * world.setup.timings.eviction_ms)
            cluster = read_cluster_state(world)
            if cluster is None or not sufficiency.is_sufficient(cluster, healthy):
                return self._run_round()
        self._healthy, self._healed_at = healthy, world.timeline.now
        self._revision, self._is_sufficient, self._exemption = world.etcd.revision, True, None
        self._healthy_members = cluster.members & healthy
        world.emit(EventKind.PHASE, "simulator", f"healthy: {' '.join(sorted(healthy))}")
        self._heal(healthy)
        needs_failover = sufficiency.needs_site_failover(cluster, healthy)
        self._set_paused(
            bool(cluster.coordinators) and not needs_failover and rng.random() < _PAUSED_SHARE
        )
        if not is_broken_first and rng.random() < _SLOW_SHARE:
            for name in sorted(healthy & world.nodes.keys()):
                world.nodes[name].disk.slow(_SLOW_SYNC_MS)
            world.run(world.timeline.now + _SLOW_FOR_MS)
            if self._exemption:
                return self._run_round()
        if not is_broken_first:
            self._break_others(healthy)
        kind = self._describe_round()
        missing = self._wait_for_payments(needs_failover)
        if missing and self._exemption is None and self._commits_wait_for_slow_member():
            self._exemption = Exemption.SLOW_MEMBER
        if missing and self._exemption is None:
            raise Violation(INVARIANT, f"{missing}, with {' '.join(sorted(healthy))} healthy")
        self.rounds[kind] += not missing
        return self._exemption if missing else None

    def _choose_set(self, cluster: sufficiency.ClusterState) -> frozenset[str]:
        """Return a random sufficient set, which is usually minimal; empty if there is none."""
        rng, sets = self._rng, sufficiency.minimal_sets(cluster)
        if not sets:
            return frozenset()
        # Most minimal sets differ only in their coordinators, so the kind is drawn first.
        fails_over = rng.random() < _SITE_FAILOVER_SHARE
        wanted = [s for s in sets if sufficiency.needs_site_failover(cluster, s) == fails_over]
        chosen = rng.choice(wanted or sets)
        if rng.random() < _LARGER_SHARE:
            chosen |= {rng.choice(sorted(n for site in cluster.sites.values() for n in site.nodes))}
        return chosen

    def _describe_round(self) -> str:
        """Name the sizes of the sites and the state of site failover, such as `3+3 manual`."""
        world = self._world
        sizes = "+".join(str(len(nodes)) for nodes in world.setup.sites.values())
        if not world.coordinators:
            return sizes
        if not any(each.up for each in world.coordinators.values()):
            return f"{sizes} no coordinators"
        return f"{sizes} {'paused' if self._is_paused else world.setup.switching.mode}"

    # -- faults ------------------------------------------------------------------------------------

    def _heal(self, healthy: Collection[str]) -> None:
        """Heal these processes, etcd, the acquirers, and all links between them and the clients."""
        world, network = self._world, self._world.network
        clients = network.hosts.keys() - {ETCD, *(host.name for host in world.processes)}
        inside = {*healthy, *clients, ETCD}
        links = network.between(inside, inside)
        network.special.update(dict.fromkeys(links, _HEALTHY_LINK))
        # Simulated nodes do not forward requests (C4), so whoever may lead must be reachable.
        may_lead = [name for name in world.nodes if (name, ETCD) not in network.cut]
        callers = (inside - world.nodes.keys()) - {ETCD}
        links |= network.between(callers, may_lead) | network.between(may_lead, callers)
        network.restore_links(links, "the healthy set")
        world.heal_processes(healthy)

    def _break_others(self, healthy: Collection[str]) -> None:
        """Give most processes outside the healthy set a lasting fault."""
        world, rng = self._world, self._rng
        kills_all = rng.random() < _ALL_KILLED_SHARE
        faults: dict[str, tuple[FaultKind, float]] = {}
        if rng.random() < _NO_COORDINATORS_SHARE:
            faults = dict.fromkeys((each.name for each in world.coordinators.values()), _KILLED)
        for name, node in world.nodes.items():
            # A crash would lose what such a disk has acknowledged, which is no liveness fault.
            if not node.disk.ignored_fsync and (kills_all or rng.random() < _FAULTY_SHARE):
                faults[name] = _KILLED if kills_all else rng.choice(_FAULTS)
        for name, (kind, magnitude) in faults.items():
            if name not in healthy:
                fault = Fault(At(world.timeline.now), kind, Target.CUED, magnitude=magnitude)
                FaultInjector(world).inject(fault, (name,))
                world.emit(EventKind.PHASE, "simulator", f"from now on, {name} {kind}")

    def _set_paused(self, is_paused: bool) -> None:
        """Pause or resume automatic site failover."""
        if is_paused != self._is_paused:
            self._is_paused, world = is_paused, self._world
            key, by = world.etcd.keys.pause, world.operator.name
            record = PauseRecord(by, world.wall_ms(), "maintenance").to_json()
            world.etcd.transact(by, (), [Put(key, record) if is_paused else Delete(key)])

    def _is_faulty(self, name: str) -> bool:
        """Whether a node's process or one of its links to the healthy nodes has a fault."""
        world, network = self._world, self._world.network
        loop, others = world.nodes[name].loop, self._healthy & world.nodes.keys()
        links = network.between([name], others) | network.between(others, [name])
        return (
            loop is None
            or loop.paused
            or world.starved[name] > 0
            or any(link in network.cut for link in links)
            or any(network.special.get(link, _HEALTHY_LINK) != _HEALTHY_LINK for link in links)
        )

    # -- the verdict -------------------------------------------------------------------------------

    def _wait_for_payments(self, needs_failover: bool) -> str:
        """Run until a new payment is settled, and return ""; or say what is missing at the limit.

        A payment counts only if it begins after the faults have had time to take effect.
        """
        world, timings = self._world, self._world.setup.timings
        began = world.timeline.now
        is_cut_from_etcd = {(world.leader(), ETCD), (ETCD, world.leader())} & world.network.cut
        lease_ms = timings.lease_ms + world.etcd.profile.slack_ms if is_cut_from_etcd else 0
        world.run(began + lease_ms + 2 * timings.eviction_ms)
        since, first = world.timeline.now, len(world.lines)
        old_keys = {line.key for line in world.lines if isinstance(line, Intent)}
        while True:
            is_settled = any(
                isinstance(line, ResultRecord)
                and line.result in SETTLED
                and line.key not in old_keys
                for line in world.lines[first:]
            )
            missing = (
                acquirer_checks.why_not_approving(world, since)
                if is_settled
                else "no payment was settled"
            )
            cluster = read_cluster_state(world)
            assert cluster is not None
            needs_failover |= sufficiency.needs_site_failover(cluster, self._healthy)
            limit_ms = world.setup.liveness_ms
            if needs_failover and self._exemption is None:
                limit_ms += _SITE_FAILOVER_MS
            if not missing:
                return ""
            if world.timeline.now - began >= limit_ms:
                return f"{missing} in {limit_ms / 1000:.0f} s"
            ledger_time.correct_if_wrong(world)  # or a service window may never end
            world.run(world.timeline.now + _POLL_MS)

    def _commits_wait_for_slow_member(self) -> bool:
        """Whether the cluster still commits, but only with a slow member outside the set."""
        world, cluster = self._world, read_cluster_state(self._world)
        assert cluster is not None
        slow = {name for name, node in world.nodes.items() if node.disk.slow_ms}
        slow |= {name for name in world.nodes if world.starved[name] > 0}
        slow |= {
            source
            for (source, target), profile in world.network.special.items()
            if target in self._healthy and profile != _HEALTHY_LINK
        }
        slow -= self._healthy
        is_needed = world.leader() in slow or any(
            site.members & slow and 2 * len(site.members - slow) <= site.set_size
            for site in cluster.sites.values()
        )
        if not is_needed:
            return False
        committed = world.invariants.highest
        world.run(world.timeline.now + _STILL_COMMITS_MS)
        return world.invariants.highest > committed

    def _on_observation(self, observed: Observation) -> None:
        """When a new configuration makes the healthy set insufficient, decide who is to blame."""
        world = self._world
        if world.etcd.revision == self._revision or not self._healthy:
            return
        self._revision = world.etcd.revision
        cluster = read_cluster_state(world)
        assert cluster is not None
        if self._is_paused:
            cluster = replace(cluster, coordinators=frozenset())
        was_sufficient = self._is_sufficient
        self._is_sufficient = sufficiency.is_sufficient(cluster, self._healthy)
        if self._is_sufficient:
            self._exemption = None
        elif was_sufficient:
            self._exemption = self._find_exemption(cluster, observed)
        self._healthy_members = cluster.members & self._healthy

    def _find_exemption(
        self, cluster: sufficiency.ClusterState, observed: Observation
    ) -> Exemption | None:
        """Return the exception of L3 that covers the latest change of the configuration, if any."""
        world, timings = self._world, self._world.setup.timings
        author = world.etcd.configured_by
        is_recent = (
            world.timeline.now - self._healed_at <= timings.eviction_ms + timings.etcd_deadline_ms
        )
        if is_recent or (isinstance(observed, SimEvent) and observed.kind is EventKind.LATE):
            return Exemption.CHANGE_IN_FLIGHT
        if author == world.operator.name:
            return Exemption.OPERATOR
        if author in world.nodes:
            if self._healthy_members <= cluster.members:
                return Exemption.OTHERS_CHANGED
            if self._were_evicted_as_slow(cluster, self._healthy_members - cluster.members):
                return Exemption.SLOW_EVICTED
            is_faulty = author not in self._healthy and self._is_faulty(author)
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
