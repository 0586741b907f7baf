"""Linearizable reads (R1): the leader confirms its leadership, then waits for the ledger."""

from node.replication.interface import Applied, Inquired, Proposed, ReadReady, ReadRefused
from node.replication.messages import Ack, Append, Promise
from tests.node.replication.solo import A2, A3, ReplicaHarness, sent, serving, until
from tests.node.replication.world import SimulatedCluster


def test_R1_read_is_not_confirmed_by_an_ack_of_an_earlier_heartbeat_round() -> None:
    """A read needs proof of leadership from a heartbeat that was sent after the read arrived."""
    solo = serving()
    solo.tick(50)
    before = solo.leader.round
    solo.feed(Inquired(1), ms=0.5)  # too early for another round
    assert not solo.receive(A2, Ack(10, before, 1)).responses
    assert not solo.receive(A3, Ack(10, before, 1)).responses
    solo.tick(10)
    assert solo.leader.round > before
    assert not solo.receive(A2, Ack(10, before, 1)).responses
    assert solo.acked(A2, index=1).responses == [ReadReady(1)]


def test_R1_first_read_starts_a_heartbeat_round_and_later_reads_share_one_round() -> None:
    """Reads that arrive while leadership is being confirmed share the next heartbeat.

    Neither an Ack of another epoch nor a Promise confirms a read.
    """
    solo = serving()
    before = solo.leader.round
    assert len(sent(solo.feed(Inquired(1), ms=20), Append)) == 2
    assert solo.leader.round == before + 1
    solo.feed(Inquired(2))
    solo.feed(Inquired(3))
    assert not solo.receive(A2, Ack(9, solo.leader.round, 1)).responses
    assert not solo.receive(A2, Promise(10, 10, 1, 1)).responses
    assert solo.acked(A2).responses == [ReadReady(1)]
    solo.tick(20)
    assert solo.leader.round == before + 2
    assert solo.acked(A2).responses == [ReadReady(2), ReadReady(3)]


def test_R1_single_node_leader_confirms_reads_alone() -> None:
    world = SimulatedCluster({"a": ["a1"]}, copies_min=1)
    world.elect("a1")
    reads = [world.inquire("a1") for _ in range(2)]  # the second one waits for the next round
    world.run(100)
    assert [ReadReady(read) for read in reads] == [
        answer for answer in world.nodes["a1"].answers if isinstance(answer, ReadReady)
    ]


def test_R1_read_needs_the_old_and_new_quorums_during_a_membership_change() -> None:
    """During a membership change, a read needs confirmation from both the old and the new quorum.

    While {a1 a2 a3} changes to {a1 a2}, the Ack of a3 is no longer enough.
    """
    solo = serving()
    for _ in until(lambda: solo.leader.change is not None):
        solo.acked(A2, index=1)
        solo.tick(50)
    solo.feed(Inquired(1), ms=20)
    assert not solo.acked(A3, index=1).responses
    assert solo.acked(A2, index=1).responses == [ReadReady(1)]


def test_R1_pending_read_needs_the_new_quorum_when_a_membership_change_starts() -> None:
    solo = serving()
    solo.tick(1450)
    solo.acked(A2, index=1)
    solo.feed(Inquired(1), ms=45)
    solo.tick(20)
    assert solo.leader.change is not None
    assert not solo.acked(A3, index=1).responses
    assert solo.acked(A2, index=1).responses == [ReadReady(1)]


def test_R1_read_waits_until_the_commit_index_at_its_arrival_is_applied() -> None:
    """A read waits until the ledger reflects everything committed before the read arrived."""
    solo = serving()
    solo.feed(Proposed(1, b"x"))
    solo.persist()
    solo.acked(A2, index=2)
    assert solo.state.commit == 2
    solo.feed(Inquired(1), ms=20)
    assert not solo.acked(A2, index=2).responses
    assert solo.feed(Applied(2)).responses == [ReadReady(1)]


def test_R1_reads_are_refused_until_epoch_start_is_committed_and_applied() -> None:
    """A new leader serves no read until its first log entry is committed and applied."""
    solo = ReplicaHarness()
    leader = solo.lead(10)
    assert solo.feed(Inquired(1)).responses == [ReadRefused(1, "")]
    solo.persist()
    solo.receive(A2, Ack(10, leader.round, 1))
    assert solo.feed(Inquired(2)).responses == [ReadRefused(2, "")]
    solo.feed(Applied(1))
    assert not solo.feed(Inquired(3), ms=20).responses
    assert solo.receive(A2, Ack(10, leader.round, 1)).responses == [ReadReady(3)]


def test_R1_deposed_leader_refuses_reads_after_a_pause() -> None:
    """A leader that was frozen and replaced refuses reads on waking, instead of serving stale data.

    While a1 is paused, another node takes over and commits an entry.
    """
    world = SimulatedCluster({"a": ["a1", "a2", "a3"]})
    world.elect("a1")
    world.pause("a1")
    world.run_until(lambda: bool(world.serving()), 5_000)
    world.propose(world.serving()[0])
    world.run(50)
    waiting = world.select(target="a1")
    for packet in waiting:
        world.packets.remove(packet)
    world.nodes["a1"].watch_events.clear()
    world.wake("a1")
    read = world.inquire("a1")
    world.run(200)
    assert ReadReady(read) not in world.nodes["a1"].answers
    assert ReadRefused(read, "") in world.nodes["a1"].answers
