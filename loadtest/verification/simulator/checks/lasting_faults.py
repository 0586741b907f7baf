"""Checks that payments meet their deadline while faults last (L1 to L3 in docs/protocol.md).

Each round heals one sufficient set of processes, and leaves the others faulty or makes them so.
A later round starts from the in-sync sets that the previous one left, which are often degraded.
The `_SHARE` constants are the probabilities of a round's variants.

A round also heals etcd, the acquirers and the links to them. It may pause automatic failover, or
make the healthy disks a little slower. In some rounds the only fault is slow storage, on the leader
or across the active site, which must then fail over. If L3 exempts a round for a slow member, the
slow nodes are stopped and L2 is required again. Every acquirer must approve a payment too.

The set is chosen before the cluster reacts, so an eviction cannot excuse the outage that it causes.
"""

from collections import Counter
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from itertools import permutations
from typing import Final

from coordinator.configuration import majority
from coordinator.election.cold_start import RESUME_EVENT
from coordinator.keyvalue import Delete, Put
from coordinator.records import EventRecord, NodeRecord, PauseRecord
from loadtest.verification.simulator.checks import (
    acquirer_checks,
    deadlines,
    ledger_time,
    sufficiency,
)
from loadtest.verification.simulator.checks.exemptions import (
    HEALTHY_LINK,
    Exemption,
    ExemptionJudge,
    read_cluster_state,
)
from loadtest.verification.simulator.events import EventKind
from loadtest.verification.simulator.faults.injector import FaultInjector
from loadtest.verification.simulator.invariants import Violation
from loadtest.verification.simulator.plan import ETCD, At, Fault, FaultKind, Target
from loadtest.verification.simulator.world import World

INVARIANT: Final = "L1 lasting faults"

_EXTRA_MS: Final = 40_000.0
"""For the coordinators' cooldown, or the probation of a slow leader's successor (L2)."""

_ORDINARY_RATE: Final = 8.0
"""The ordinary requests per second during the rounds, which must not overload the cluster."""

_SLOW_SITE_SHARE: Final = 0.1
_SLOW_SITE_SYNC_MS: Final = (100.0, 400.0)
"""In some rounds, each fsync in the active site takes longer by one of these times."""

_USUAL_SPEED_MS: Final = 5_000.0
"""Before that, the healed disks are measured for this long: only a site that worsens fails (H4)."""

_SLOW_LEADER_SHARE: Final = 0.1
_SLOW_LEADER_SYNC_MS: Final = 400.0
"""In some rounds, the only fault is that each of the leader's fsyncs takes this much longer."""

_SITE_FAILOVER_SHARE: Final = 0.3
_LARGER_SHARE: Final = 0.2
_PAUSED_SHARE: Final = 0.25
_ALL_KILLED_SHARE: Final = 0.3
_FAULTY_SHARE: Final = 0.7
_NO_COORDINATORS_SHARE: Final = 0.25

_BROKEN_FIRST_SHARE: Final = 0.4

_SLOW_SHARE: Final = 0.4
_SLOW_SYNC_MS: Final = 30.0
_SLOW_FOR_MS: Final = 3_000.0
"""In some rounds the healthy nodes have slow disks for this long before the others fail."""

_SLOW_IN_FLIGHT_MIN: Final = 12
"""With fewer commands in flight, those disks would be overloaded, which L2 excludes."""

_KILLED: Final = (FaultKind.CRASH, 0.0)
_FAULTS: Final = (
    *((kind, 0.0) for kind in (FaultKind.CRASH, FaultKind.PAUSE, FaultKind.ISOLATE)),
    *((kind, 0.0) for kind in (FaultKind.DEAF, FaultKind.DUMB, FaultKind.CUT_OFF)),
    *((kind, 0.0) for kind in (FaultKind.CUT_ETCD, FaultKind.DEAF_TO_ETCD, FaultKind.CUT_ONE)),
    *((kind, 0.0) for kind in (FaultKind.DISK_HANGS, FaultKind.DISK_FULL)),
    *((FaultKind.DISK_SLOW, sync_ms) for sync_ms in (100.0, 400.0, 900.0)),
    *((FaultKind.BUSY, 700.0), (FaultKind.LOSSY, 0.6), (FaultKind.LAGGING, 200.0)),
)
"""The lasting faults of a node, with their magnitudes."""


