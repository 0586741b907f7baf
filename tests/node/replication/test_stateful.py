"""Randomised protocol tests: any order of ticks, messages, fsyncs, crashes and etcd responses.

This module defines the actions. `SimulatedCluster` checks the invariants of
`loadtest.verification.simulator.invariants` after every step. For a longer run:
`KESSAI_WALK=20000 pytest tests/node/replication/test_stateful.py`.
"""

import os
from collections.abc import Mapping, Sequence
from typing import ClassVar

from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule

from coordinator.configuration import majority, switch_refusal
from loadtest.verification.simulator.world import why_unavailable
from node.replication.interface import HandoverRequested, PeerRefused, SwitchRequested
from tests.node.replication.timings import default_timings
from tests.node.replication.world import Packet, Promotion, SimulatedCluster, events

EXAMPLES = int(os.environ.get("KESSAI_WALK", "10"))

WALK = settings(
    max_examples=EXAMPLES,
    stateful_step_count=80 if EXAMPLES <= 100 else 200,
    derandomize=EXAMPLES <= 100,
    suppress_health_check=list(HealthCheck),
    print_blob=True,
)

PICK = st.integers(min_value=0, max_value=10_000)

QUICK = default_timings(
    heartbeat_ms=50,
    suspicion_ms=200,
    eviction_ms=400,
    etcd_deadline_ms=200,
    handover_ms=200,
    retransmit_ms=100,
    append_bytes=40,
    max_appends_in_flight=3,
    entries_in_memory=1,
    log_keep_entries=2,
)
"""Short, so that a walk sees many elections, and memory and disk so small that the log leaves
them all the time."""


