"""Forced failover with data loss (X4): fencing, discarded replicas and their replacement."""

import pytest
from msgspec.structs import replace

from coordinator.configuration import Configuration, ReplicaId
from coordinator.election.messages import ConfigurationSeen, LeaderSeen, Resign
from loadtest.verification.simulator.invariants import Violation
from node.replication.interface import Fenced, FenceRequested, NotProposed, Output, Proposed
from node.replication.membership import with_replica
from node.replication.messages import Ack, Append, Fence, Mismatch, Promise, Refuse
from tests.node.replication.solo import (
    A1,
    A2,
    B1,
    B2,
    REVISION,
    ReplicaHarness,
    append,
    chain,
    sent,
    serving,
)
from tests.node.replication.timings import default_timings
from tests.node.replication.world import Promotion, SimulatedCluster, events, payloads

RENEWED = {"a": ["a1", "a2", "a3"], "b": ["b1", "b2", "b3"]}
PROMOTED = Configuration(
    "cluster", "a", {"a": frozenset({A1}), "b": frozenset()}, 1, frozenset({B1, B2})
)


def fenced(output: Output) -> list[Fenced]:
    """Return the responses to fence requests in a replica's output."""
    return [answer for answer in output.responses if isinstance(answer, Fenced)]


# -- the fence -----------------------------------------------------------------------------------


def test_X4_fence_request_is_answered_only_after_the_promise_is_durable() -> None:
    """A replica confirms a forced failover's lockout of the old leader only after an fsync."""
    solo = ReplicaHarness(chain(5), promised=5)
    out = solo.feed(FenceRequested(1, 9))
    assert not out.responses
    assert [write.promised for write in out.persist] == [9]
    assert fenced(solo.persist()) == [Fenced(1, Promise(9, 5, 1, 0, 0))]


def test_X4_fence_at_or_below_the_promised_epoch_is_refused() -> None:
    """A forced failover cannot lock out a leader whose term is as new as its own.

    The leader keeps serving.
    """
    solo = serving()
    for epoch in (8, 10):
        assert fenced(solo.feed(FenceRequested(1, epoch))) == [
            Fenced(1, Refuse(epoch, 10, REVISION))
        ]
    assert solo.replica.serving


def test_X4_fenced_replica_refuses_messages_from_lower_epochs() -> None:
    """Once locked by a forced failover, a replica rejects messages from earlier leaders."""
    solo = ReplicaHarness(promised=5)
    solo.feed(FenceRequested(1, 9))
    out = solo.receive(A2, append(5, chain(5)))
    assert sent(out) == [Refuse(5, 9, 5)]
    assert not out.persist
    assert isinstance(sent(solo.receive(A2, Fence(8, 5)))[0], Refuse)


def test_X4_fenced_leader_steps_down_and_commits_nothing() -> None:
    """A leader that a forced failover has locked out steps down and commits nothing more."""
    solo = serving(b"x")
    assert solo.feed(FenceRequested(1, 12)).abandon
    assert solo.replica.role.role == "follower"
    solo.persist()
    solo.receive(A2, Ack(10, 99, 2))
    assert solo.state.commit == 1
    assert isinstance(solo.feed(Proposed(2, b"y")).responses[0], NotProposed)


def test_X4_follower_tracks_a_leader_whose_epoch_is_below_its_promised_epoch() -> None:
    """A replica locked by a forced failover still monitors the leader that etcd names.

    After a restart, a fenced replica sees the leader key from before the fence.
    """
    solo = ReplicaHarness(promised=20)
    solo.feed(LeaderSeen(10, "a2", "da2", 10))
    assert solo.follower.leader_epoch == 10


# -- what is given up ----------------------------------------------------------------------------


def test_X4_replica_halts_when_a_forced_failover_discards_it() -> None:
    """A replica stops when it learns that a forced failover has excluded its disk for good.

    A leader also resigns and abandons its pending proposals.
    """
    lost = Configuration("cluster", "b", {"a": frozenset(), "b": frozenset({B1})}, 1)
    solo = serving(b"x")
    out = solo.feed(ConfigurationSeen(replace(lost, given_up=frozenset({A1})), 11))
    assert solo.replica.role.role == "halted"
    assert "discarded" in out.events[-1].detail
    assert out.abandon
    assert out.etcd_requests == [Resign(10)]
    assert not solo.receive(A2, Fence(12, 11)).persist


