"""Randomised elections among three nodes, with delayed, lost and repeated etcd requests.

The simulator's etcd executes the same transactions that a session sends. A request may lose its
response, never be executed, or be reported as unknown and executed much later.
"""

from dataclasses import dataclass, field

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    rule,
    run_state_machine_as_test,
)

from coordinator.configuration import Configuration, ReplicaId
from coordinator.election.messages import (
    Campaign,
    CampaignLost,
    ChangeConfiguration,
    GuardFailed,
    GuardPassed,
    LeaderSeen,
    Resign,
    Won,
)
from coordinator.election.state_machine import Election, Input, LeaseGranted, LeaseLost, Ticked
from coordinator.election.transactions import (
    Answered,
    EtcdState,
    NotDone,
    PutLeader,
    Request,
    Unknown,
    build_transaction,
    input_from_change,
    state_from_listing,
    state_from_outcome,
)
from coordinator.keyvalue import Delete, LeaseGone, Put
from coordinator.records import Keys
from loadtest.verification.simulator.hosts.etcd_state import Keyspace
from tests.coordinator.election.test_state_machine import CAMPAIGN_MS, RETRY_MS

NODES = [ReplicaId(name, f"disk-{name}") for name in "abc"]
KEYS = Keys("c")


@dataclass
class Node:
    """One incarnation of a node: its election, requests in flight and watch position."""

    me: ReplicaId
    life: str
    election: Election
    lease: int
    watched: int
    in_flight: list[Request] = field(default_factory=list)
    attempts: dict[str, int] = field(default_factory=dict)  # -> when asked, if not answered
    won: dict[int, str] = field(default_factory=dict)
    changes: dict[int, ChangeConfiguration] = field(default_factory=dict)
    seen_at: int = -1