class Walk(RuleBasedStateMachine):
    """One random walk. `PICK` chooses among whatever there is when a rule runs."""

    sites: ClassVar[Mapping[str, Sequence[str]]] = {"a": ["a1", "a2", "a3"]}
    copies_min: ClassVar[int] = 1
    batches: ClassVar[Mapping[str, int]] = {}

    def __init__(self) -> None:
        super().__init__()
        self.world = SimulatedCluster(
            self.sites, copies_min=self.copies_min, timings=QUICK, batches=self.batches
        )
        self.names = list(self.world.nodes)
        self.promotions: list[Promotion] = []

    @initialize(settled=st.booleans(), sync_rounds=st.sampled_from([1, 4]))
    def begin(self, settled: bool, sync_rounds: int) -> None:
        """Set the disk sync interval and, if `settled`, run the cluster until a leader serves."""
        self.world.sync_rounds = sync_rounds
        if settled:
            self.world.run_until(lambda: bool(self.world.serving()))

    # -- time and work --------------------------------------------------------------------------

    @rule(pick=PICK, ms=st.sampled_from([0, 10, 60, 250, 700]))
    def tick(self, pick: int, ms: int) -> None:
        """Advance the clock by `ms`, and tick one live node."""
        live = self.world.live()
        self.world.now += ms
        if live:
            self.world.tick(live[pick % len(live)])

    @rule(ms=st.sampled_from([10, 60, 300, 1000]))
    def run(self, ms: int) -> None:
        """Run the simulated cluster for `ms` milliseconds."""
        self.world.run(ms, step_ms=max(10, ms / 10))

    @rule(pick=PICK, count=st.integers(1, 8))
    def propose(self, pick: int, count: int) -> None:
        """Submit `count` proposals to a leader that accepts them, if there is one."""
        leaders = [n for n in self.world.live() if self.world.replica(n).accepting]
        if leaders:
            for _ in range(count):
                self.world.propose(leaders[pick % len(leaders)])

    @rule(pick=PICK, count=st.integers(1, 4), ms=st.sampled_from([0, 300, 700]))
    def strand(self, pick: int, count: int, ms: int) -> None:
        """Isolate a leader with uncommitted entries, and let another node take over."""
        leaders = [n for n in self.world.live() if self.world.replica(n).accepting]
        if leaders:
            name = leaders[pick % len(leaders)]
            self.world.cut.clear()
            self.world.isolate(name)
            for _ in range(count):
                self.world.propose(name)
            self.world.persist(name)
            self.world.expire(name)
            self.world.run(ms)

    @rule(pick=PICK)
    def inquire(self, pick: int) -> None:
        """Start a linearizable read on a serving node, or else on any live node."""
        names = self.world.serving() or self.world.live()
        if names:
            self.world.inquire(names[pick % len(names)])

    # -- the network ----------------------------------------------------------------------------

    def _packet(self, pick: int) -> Packet | None:
        """Pick an in-flight packet whose target is not paused; None if there is none."""
        ready = [p for p in self.world.packets if not self.world.nodes[p.target].paused]
        return ready[pick % len(ready)] if ready else None

    @rule(picks=st.lists(PICK, min_size=1, max_size=6), keep=st.booleans())
    def deliver(self, picks: list[int], keep: bool) -> None:
        """Deliver the picked packets in any order; with `keep`, leave duplicates in flight."""
        for pick in picks:
            packet = self._packet(pick)
            if packet is not None:
                self.world.deliver(packet, keep=keep)

    @rule(pick=PICK)
    def deliver_first(self, pick: int) -> None:
        """Deliver up to twelve of the oldest packets in order, except to paused nodes."""
        for packet in list(self.world.packets)[: 1 + pick % 12]:
            if not self.world.nodes[packet.target].paused:
                self.world.deliver(packet)

    @rule(pick=PICK)
    def lose(self, pick: int) -> None:
        """Drop one in-flight packet."""
        if self.world.packets:
            del self.world.packets[pick % len(self.world.packets)]

    @rule(a=PICK, b=PICK, both=st.booleans())
    def cut(self, a: int, b: int, both: bool) -> None:
        """Cut the network link between two nodes, in one direction or in both."""
        one, other = self.names[a % len(self.names)], self.names[b % len(self.names)]
        self.world.cut.add((one, other))
        if both:
            self.world.cut.add((other, one))

    @rule(pick=PICK)
    def isolate(self, pick: int) -> None:
        """Cut one node off from all of its peers."""
        self.world.isolate(self.names[pick % len(self.names)])

    @rule()
    def mend(self) -> None:
        """Restore all network links, slow disks, slow snapshot downloads and etcd."""
        self.world.cut.clear()
        self.world.slow_disks.clear()
        self.world.slow_fetches.clear()
        self.world.etcd_down = False

    # -- disks ----------------------------------------------------------------------------------

    @rule(pick=PICK, count=st.integers(1, 5))
    def persist(self, pick: int, count: int) -> None:
        """Sync pending disk writes on one live node."""
        names = [n for n in self.world.live() if self.world.nodes[n].unsynced]
        if names:
            self.world.persist(names[pick % len(names)], count)

    @rule(pick=PICK)
    def apply(self, pick: int) -> None:
        """Report one node's queued log entries as applied, without syncing them."""
        names = [n for n in self.world.live() if self.world.nodes[n].unsynced]
        if names:
            self.world.apply(names[pick % len(names)])

    @rule(pick=PICK)
    def load(self, pick: int) -> None:
        """Complete the pending log reads of one live node."""
        names = [n for n in self.world.live() if self.world.nodes[n].loads]
        if names:
            self.world.load(names[pick % len(names)])

    @rule(pick=PICK)
    def make_snapshots(self, pick: int) -> None:
        names = [n for n in self.world.live() if self.world.nodes[n].making]
        if names:
            self.world.make_snapshots(names[pick % len(names)])

    @rule(pick=PICK, whole=st.booleans())
    def fetch(self, pick: int, whole: bool) -> None:
        """Finish the snapshot download of one live node."""
        names = [n for n in self.world.live() if self.world.nodes[n].fetch]
        if names:
            self.world.fetch(names[pick % len(names)], whole=whole)

    @rule(pick=PICK)
    def slow_fetch(self, pick: int) -> None:
        """Stall the snapshot downloads of one node."""
        self.world.slow_fetches.add(self.names[pick % len(self.names)])

    @rule(pick=PICK)
    def slow_disk(self, pick: int) -> None:
        """Stall the disk writes of one node."""
        self.world.slow_disks.add(self.names[pick % len(self.names)])

    # -- processes ------------------------------------------------------------------------------

    @rule(pick=PICK, refuse=st.booleans())
    def crash(self, pick: int, refuse: bool) -> None:
        """Kill one running node, which loses its unsynced writes."""
        names = [n for n in self.names if self.world.nodes[n].replica is not None]
        if names:
            self.world.crash(names[pick % len(names)], refuse=refuse)

    @rule(pick=PICK)
    def restart(self, pick: int) -> None:
        """Restart one crashed node from its disk."""
        names = [n for n in self.names if self.world.nodes[n].replica is None]
        if names:
            self.world.restart(names[pick % len(names)])

    @rule(pick=PICK)
    def lose_disk(self, pick: int) -> None:
        names = [n for n in self.names if self.world.nodes[n].replica is None]
        if names and pick % 5 == 0:
            self.world.lose_disk(names[pick % len(names)])

    @rule(pick=PICK)
    def pause(self, pick: int) -> None:
        """Pause one live node, so that it processes no input."""
        live = self.world.live()
        if live:
            self.world.pause(live[pick % len(live)])

    @rule(pick=PICK)
    def wake(self, pick: int) -> None:
        """Resume one node if it is paused."""
        self.world.wake(self.names[pick % len(self.names)])

    @rule(pick=PICK, of=PICK)
    def refused(self, pick: int, of: int) -> None:
        """Report to one live node that a peer refused its connection."""
        live = self.world.live()
        if live:
            name = self.names[of % len(self.names)]
            self.world.step(live[pick % len(live)], PeerRefused(name))

    @rule(pick=PICK)
    def hand_over(self, pick: int) -> None:
        """Ask a serving leader to hand over leadership."""
        serving = self.world.serving()
        if serving:
            self.world.step(serving[pick % len(serving)], HandoverRequested(""))

    # -- sites ----------------------------------------------------------------------------------

    def _standby(self) -> str:
        """Return the name of the standby site, or "" if there is none."""
        return self.world.etcd.configuration.standby_site or ""

    @rule(site=st.sampled_from(["a", "b", ""]))
    def cut_site(self, site: str) -> None:
        """Cut all network links between one site and the other."""
        inside = [n for n in self.names if n[0] == site]
        others = [n for n in self.names if n[0] != site]
        for one in inside:
            for other in others:
                self.world.cut |= {(one, other), (other, one)}

    @rule(site=st.sampled_from(["a", "b"]), refuse=st.booleans())
    def lose_site(self, site: str, refuse: bool) -> None:
        for name in self.names:
            if name[0] == site and self.world.nodes[name].replica is not None:
                self.world.crash(name, refuse=refuse)

    @rule(pick=PICK)
    def switch_site(self, pick: int) -> None:
        serving = self.world.serving()
        if serving:
            name = serving[pick % len(serving)]
            site = next((n[0] for n in self.names if n[0] != name[0]), "nowhere")
            self.world.step(name, SwitchRequested(site))

    @rule()
    def coordinator_plans(self) -> None:
        """Make a coordinator plan a switch to the standby site, without sending it yet."""
        self.world.plan_switch(self._standby())

    @precondition(lambda self: self.world.outside)
    @rule(pick=PICK)
    def coordinator_switches(self, pick: int) -> None:
        """Send one of the coordinators' planned site switches to etcd."""
        self.world.switch(self.world.outside[pick % len(self.world.outside)])

    @rule(pick=PICK)
    def fence_all(self, pick: int) -> None:
        """Start a forced failover by fencing, if a normal switch to the standby is refused."""
        configuration = self.world.etcd.configuration
        to = self._standby()
        if to and switch_refusal(configuration, to):
            self.promotions = [*self.promotions[-1:], self.world.begin_promotion(to)]

    @precondition(lambda self: self.promotions)
    @rule(pick=PICK)
    def promote(self, pick: int) -> None:
        """Commit one of the started forced failovers if its fencing is complete."""
        promotion = self.promotions[pick % len(self.promotions)]
        if self.world.promote(promotion):
            self.promotions.clear()

    # -- etcd -----------------------------------------------------------------------------------

    @precondition(lambda self: self.world.requests)
    @rule(pick=PICK)
    def execute(self, pick: int) -> None:
        """Execute one pending etcd request, without delivering its response."""
        waiting = [r for r in self.world.requests if not r.executed]
        if waiting:
            self.world.execute(waiting[pick % len(waiting)])

    @precondition(lambda self: self.world.requests)
    @rule(pick=PICK, known=st.booleans())
    def answer(self, pick: int, known: bool) -> None:
        """Deliver the response to one etcd request, or report its outcome as unknown."""
        waiting = [
            r
            for r in self.world.requests
            if (r.executed or not known) and not self.world.nodes[r.node].paused
        ]
        if waiting:
            self.world.answer(waiting[pick % len(waiting)], known=known)

    @precondition(lambda self: self.world.requests)
    @rule(pick=PICK)
    def never_arrives(self, pick: int) -> None:
        """Drop one etcd request, and report its outcome to the sender as unknown."""
        waiting = [r for r in self.world.requests if not self.world.nodes[r.node].paused]
        if waiting:
            request = waiting[pick % len(waiting)]
            self.world.answer(request, known=False)
            if request in self.world.requests:
                self.world.requests.remove(request)

    @rule(pick=PICK, count=st.integers(1, 3))
    def watch(self, pick: int, count: int) -> None:
        """Deliver pending etcd watch events to one live node."""
        live = self.world.live()
        if live:
            self.world.watch(live[pick % len(live)], count)

    @rule(pick=PICK)
    def expire(self, pick: int) -> None:
        """Expire the etcd lease of one node."""
        self.world.expire(self.names[pick % len(self.names)])

    @rule()
    def etcd_down(self) -> None:
        self.world.etcd_down = True

    # -- at the end of each walk ----------------------------------------------------------------

    def teardown(self) -> None:
        """Assert that no node reported an unexpected fault, and that the cluster recovers."""
        world = self.world
        if not world.sound:
            return  # the step that broke it has said so
        for name, node in world.nodes.items():
            halted = [why for why in events(node, "halted") if "discarded" not in why]
            assert not halted, f"{name}: {halted}"
            for kind in ("rolled-back", "breach"):  # nobody here is to blame for anything
                assert not events(node, kind), f"{name}: {events(node, kind)}"
        self._finish(world)

    def _finish(self, world: SimulatedCluster) -> None:
        """Stop all faults, and check that a settlement succeeds if a quorum remains (liveness)."""
        world.heal()
        for name, node in world.nodes.items():
            given_up = node.id in world.etcd.configuration.given_up
            if given_up:  # it comes back as another replica (X4)
                if node.replica is not None:
                    world.crash(name)
                world.lose_disk(name)
            if node.replica is None:
                world.restart(name)
            else:
                world.expire(name)
        if not self._quorum_of_disks():
            return
        leader = self._settle_one(world)
        # A quorum is enough: from now on the leader's disk does not answer any more.
        there = {node.id for name, node in world.nodes.items() if name != leader}
        if not why_unavailable(world.etcd.configuration, there):
            world.slow_disks.add(leader)
            world.propose(leader)
            # A disk counts as hung only after seconds, so tick once for each heartbeat.
            world.run_until(lambda: leader not in world.serving(), 60_000, QUICK.heartbeat_ms)
            self._settle_one(world)

    def _settle_one(self, world: SimulatedCluster) -> str:
        """Commit one proposal, retrying if the leader is deposed (E5); return the leader."""
        name = self._leader(world)
        while not self._answers(world, name):
            name = self._leader(world)
        return name

    def _leader(self, world: SimulatedCluster) -> str:
        """Run the cluster until a leader accepts proposals, and return its name."""
        world.run_until(lambda: any(world.replica(n).accepting for n in world.serving()), 60_000)
        return next(n for n in world.serving() if world.replica(n).accepting)

    def _answers(self, world: SimulatedCluster, name: str) -> bool:
        """Submit one proposal, and return whether the leader applied it and still serves."""
        world.propose(name)
        replica = world.replica(name)
        last = replica.state.log.last_index
        world.run_until(lambda: replica.state.applied >= last or not replica.serving, 10_000)
        return replica.serving

    def _quorum_of_disks(self) -> bool:
        """Whether a majority of each site's in-sync replicas still have their disks."""
        configuration = self.world.etcd.configuration
        ids = {node.id for node in self.world.nodes.values()}
        return all(
            len(members & ids) >= majority(len(members))
            for members in configuration.in_sync.values()
        )