def test_X4_takeover_ignores_the_promise_and_log_of_a_discarded_replica() -> None:
    """A new leader neither counts nor copies a replica that a forced failover discarded."""
    solo = ReplicaHarness.of_two_sites(chain(3), promised=3, configuration=PROMOTED)
    solo.win(10)
    solo.receive(B1, Promise(10, 9, 50, 50))
    solo.persist()
    assert solo.leader.start_index == 2


def test_X4_discarded_replica_is_never_readmitted() -> None:
    """A disk that a forced failover discarded never returns to the in-sync set."""
    assert with_replica(PROMOTED, "b", B1) is None
    assert with_replica(PROMOTED, "b", ReplicaId("b1", "another")) is not None
    solo = ReplicaHarness.of_two_sites(configuration=PROMOTED)
    leader = solo.serve(10, acks=False)
    for _ in range(60):
        solo.receive(B1, Ack(10, leader.round, 1))
        solo.tick(50)
    assert leader.change is None


def test_X4_leader_sends_no_entries_to_a_discarded_replica() -> None:
    """The leader sends no log entries to a disk that a forced failover has excluded.

    Its log is needed for reconciliation. A new disk on the same node does get entries.
    """
    solo = ReplicaHarness.of_two_sites(chain(3), promised=3, configuration=PROMOTED)
    leader = solo.serve(10, acks=False)
    solo.feed(Proposed(1, b"x"))
    probes = sent(solo.tick(60), Append, "b1")
    assert {(a.prev_index, a.entries, a.commit_index) for a in probes} == {(0, (), 2)}
    assert not sent(solo.receive(B1, Ack(10, leader.round, 0)), Append, "b1")
    out = solo.receive(ReplicaId("b1", "another"), Ack(10, leader.round, 0))
    assert any(a.entries for a in sent(out, Append, "b1"))


def test_X4_discarded_replicas_longer_log_does_not_disrupt_replication_to_its_new_disk() -> None:
    """A node's new disk catches up normally, although its discarded disk had a longer log."""
    solo = ReplicaHarness.of_two_sites(chain(3), promised=3, configuration=PROMOTED)
    leader = solo.serve(10, acks=False)
    solo.tick(60)
    solo.receive(B1, Mismatch(10, leader.round, 50))
    solo.tick(60)
    other = ReplicaId("b1", "another")
    solo.receive(other, Ack(10, leader.round, 0))
    (beat,) = sent(solo.tick(60), Append, "b1")
    assert beat.prev_index == solo.state.log.last_index
    fed = sent(solo.receive(other, Mismatch(10, beat.round, 0)), Append, "b1")
    assert [len(each.entries) for each in fed] == [2]


# -- all of it -----------------------------------------------------------------------------------


def cut_off(world: SimulatedCluster) -> None:
    """Partition the sites, and run until site a has evicted site b."""
    for one in RENEWED["a"]:
        for other in RENEWED["b"]:
            world.cut |= {(one, other), (other, one)}
    world.run(2_000)
    assert world.etcd.configuration.in_sync["b"] == frozenset()


def degraded() -> SimulatedCluster:
    """A partitioned cluster with p1 committed in both sites and p2 in site a only."""
    world = SimulatedCluster(RENEWED)
    world.elect("a1")
    world.propose("a1")
    world.settle()
    cut_off(world)
    world.propose("a1")
    world.settle()
    return world


def promoted(world: SimulatedCluster) -> Promotion:
    """Fence all replicas, and complete a forced failover to site b."""
    promotion = world.begin_promotion("b")
    world.settle()
    assert world.promote(promotion)
    return promotion


def test_X4_forced_failover_loses_only_entries_that_the_survivors_lack() -> None:
    """A forced failover keeps the entries that reached the standby site, and loses the others.

    The nodes of the old site rejoin with new disks.
    """
    world = degraded()
    promotion = world.begin_promotion("b")
    assert not world.promote(promotion)  # nobody has vowed yet
    world.settle()
    assert world.promote(promotion)
    world.run_until(lambda: bool(world.serving()), 5_000)
    (name,) = world.serving()
    world.propose(name, b"after")
    world.run(100)
    assert name[0] == "b"
    assert [p for p in payloads(world.checker.committed.values()) if p] == [b"p1", b"after"]
    for left in RENEWED["a"]:
        assert world.replica(left).role.role == "halted"
        assert b"p2" in payloads(world.nodes[left].disk.entries)
        world.crash(left)
        world.lose_disk(left)
        world.restart(left)
    world.heal()
    world.run_until(lambda: len(world.etcd.configuration.in_sync["a"]) == 3, 5_000)
    disks = {replica.disk for replica in world.etcd.configuration.in_sync["a"]}
    assert disks == {"da1'", "da2'", "da3'"}


