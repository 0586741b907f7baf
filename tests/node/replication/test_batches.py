"""Asynchronous standbys (X6) receive entries in periodic batches and never join a quorum."""

from collections.abc import Callable
from itertools import pairwise

from coordinator.configuration import Configuration
from coordinator.election.messages import Campaign, ChangeConfiguration
from node.replication.interface import Applied, Output, Proposed, SwitchRequested
from node.replication.messages import Ack, Append, Fence, Mismatch, Suspect
from tests.node.replication.solo import A1, A2, B1, ReplicaHarness, sent, until
from tests.node.replication.timings import default_timings
from tests.node.replication.world import SimulatedCluster, events, payloads

LEGACY = {"a": ["a1", "a2"], "b": ["b1"]}
# The standby does not count.
BESIDE = Configuration("cluster", "a", {"a": frozenset({A1, A2}), "b": frozenset()}, 1)


def legacy() -> SimulatedCluster:
    """A cluster led by a1 that has just sent a batch to its asynchronous standby b1."""
    world = SimulatedCluster(LEGACY, copies_min=1, batches={"b": 1000})
    world.elect("a1")
    wait_for_a_batch(world)
    return world


def wait_for_a_batch(world: SimulatedCluster) -> None:
    """Run the cluster until leader a1 has sent its next log batch to standby b1."""
    peer = world.leading("a1").peers["b1"]
    due = peer.batch_at
    world.run_until(lambda: peer.batch_at > due, 2_000)
    world.settle()


def standby() -> tuple[ReplicaHarness, Callable[[], Output]]:
    """A serving leader, and a function that advances 50 ms with replies from a2 and b1."""
    solo = ReplicaHarness(
        peers={"a2": "a", "b1": "b"},
        configuration=BESIDE,
        batches={"b": 1000},
        timings=default_timings(log_keep_entries=2),
    )
    leader = solo.serve(10)

    def work() -> Output:
        """Advance the leader by 50 ms with replies from a2 and b1, and return its output."""
        out = solo.tick(50)
        last = solo.state.log.last_index
        solo.persist()
        solo.receive(A2, Ack(10, leader.round, last))
        solo.feed(Applied(last))
        b1 = leader.peers["b1"]
        # As a replica would: it has what it was sent.
        answer = Ack(10, leader.round, b1.next - 1) if b1.match else Mismatch(10, leader.round, 0)
        out.send += solo.receive(B1, answer).send
        return out

    for _ in until(lambda: leader.peers["b1"].next == 2):
        work()
    solo.receive(B1, Ack(10, leader.round, 1))
    return solo, work


def entries_for(output: Output, node: str) -> list[int]:
    """The indexes of the entries that `node` is sent."""
    return [entry.index for message in sent(output, Append, node) for entry in message.entries]


def test_X6_async_standby_receives_all_committed_entries_once_per_interval() -> None:
    """An asynchronous standby gets everything committed so far, once per configured interval."""
    solo, work = standby()
    sent_at: list[float] = []
    indexes: list[int] = []
    for _ in range(60):
        solo.feed(Proposed(1, b"x"))
        found = entries_for(work(), "b1")
        if found:
            sent_at.append(solo.now)
            indexes += found
    assert [later - before for before, later in pairwise(sent_at)] == [1000.0] * (len(sent_at) - 1)
    assert len(sent_at) >= 3
    assert indexes == list(range(indexes[0], indexes[-1] + 1))
    assert len(indexes) > 2 * 20 - 2  # twenty proposals between two batches


def test_X6_async_standby_is_not_sent_uncommitted_entries() -> None:
    solo, _ = standby()
    solo.feed(Proposed(1, b"x"))
    solo.persist()
    for _ in range(40):
        out = solo.tick(50)
        solo.receive(B1, Ack(10, solo.leader.round, 1))
        assert entries_for(out, "b1") == []
    assert solo.state.commit == 1


def test_X6_async_standby_is_never_admitted_to_the_in_sync_set() -> None:
    world = legacy()
    world.run(5_000)
    assert world.leading("a1").peers["b1"].match == world.checker.last_committed
    assert world.etcd.configuration.in_sync["b"] == frozenset()