class CautiousWalk(Walk):
    """One site of three nodes with `copies_min` 2."""

    copies_min = 2


class TwoSiteWalk(Walk):
    """Two replicas in the active site, two in the standby: every commit needs both sites."""

    sites: ClassVar[Mapping[str, Sequence[str]]] = {"a": ["a1", "a2"], "b": ["b1", "b2"]}


class RenewedWalk(Walk):
    """Two sites of three nodes each, with `copies_min` 2."""

    sites: ClassVar[Mapping[str, Sequence[str]]] = {
        "a": ["a1", "a2", "a3"],
        "b": ["b1", "b2", "b3"],
    }
    copies_min = 2


class SmallStandbyWalk(Walk):
    """Three and one: the standby can be lost with one disk."""

    sites: ClassVar[Mapping[str, Sequence[str]]] = {"a": ["a1", "a2", "a3"], "b": ["b1"]}


class LegacyWalk(Walk):
    """Two active nodes and one asynchronous standby, which needs a forced failover."""

    sites: ClassVar[Mapping[str, Sequence[str]]] = {"a": ["a1", "a2"], "b": ["b1"]}
    batches: ClassVar[Mapping[str, int]] = {"b": 500}


TestWalk = Walk.TestCase
TestWalk.settings = WALK
TestCautiousWalk = CautiousWalk.TestCase
TestCautiousWalk.settings = WALK
TestTwoSiteWalk = TwoSiteWalk.TestCase
TestTwoSiteWalk.settings = WALK
TestRenewedWalk = RenewedWalk.TestCase
TestRenewedWalk.settings = WALK
TestSmallStandbyWalk = SmallStandbyWalk.TestCase
TestSmallStandbyWalk.settings = WALK
TestLegacyWalk = LegacyWalk.TestCase
TestLegacyWalk.settings = WALK