def test_X4_discarded_replica_keeps_its_log_and_halts_only_once_it_reaches_etcd() -> None:
    """A replica on a forced failover's losing side keeps its data, and stops when etcd says so.

    The link between the sites recovers while site a is still cut off from etcd.
    """
    world = degraded()
    world.etcd_cut |= set(RENEWED["a"])
    promoted(world)
    world.run_until(lambda: bool(world.serving()), 5_000)
    world.cut.clear()
    world.run(1_000)
    for name in RENEWED["a"]:
        assert events(world.nodes[name], "halted") == []
        assert b"p2" in payloads(world.nodes[name].disk.entries)
    world.etcd_cut.clear()
    world.run(100)
    for name in RENEWED["a"]:
        assert "discarded" in events(world.nodes[name], "halted")[0]


def test_X4_forced_failover_excludes_standbys_that_lack_known_committed_entries() -> None:
    """After a forced failover, replicas that lack committed entries start outside the in-sync set.

    Only b1 has p2, so it starts alone and admits the others as they catch up.
    """
    world = degraded()
    world.cut.clear()
    world.cut |= {(a, b) for a in RENEWED["a"] for b in ("b2", "b3")}
    world.run(150)
    promotion = world.begin_promotion("b")
    world.settle()
    assert world.promote(promotion)
    configuration = world.etcd.configuration
    assert configuration.in_sync["b"] == {ReplicaId("b1", "db1")}
    world.run_until(lambda: len(world.etcd.configuration.in_sync["b"]) == 3, 5_000)
    assert b"p2" in payloads(world.checker.committed.values())


def test_X4_invariant_checker_detects_lost_entries_if_forced_failover_skips_fencing() -> None:
    """If a forced failover does not lock out the old leader, the checker reports the data loss.

    Site a is cut off from etcd but keeps committing entries that are in no loss report.
    """
    world = degraded()
    world.etcd_cut |= set(RENEWED["a"])
    promotion = world.begin_promotion("b", RENEWED["b"])
    world.propose("a1")
    world.settle()
    assert not world.promote(promotion)
    with pytest.raises(Violation, match="X4"):
        world.promote(promotion, fenced=False)


def test_X4_snapshot_from_the_old_leader_is_not_installed_after_a_forced_failover() -> None:
    """A snapshot from the old site cannot bring back entries that a forced failover discarded.

    The downloads from site a finish after site b has committed new entries.
    """
    world = SimulatedCluster(
        RENEWED, timings=default_timings(log_keep_entries=2, entries_in_memory=4)
    )
    world.elect("a1")
    cut_off(world)
    for _ in range(40):
        world.propose("a1")
        world.run(10)
    world.slow_fetches |= set(RENEWED["b"])
    world.cut.clear()
    world.run(300)
    assert all(world.nodes[name].fetch for name in RENEWED["b"])
    promotion = world.begin_promotion("b")
    world.settle()
    assert world.promote(promotion)
    world.run_until(lambda: bool(world.serving()), 5_000)
    (name,) = world.serving()
    world.propose(name, b"after")
    world.run(50)
    world.slow_fetches.clear()
    world.run(2_000)
    world.propose(name, b"more")
    world.run(100)
    assert world.serving() == [name]
    assert payloads(world.checker.committed.values())[-2:] == [b"after", b"more"]
    for other in RENEWED["b"]:
        assert world.nodes[other].disk.entries == world.nodes[name].disk.entries


def test_X4_checker_detects_lost_entries_if_forced_failover_skips_the_leader_key_guard() -> None:
    """If a forced failover ignores a concurrent election, the checker reports the data loss.

    Site a is fenced, but elects a new leader and commits before the failover completes.
    """
    world = degraded()
    promotion = world.begin_promotion("b")
    world.settle()
    world.run_until(lambda: bool(world.serving()), 10_000)
    (name,) = world.serving()
    assert name[0] == "a"
    world.propose(name)
    world.settle()
    assert not world.promote(promotion)
    world.expire(name)
    assert not world.promote(promotion)
    with pytest.raises(Violation, match="X4"):
        world.promote(promotion, guarded=False)