class LastingFaults:
    """Runs the rounds of one simulation. `rounds` counts the passed ones by cluster and mode."""

    def __init__(self, world: World) -> None:
        self.rounds: Counter[str] = Counter()
        self._world = world
        self._rng = world.rngs.of("lasting faults")
        self._is_paused = False

    def check(self) -> Exemption | None:
        """Run the setup's rounds, and return why one was exempt. Raises `Violation`.

        The plan's background faults of links and disks stop, so that only a node's own fault makes
        it slow.
        """
        world = self._world
        if not world.setup.lasting_rounds:
            return None
        usual_links = world.network.profile
        world.network.profile = HEALTHY_LINK
        for node in world.nodes.values():
            node.disk.is_steady = True
        for terminal in world.terminals:
            terminal.arrival_share = min(1.0, _ORDINARY_RATE / world.setup.rate)
        payments = deadlines.TimedPayments(world)
        exemption = None
        for _ in range(world.setup.lasting_rounds):
            if exemption := self._run_round(payments):
                break
        world.network.profile = usual_links
        for terminal in world.terminals:
            terminal.arrival_share = 1.0
        self._set_paused(False)
        return exemption

    def _run_round(self, payments: deadlines.TimedPayments) -> Exemption | None:
        """Heal a sufficient set, break the other processes, and require payments on time.

        The two happen in either order. If the first makes the set outdated, the round starts again.
        """
        world, rng = self._world, self._rng
        cluster = read_cluster_state(world)
        if cluster is None or not (healthy := self._choose_set(cluster)):
            return Exemption.NO_SUFFICIENT_SET
        variant = rng.random()
        if variant >= 1 - _SLOW_LEADER_SHARE and sufficiency.can_spare(cluster, world.leader()):
            return self._run_slow_leader_round(cluster, payments)
        if variant < _SLOW_SITE_SHARE and sufficiency.can_replace_site(
            cluster, cluster.outside_active_site
        ):
            return self._run_slow_site_round(cluster, payments)
        is_broken_first = rng.random() < _BROKEN_FIRST_SHARE
        if is_broken_first:
            self._break_others(healthy)
            world.run(world.timeline.now + 1.5 * world.setup.timings.eviction_ms)
            cluster = read_cluster_state(world)
            if cluster is None or not sufficiency.is_sufficient(cluster, healthy):
                return self._run_round(payments)
        needs_failover = sufficiency.needs_site_failover(cluster, healthy)
        self._set_paused(
            bool(cluster.coordinators) and not needs_failover and rng.random() < _PAUSED_SHARE
        )
        with self._healed(healthy) as judge:
            if not is_broken_first:
                limits = world.setup.limits
                in_flight = limits.batch_commands * limits.batches_under_way
                if in_flight >= _SLOW_IN_FLIGHT_MIN and rng.random() < _SLOW_SHARE:
                    for name in sorted(healthy & world.nodes.keys()):
                        world.nodes[name].disk.slow(_SLOW_SYNC_MS)
                    world.run(world.timeline.now + _SLOW_FOR_MS)
                world.run(judge.in_flight_until_ms)
                if judge.exemption:
                    return self._run_round(payments)
                self._break_others(healthy)
            return self._require_payments(judge, payments, self._describe_round())

    def _run_slow_leader_round(
        self, cluster: sufficiency.ClusterState, payments: deadlines.TimedPayments
    ) -> Exemption | None:
        """Heal everything, slow down the leader's disk, and require a handover (H3)."""
        world = self._world
        leader = world.leader()
        with self._healed(cluster.members - {leader}) as judge:
            self._heal([host.name for host in world.processes])
            world.run(judge.in_flight_until_ms)
            if judge.exemption or world.leader() != leader:
                return self._run_round(payments)
            self._inject(leader, FaultKind.DISK_SLOW, _SLOW_LEADER_SYNC_MS)
            kind = f"{self._describe_round()} slow leader"
            return self._require_payments(judge, payments, kind, must_leave=leader)

    def _run_slow_site_round(
        self, cluster: sufficiency.ClusterState, payments: deadlines.TimedPayments
    ) -> Exemption | None:
        """Heal everything, slow down every disk of the active site, and require a failover (H4)."""
        world = self._world
        self._set_paused(False)
        with self._healed(cluster.outside_active_site) as judge:
            self._heal([host.name for host in world.processes])
            world.run(judge.in_flight_until_ms + _USUAL_SPEED_MS)
            if not sufficiency.can_replace_site(judge.read_cluster(), judge.healthy):
                return self._run_round(payments)
            sync_ms = self._rng.choice(_SLOW_SITE_SYNC_MS)
            for name in world.setup.sites[cluster.active_site]:
                self._inject(name, FaultKind.DISK_SLOW, sync_ms)
            kind = f"{self._describe_round()} slow site"
            return self._require_payments(judge, payments, kind, must_leave=cluster.active_site)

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

    @contextmanager
    def _healed(self, healthy: frozenset[str]) -> Iterator[ExemptionJudge]:
        """Heal a sufficient set, and have a judge follow the simulation until the block ends."""
        world = self._world
        listeners = world.listeners
        judge = ExemptionJudge(world, healthy, is_paused=self._is_paused)
        world.listeners = (*listeners, judge.on_observation)
        world.emit(EventKind.PHASE, "simulator", f"healthy: {' '.join(sorted(healthy))}")
        self._heal(healthy)
        yield judge
        world.listeners = listeners

    def _heal(self, healthy: Collection[str]) -> None:
        """Heal these processes, etcd, the acquirers, and all links between them and the clients."""
        world, network = self._world, self._world.network
        clients = network.hosts.keys() - {ETCD, *(host.name for host in world.processes)}
        inside = {*healthy, *clients, ETCD}
        links = network.between(inside, inside)
        network.special.update(dict.fromkeys(links, HEALTHY_LINK))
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
                self._inject(name, kind, magnitude)

    def _inject(self, name: str, kind: FaultKind, magnitude: float = 0.0) -> None:
        """Give one process a fault that lasts until it is healed."""
        world = self._world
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

    def _resume_waiting_sites(self, healthy: frozenset[str]) -> None:
        """Do what `kessai site resume` does, but only if no healthy node must end the wait (X8)."""
        world = self._world
        keys, sites, by = world.etcd.keys, world.setup.sites, world.operator.name
        pairs = world.etcd.keyspace.list(keys.nodes).pairs
        records = [NodeRecord.from_json(pair.value) for pair in pairs]
        waiting = {record.node for record in records if record and record.is_waiting}
        holder = world.nodes[world.leader()].running if world.leader() in healthy else None
        if not waiting or (holder and holder.replica.role.role == "leader"):
            return

        def has_majority(site: str, nodes: frozenset[str]) -> bool:
            """Whether `nodes` include a majority of the site's nodes."""
            return len(nodes.intersection(sites[site])) >= majority(len(sites[site]))

        if all(has_majority(site, healthy) for site in sites):
            return
        for site, other in permutations(sites):
            own = healthy.intersection(sites[site])
            if own and own <= waiting and not has_majority(other, healthy - waiting):
                event = EventRecord(world.wall_ms(), by, site, RESUME_EVENT, 0, 0, "")
                key = keys.event(event.at_ms, by, site)
                world.etcd.transact(by, (), [Put(key, event.to_json())])

    # -- the verdict -------------------------------------------------------------------------------

    def _require_payments(
        self,
        judge: ExemptionJudge,
        payments: deadlines.TimedPayments,
        kind: str,
        must_leave: str = "",
    ) -> Exemption | None:
        """Count a round of this `kind` as passed, or return its exemption. Raises `Violation`.

        Slow members are an exemption only if stopping them restores service, as L3 promises.
        """
        exemption = self._wait_for_payments(judge, payments, must_leave)
        if exemption is Exemption.SLOW_MEMBER:
            for name in sorted(judge.find_slow_nodes()):
                self._world.nodes[name].disk.repair()  # a stop loses no acknowledged write
                self._inject(name, FaultKind.CRASH)
            return self._wait_for_payments(judge, payments) or exemption
        if exemption is None:
            self.rounds[kind] += 1
        return exemption

    def _wait_for_payments(
        self, judge: ExemptionJudge, payments: deadlines.TimedPayments, must_leave: str = ""
    ) -> Exemption | None:
        """Run until payments meet L2, or return why they need not. Raises `Violation`.

        Payments are offered only after the faults have had time to take effect. None counts while
        the slow node or site `must_leave` leads, although the other nodes may hide it (D4).
        """
        world, timings = self._world, self._world.setup.timings
        began = world.timeline.now
        has_extra_time = self._needs_extra_time(judge)
        is_cut_from_etcd = {(world.leader(), ETCD), (ETCD, world.leader())} & world.network.cut
        lease_ms = timings.lease_ms + world.etcd.profile.slack_ms if is_cut_from_etcd else 0
        world.run(began + lease_ms + 2 * timings.eviction_ms)
        since = world.timeline.now
        offered: list[deadlines.Payment] = []
        while missing := (
            deadlines.why_too_late(offered) or acquirer_checks.why_not_approving(world, since)
        ):
            if must_leave and must_leave in (judge.read_cluster().active_site, world.leader()):
                offered.clear()
                missing = f"the slow node or site {must_leave} was not replaced"
            if judge.poll_slow_member():
                return Exemption.SLOW_MEMBER
            has_extra_time |= self._needs_extra_time(judge)
            limit_ms = world.setup.liveness_ms
            if has_extra_time and judge.exemption is None:
                limit_ms += _EXTRA_MS
            if world.timeline.now - began >= limit_ms + deadlines.MEASURING_MS:
                if judge.exemption:
                    return judge.exemption
                healthy = " ".join(sorted(judge.healthy))
                message = f"{missing} in {limit_ms / 1000:.0f} s, with {healthy} healthy"
                raise Violation(INVARIANT, message)
            ledger_time.correct_if_wrong(world)  # or a service window may never end
            self._resume_waiting_sites(judge.healthy)
            offered.append(payments.offer())
            world.run(world.timeline.now + deadlines.INTERVAL_MS)
        return None

    def _needs_extra_time(self, judge: ExemptionJudge) -> bool:
        """Whether the healthy set needs a site failover, or the handover of a slow leader."""
        return (
            sufficiency.needs_site_failover(judge.read_cluster(), judge.healthy)
            or self._world.leader() in judge.find_slow_nodes()
        )
