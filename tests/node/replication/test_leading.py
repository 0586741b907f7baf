"""The leader role: committing (D4, T7), stepping down (T8 to T10) and handover (H1)."""

import copy

import pytest

from coordinator.election.messages import LeaderSeen, Resign
from node.replication.interface import (
    Applied,
    HandoverRequested,
    Input,
    Inquired,
    NotProposed,
    Persisted,
    Placed,
    Proposed,
    ReadRefused,
    Received,
)
from node.replication.messages import Ack, Fence, Handover, Promise, Refuse
from node.replication.state import BUSY_DISK_MS
from tests.node.replication.solo import (
    A1,
    A2,
    A3,
    REVISION,
    ReplicaHarness,
    append,
    chain,
    sent,
    serving,
)
from tests.node.replication.timings import default_timings
from tests.node.replication.world import SimulatedCluster, events, payloads

THREE = {"a": ["a1", "a2", "a3"]}


def test_D4_leader_counts_towards_the_write_quorum_only_after_its_own_fsync() -> None:
    """The leader's own copy of an entry counts towards a commit only once it is on disk.

    The followers can form a quorum without it.
    """
    solo = serving(b"x")
    solo.acked(A2)
    assert solo.state.commit == 1
    assert payloads(solo.persist().apply) == [b"x"]
    solo.feed(Proposed(2, b"y"))
    assert payloads(solo.acked(A2, A3).apply) == [b"y"]
    assert solo.state.durable_index == 2


def test_T7_older_epoch_entry_commits_only_with_an_entry_of_the_current_epoch() -> None:
    """A new leader commits inherited entries only together with an entry of its own term."""
    old = chain(3, 3)
    solo = ReplicaHarness(old, promised=3)
    solo.win(10)
    solo.persist()
    solo.receive(A2, Promise(10, 3, 2, 0))
    solo.persist()
    out = solo.receive(A2, Ack(10, solo.leader.round, 2))
    assert solo.state.commit == 0
    out = solo.receive(A2, Ack(10, solo.leader.round, 3))
    assert [entry.index for entry in out.apply] == [1, 2, 3]


def test_T7_proposal_gets_a_log_index_but_does_not_commit_without_a_quorum() -> None:
    """A new log entry is not committed until a quorum has stored it."""
    solo = serving()
    assert solo.feed(Proposed(7, b"x")).responses == [Placed(7, 2, 10)]
    assert solo.feed(Proposed(8, b"y")).responses == [Placed(8, 3, 10)]
    solo.persist()
    assert solo.state.commit == 1


@pytest.mark.parametrize(
    ("end", "leader"),
    [
        (Received(A2, Refuse(10, 11, REVISION)), ""),
        (Received(A2, Fence(11, REVISION)), "a2"),
        (Received(A2, append(11)), "a2"),
        (LeaderSeen(0, "", "", 11), ""),
        (LeaderSeen(12, "a2", "da2", 12), "a2"),
    ],
)
def test_T8_leader_steps_down_permanently_on_evidence_of_a_higher_epoch(
    end: Input, leader: str
) -> None:
    """A leader stops leading for good when it learns of a newer leadership term.

    T9: pending proposals are abandoned once, and pending reads are refused.
    """
    solo = serving(b"x")
    solo.persist()
    solo.feed(Inquired(5))
    out = solo.feed(end)
    assert out.abandon
    assert [type(answer) for answer in out.responses] == [ReadRefused]
    assert solo.replica.leader == leader
    assert not solo.receive(A3, Refuse(10, 12, REVISION)).abandon
    solo.receive(A3, Ack(10, 99, 2))
    solo.feed(LeaderSeen(10, "a1", "da1", 10))
    assert solo.state.commit == 1
    assert solo.replica.role.role == "follower"