def test_X6_async_standby_delays_neither_commits_nor_pruning() -> None:
    """The leader commits and prunes its log without waiting for a lagging asynchronous standby."""
    solo, work = standby()
    leader = solo.leader
    for _ in range(3):
        work()  # just now it has everything, as somebody does who may be admitted
    for _ in range(10):
        solo.feed(Proposed(1, b"x"))
        solo.persist()
        solo.receive(A2, Ack(10, leader.round, solo.state.log.last_index))
        solo.feed(Applied(solo.state.log.last_index))
    solo.tick(50)
    assert solo.state.commit == 11
    assert leader.peers["b1"].match == 1
    assert solo.state.pruned == 9  # all that both of a have, but two
    assert leader.missing_quorum(solo.now) == ""


def test_X6_async_standby_never_campaigns_when_the_active_site_is_down() -> None:
    """An asynchronous standby never elects a leader by itself, even if the active site is down."""
    world = legacy()
    for name in LEGACY["a"]:
        world.crash(name, refuse=True)
    world.run(10_000)
    assert not events(world.nodes["b1"], "campaign")
    assert not [packet for packet in world.packets if isinstance(packet.message, Suspect | Fence)]
    assert not [r for r in world.requests if isinstance(r.ask, Campaign)]


def test_X6_switchover_to_async_standby_is_refused_with_a_reason() -> None:
    world = legacy()
    world.step("a1", SwitchRequested("b"))
    assert events(world.nodes["a1"], "switch") == [
        "refused: site b is replicated asynchronously, every 1 s: "
        "it needs a forced failover, which loses data"
    ]


def test_X6_standby_returns_to_async_replication_after_failback() -> None:
    """After a forced failover and a switch back, the standby site is asynchronous again.

    Site b takes over without p2, which followed the last batch; site a gets new disks.
    """
    world = legacy()
    world.propose("a1")
    wait_for_a_batch(world)
    world.propose("a1")
    world.settle()
    promotion = world.begin_promotion("b")
    world.settle()
    assert world.promote(promotion)
    world.run_until(lambda: world.serving() == ["b1"], 5_000)
    for name in LEGACY["a"]:
        world.crash(name)
        world.lose_disk(name)
        world.restart(name)
    world.run_until(lambda: len(world.etcd.configuration.in_sync["a"]) == 2, 5_000)
    assert [p for p in payloads(world.checker.committed.values()) if p] == [b"p1"]
    world.step("b1", SwitchRequested("a"))
    world.run_until(lambda: bool(world.serving()) and world.serving()[0][0] == "a", 500)
    world.run_until(lambda: not world.etcd.configuration.in_sync["b"], 500)
    (name,) = world.serving()
    assert not events(world.nodes[name], "alarm")
    world.run(100)
    b1 = world.leading(name).peers["b1"]
    before = b1.match
    world.propose(name)
    world.settle()
    assert (world.checker.last_committed, b1.match) == (before + 1, before)


def test_X6_async_standby_replicates_synchronously_while_it_is_still_a_member() -> None:
    """A standby set to be asynchronous is replicated to at once until it leaves the quorum."""
    solo = ReplicaHarness(
        peers={"a2": "a", "b1": "b"},
        configuration=Configuration(
            "cluster", "a", {"a": frozenset({A1, A2}), "b": frozenset({B1})}, 1
        ),
        batches={"b": 1000},
    )
    leader = solo.lead(10)
    solo.persist()
    out = solo.receive(B1, Mismatch(10, leader.round, 0))
    assert entries_for(out, "b1") == [1]
    assert leader.change is None
    changes = [
        ask
        for _ in range(3)
        for ask in (
            *solo.tick(50).etcd_requests,
            *solo.receive(A2, Ack(10, leader.round, 1)).etcd_requests,
            *solo.receive(B1, Ack(10, leader.round, 1)).etcd_requests,
        )
    ]
    (change,) = changes
    assert isinstance(change, ChangeConfiguration)
    assert change.configuration == BESIDE