class Elections(RuleBasedStateMachine):
    """Random faults; what must always hold is asserted where events come in, and at the end."""

    def __init__(self) -> None:
        super().__init__()
        self.leases: set[int] = set()
        self.etcd = Keyspace(self.leases)
        first = Configuration("c", "east", {"east": frozenset(NODES)}, 1)
        self.etcd.transact((), (Put(KEYS.configuration, first.to_json()),))
        self.winners: dict[int, str] = {}  # epoch -> nonce
        self.written: dict[int, ChangeConfiguration] = {}
        self.now_ms = 0
        self.count = 0
        self.nodes: list[Node] = []
        self.late: list[Request] = []
        self.all_won: dict[int, str] = {}
        self.failed_changes: set[int] = set()

    def number(self) -> int:
        """Return the next unique number, for use in ids."""
        self.count += 1
        return self.count

    def seen(self) -> EtcdState:
        """Return the leader and configuration that etcd holds now."""
        return state_from_listing(KEYS, self.etcd.list(KEYS.prefix))

    def start_node(self, me: ReplicaId) -> Node:
        life = f"life{self.number()}"
        election = Election(me, "east", "h:1", life, campaign_ms=CAMPAIGN_MS, retry_ms=RETRY_MS)
        node = Node(me, life, election, 1000 + self.number(), self.etcd.revision)
        self.leases.add(node.lease)
        self.step_node(node, self.seen())
        self.step_node(node, LeaseGranted(node.lease))
        return node

    def step_node(self, node: Node, said: Input) -> None:
        """Pass one input to a node's election, and check the events that it emits."""
        out = node.election.step(said, self.now_ms)
        node.in_flight += out.requests
        for event in out.events:
            match event:
                case Won(attempt, epoch, configuration, _):
                    assert self.winners[epoch] == f"{node.life}.{attempt}"
                    assert epoch not in self.all_won
                    assert node.me in configuration.active_set
                    assert node.seen_at < epoch, "won after having seen what came after"
                    self.all_won[epoch] = node.won[epoch] = attempt
                    node.attempts.pop(attempt, None)
                case CampaignLost(attempt, _):
                    assert attempt in node.attempts, "lost twice, or after having won"
                    del node.attempts[attempt]
                case LeaderSeen(epoch, _, _, revision):
                    assert revision > node.seen_at
                    assert revision == epoch or epoch == 0
                    node.seen_at = revision
                case GuardPassed(change, revision):
                    assert self.written[revision].configuration == (
                        node.changes[change].configuration
                    )
                    assert self.written[revision].epoch == node.changes[change].epoch
                case GuardFailed(change):
                    self.failed_changes.add(change)
                    written = self.written.values()
                    assert not any(w.change == change for w in written) or (
                        self.seen().epoch != node.changes[change].epoch
                        or self.seen().configuration != node.changes[change].configuration
                    )

    def execute(self, request: Request) -> Input:
        """Execute a request in etcd, and return the election input that a session would."""
        before = self.etcd.revision
        try:
            outcome = self.etcd.transact(*build_transaction(KEYS, request))
        except LeaseGone as problem:
            return NotDone(request, str(problem))
        if self.etcd.revision != before:
            if isinstance(request, PutLeader):
                self.winners[outcome.revision] = request.record.nonce
            if isinstance(request, ChangeConfiguration):
                assert request.change not in self.failed_changes, "a failed change came through"
                self.written[outcome.revision] = request
        return Answered(request, outcome.succeeded, state_from_outcome(KEYS, outcome))

    def deliver_watch_events(self, node: Node, count: int | None = None) -> None:
        """Deliver the node's next `count` watch events, or all of them."""
        for change in self.etcd.since(node.watched, KEYS.prefix)[:count]:
            node.watched = change.mod_revision
            news = input_from_change(KEYS, change)
            assert news is not None
            self.step_node(node, news)

    @initialize()
    def begin(self) -> None:
        """Start all nodes of the model."""
        self.nodes = [self.start_node(me) for me in NODES]

    @rule(who=st.integers(0, 2), of_old=st.booleans())
    def campaign(self, who: int, of_old: bool) -> None:
        """Start a campaign on one node, against the known leader or an absent leader key."""
        node = self.nodes[who]
        attempt = f"t{self.number()}"
        node.attempts[attempt] = self.now_ms
        suspected = 0 if of_old else node.election.epoch
        self.step_node(node, Campaign(attempt, suspected, node.election.configuration_revision))

    @rule(who=st.integers(0, 2), pick=st.integers(0, 9), fate=st.sampled_from("ddddluxx"))
    def answer(self, who: int, pick: int, fate: str) -> None:
        """Resolve one of a node's in-flight etcd requests with the outcome that `fate` selects.

        d: done and answered; l: done, the answer lost; u: unknown, maybe later; x: not done.
        """
        node = self.nodes[who]
        if not node.in_flight:
            return
        request = node.in_flight.pop(pick % len(node.in_flight))
        if fate == "d":
            self.step_node(node, self.execute(request))
        elif fate == "l":
            self.execute(request)
            self.step_node(node, Unknown(request, "the answer was lost"))
        elif fate == "u":
            self.late.append(request)
            self.step_node(node, Unknown(request, "no answer"))
        else:
            self.step_node(node, NotDone(request, "away"))

    @rule(pick=st.integers(0, 9))
    def arrive_late(self, pick: int) -> None:
        """Execute one delayed etcd request, without delivering a response."""
        if self.late:
            self.execute(self.late.pop(pick % len(self.late)))

    @rule(who=st.integers(0, 2), count=st.integers(1, 3))
    def watch(self, who: int, count: int) -> None:
        """Deliver `count` pending etcd watch events to one node."""
        self.deliver_watch_events(self.nodes[who], count)

    @rule(who=st.integers(0, 2))
    def list_again(self, who: int) -> None:
        """Give one node a fresh listing of etcd, skipping its pending watch events."""
        node = self.nodes[who]
        node.watched = self.etcd.revision
        self.step_node(node, self.seen())

    @rule(ms=st.sampled_from([10, RETRY_MS, CAMPAIGN_MS]))
    def time_passes(self, ms: int) -> None:
        """Advance the clock by `ms`, and tick each election whose timer is due."""
        self.now_ms += ms
        for node in self.nodes:
            wake_ms = node.election.wake_ms
            if wake_ms is not None and wake_ms <= self.now_ms:
                self.step_node(node, Ticked())

    @rule(who=st.integers(0, 2))
    def resign(self, who: int) -> None:
        """Make one node resign the latest epoch that it won, if any."""
        node = self.nodes[who]
        if node.won:
            self.step_node(node, Resign(max(node.won)))

    @rule(who=st.integers(0, 2), members=st.sets(st.sampled_from(NODES), min_size=1))
    def change(self, who: int, members: set[ReplicaId]) -> None:
        """Make a node that has won an election request a membership change."""
        node = self.nodes[who]
        if not node.won:
            return
        assert node.election.configuration is not None
        configuration = node.election.configuration.with_set("east", {*members, node.me})
        change = ChangeConfiguration(
            self.number(), max(node.won), node.election.configuration_revision, configuration
        )
        node.changes[change.change] = change
        self.step_node(node, change)

    @rule(who=st.integers(0, 2))
    def lose_lease(self, who: int) -> None:
        node = self.nodes[who]
        self.leases.discard(node.lease)
        for key in self.etcd.keys_of_lease(node.lease):
            self.etcd.transact((), (Delete(key),))
        self.step_node(node, LeaseLost(node.lease))
        node.lease = 1000 + self.number()
        self.leases.add(node.lease)
        self.step_node(node, LeaseGranted(node.lease))

    @rule(who=st.integers(0, 2), in_transit=st.booleans())
    def restart(self, who: int, in_transit: bool) -> None:
        """Kill and restart a node; its old lease stays and its requests may still arrive."""
        node = self.nodes[who]
        if in_transit:
            self.late += node.in_flight
        self.nodes[who] = self.start_node(node.me)

    @invariant()
    def outcomes_come_in_time(self) -> None:
        """Assert that no campaign stays undecided for twice the campaign timeout."""
        for node in self.nodes:
            wake_ms = node.election.wake_ms
            if wake_ms is None or wake_ms > self.now_ms:
                for asked_ms in node.attempts.values():
                    assert self.now_ms - asked_ms < 2 * CAMPAIGN_MS

    def teardown(self) -> None:
        """Stop all faults, and check that the leader key's holder knows that it won."""
        if not self.nodes:
            return
        for request in self.late:
            self.execute(request)
        for _ in range(20):
            for node in self.nodes:
                while node.in_flight:
                    self.step_node(node, self.execute(node.in_flight.pop()))
                self.deliver_watch_events(node)
            self.time_passes(RETRY_MS)
        for node in self.nodes:
            assert not node.attempts
            assert not node.in_flight
            assert node.election.wake_ms is None
            assert node.election.epoch == self.seen().epoch
            leader = self.seen().leader
            if leader is not None and leader.node == node.me.node:
                assert leader.nonce.startswith(f"{node.life}.")
                assert leader.epoch in node.won


TestElections = Elections.TestCase
TestElections.settings = settings(max_examples=30, stateful_step_count=60, deadline=None)


@pytest.mark.soak
def test_election_invariants_hold_over_many_random_fault_sequences() -> None:
    """Under random etcd faults, each election ends in time and its winner learns that it won."""
    run_state_machine_as_test(
        Elections, settings=settings(TestElections.settings, max_examples=200)
    )