def test_T8_leader_keeps_serving_after_stale_refusals_and_etcd_events() -> None:
    """Outdated rejections and etcd events do not make the current leader step down."""
    solo = serving()
    solo.receive(A2, Refuse(8, 10, REVISION))
    solo.feed(LeaderSeen(0, "", "", 9))
    solo.feed(LeaderSeen(8, "a2", "da2", 8))
    solo.feed(LeaderSeen(10, "a1", "da1", 10))
    assert solo.replica.serving


# -- H1 -----------------------------------------------------------------------------------------


def drained(*payloads: bytes) -> ReplicaHarness:
    """A serving leader with caught-up peers that has just received these proposals."""
    solo = serving()
    solo.acked(A2, A3)
    for payload in payloads:
        solo.feed(Proposed(1, payload))
    return solo


def test_H1_handover_blocks_proposals_until_all_entries_are_committed_and_on_the_target() -> None:
    """A leader accepts no new writes during a handover, until its successor has every entry."""
    solo = drained(b"x")
    assert not sent(solo.feed(HandoverRequested("a2")), Handover)
    assert not solo.replica.accepting
    assert solo.feed(Proposed(2, b"y")).responses == [NotProposed(2, "a1")]
    solo.persist()
    assert not sent(solo.acked(A3), Handover)
    assert solo.state.commit == 2
    assert sent(solo.acked(A2), Handover, "a2") == [Handover(10)]
    solo = drained(b"x")
    solo.feed(HandoverRequested("a2"))
    assert not sent(solo.acked(A2), Handover)
    assert sent(solo.persist(), Handover, "a2")


@pytest.mark.parametrize("payloads", [(), (b"x",)], ids=["called", "draining"])
def test_H1_leader_resumes_proposals_when_a_handover_times_out(payloads: tuple[bytes, ...]) -> None:
    """If a leadership handover times out, the old leader accepts writes again."""
    solo = drained(*payloads)
    assert bool(sent(solo.feed(HandoverRequested("a2")), Handover)) is not bool(payloads)
    solo.tick(190)
    assert not solo.replica.accepting
    solo.tick(20)
    assert solo.feed(Proposed(9, b"x")).responses == [Placed(9, 2 + len(payloads), 10)]


def test_H1_handover_to_an_unknown_node_or_the_other_site_is_refused() -> None:
    solo = ReplicaHarness.of_two_sites()
    solo.serve(10)
    for target in ("a9", "b1"):
        assert "no in-sync peer" in solo.feed(HandoverRequested(target)).events[-1].detail
        assert solo.replica.accepting


def test_W1_leader_keeps_committing_during_an_etcd_outage() -> None:
    world = SimulatedCluster(THREE)
    world.elect("a1")
    world.etcd_down = True
    world.run(10_000)
    world.propose("a1")
    world.run(50)
    assert payloads([world.checker.committed[2]]) == [b"p1"]


def test_W1_new_epoch_is_elected_after_the_leaders_lease_expires() -> None:
    """When the leader's etcd lease expires, an election starts a new leadership term."""
    world = SimulatedCluster(THREE)
    world.elect("a1")
    first = world.leading("a1").epoch
    world.etcd_down = True
    world.run(6_000)
    world.expire("a1")
    world.etcd_down = False
    world.settle()
    assert not world.serving()
    world.run_until(lambda: bool(world.serving()), 2_000)
    assert world.leading(world.serving()[0]).epoch > first


# -- T10: a disk that hangs without an error -----------------------------------------------------


HUNG_MS = max(default_timings().eviction_ms, BUSY_DISK_MS)


def tick_for(solo: ReplicaHarness, ms: float, *answering: str) -> list[object]:
    """Tick for `ms` with Acks from the given peers; return the etcd requests made."""
    asked: list[object] = []
    for _ in range(round(ms / 20)):
        asked += solo.tick(20).etcd_requests
        if solo.replica.role.role == "leader":
            for peer in (A2, A3):
                if peer.node in answering:
                    solo.receive(peer, Ack(10, solo.leader.round, solo.state.log.last_index))
    return asked


def test_T10_leader_resigns_once_when_its_disk_hangs() -> None:
    """A leader whose disk hangs gives up leadership after a timeout, with a single request.

    The followers commit without it (D4), but receipts need its storage thread.
    """
    solo = serving(b"x")
    assert tick_for(solo, HUNG_MS - 100, "a2", "a3") == []
    assert solo.state.commit == 2
    assert solo.leader.missing_quorum(solo.now) == ""
    assert tick_for(solo, HUNG_MS, "a2", "a3") == [Resign(10)]
    assert "the disk of a1 hangs" in solo.leader.missing_quorum(solo.now)


def test_T10_resigning_leader_serves_until_etcd_confirms_the_key_deletion() -> None:
    """A leader with a hung disk stays leader until etcd confirms its resignation.

    No peer can take over during an etcd outage, and the disk may recover first (W1).
    """
    solo = serving(b"x")
    assert tick_for(solo, 2 * HUNG_MS, "a2", "a3") == [Resign(10)]
    solo.persist()
    solo.feed(Applied(2))
    assert solo.replica.accepting
    assert solo.leader.missing_quorum(solo.now) == ""
    solo.feed(LeaderSeen(0, "", "", 11))
    assert solo.replica.role.role == "follower"


def test_T10_leader_with_hung_disk_does_not_resign_without_responsive_peers() -> None:
    """A leader whose disk hangs keeps its leadership if no peer responds.

    Otherwise an isolated leader would resign and be re-elected forever.
    """
    solo = serving(b"x")
    assert tick_for(solo, 3 * HUNG_MS) == []
    assert "hangs" in solo.leader.missing_quorum(solo.now)


def test_T10_leader_with_hung_disk_does_not_resign_to_a_rolled_back_peer() -> None:
    """A leader with a hung disk does not hand over to a peer that has lost acknowledged data.

    In a two-node set, that peer could take over alone and lose acknowledged entries.
    """
    world = SimulatedCluster({"a": ["a1", "a2"]})
    world.elect("a1")
    image = copy.deepcopy(world.nodes["a2"].disk)
    for _ in range(3):
        world.propose("a1")
        world.settle()
    world.crash("a2")
    world.nodes["a2"].disk = image
    world.restart("a2")
    world.run_until(lambda: bool(events(world.nodes["a1"], "rolled-back")))
    world.slow_disks.add("a1")
    world.propose("a1")
    world.run(5_000)
    assert world.leading("a1")


def test_T10_leader_does_not_resign_while_its_slow_disk_makes_progress() -> None:
    solo = serving(b"x")
    for _ in range(5):
        solo.feed(Proposed(1, b"x"))
        solo.feed(Proposed(1, b"y"))
        assert tick_for(solo, HUNG_MS - 100, "a2", "a3") == []
        solo.feed(Persisted(solo.last_write - 1))  # there is always something that waits


def test_T10_follower_does_not_campaign_while_its_disk_hangs() -> None:
    """A follower with a hung disk does not try to become leader."""
    solo = ReplicaHarness()
    solo.follow(5)
    solo.state.write()
    tick_for(solo, 2 * HUNG_MS)
    assert solo.receive(A1, Handover(5)).etcd_requests == []
    solo.feed(LeaderSeen(0, "", "", REVISION + 5))
    assert tick_for(solo, 2 * HUNG_MS) == []
    solo.persist()
    assert solo.next_campaign()


def test_T10_another_node_takes_over_if_the_election_winners_disk_hangs() -> None:
    """If a node wins an election but its disk hangs, another node becomes leader.

    The winner's repeated Fence messages would otherwise prevent suspicion (T2).
    """
    world = SimulatedCluster(THREE)
    for name in world.nodes:
        world.watch(name)
    world.slow_disks.add("a1")
    while not world.requests:
        world.tick("a1", ms=10)
    world.run_until(lambda: bool(world.serving()))
    assert world.serving() != ["a1"]
