"""Membership changes (S1 to S6, E4): joint quorums, guarded transactions, and two sites."""

from collections.abc import Callable

import pytest
from msgspec.structs import replace

from coordinator.configuration import Configuration, ReplicaId
from coordinator.election.messages import (
    ChangeConfiguration,
    ConfigurationSeen,
    GuardFailed,
    GuardPassed,
    GuardUnknown,
    Resign,
)
from node.replication.interface import Output
from node.replication.membership import with_replica, without_replicas
from node.replication.messages import Ack, Promise, Refuse
from tests.node.replication.solo import (
    A1,
    A2,
    A3,
    B1,
    B2,
    CONFIGURATION,
    REVISION,
    TWO_SITES,
    ReplicaHarness,
    serving,
    until,
    won,
)
from tests.node.replication.world import SimulatedCluster, events, payloads

PAIR = Configuration("cluster", "a", {"a": frozenset({A1, A2})}, 2)
THREE = {"a": ["a1", "a2", "a3"]}


def changes_requested(output: Output) -> list[ChangeConfiguration]:
    return [ask for ask in output.etcd_requests if isinstance(ask, ChangeConfiguration)]


def leading_without_a3() -> ReplicaHarness:
    """A serving leader that has had Acks from a2 but none from a3, for half the timeout."""
    solo = serving()
    for _ in range(solo.state.timings.eviction_ms // 2 // 50):
        solo.tick(50)
        solo.acked(A2)
    return solo


def until_a_change(
    solo: ReplicaHarness, *peers: ReplicaId, index: int | None = None
) -> list[ChangeConfiguration]:
    """Tick with Acks from `peers` until a membership change starts; return etcd requests."""
    requests: list[ChangeConfiguration] = []
    for _ in until(lambda: solo.leader.change is not None):
        solo.acked(*peers, index=index)
        requests += changes_requested(solo.tick(50))
    return requests


def test_S6_member_is_evicted_only_after_the_eviction_timeout() -> None:
    solo = serving()
    begun = solo.now
    (change,) = until_a_change(solo, A2)
    assert 0 < solo.now - begun - solo.state.timings.eviction_ms < 150
    assert change.configuration == PAIR


def test_E4_membership_change_is_guarded_by_epoch_and_configuration_revision() -> None:
    """Only the current leader can change the in-sync set, and only from the version it knows."""
    (change,) = until_a_change(leading_without_a3(), A2)
    assert (change.epoch, change.revision) == (10, REVISION)


def leading_a_pair() -> ReplicaHarness:
    """Return a1 as the new leader of epoch 10, in an in-sync set of a1 and a2."""
    solo = won(configuration=PAIR)
    solo.receive(A2, Promise(10, 0, 0, 0))
    solo.persist()
    return solo


@pytest.mark.parametrize("etcd", ["silent", "unknown", "passed"])
@pytest.mark.parametrize("admit", [False, True])
def test_S1_commit_needs_the_old_and_new_write_quorums_during_a_membership_change(
    admit: bool, etcd: str
) -> None:
    """During a membership change, an entry commits only when both old and new quorums have it.

    Between {a1 a2} and {a1 a2 a3}, a commit needs two of two and also two of three.
    """
    if admit:
        solo = leading_a_pair()
        solo.acked(A2, A3)
        (change,) = until_a_change(solo, A2)
    else:
        solo = leading_without_a3()
        (change,) = until_a_change(solo, A2)
    assert change.configuration == (CONFIGURATION if admit else PAIR)
    if etcd == "unknown":
        solo.feed(GuardUnknown(change.change))
    if etcd == "passed":
        solo.feed(GuardPassed(change.change, 11))
        assert (solo.leader.configuration, solo.leader.revision) == (change.configuration, 11)
        assert solo.leader.change is None
    solo.leader.propose(1, b"x", solo.now)
    solo.persist()
    solo.acked(A3)
    assert solo.state.commit == (2 if admit and etcd == "passed" else 1)
    solo.acked(A2)
    assert solo.state.commit == 2


def eviction_waiting_for_a2() -> ReplicaHarness:
    """A leader whose eviction of a3 is not sent yet, because a2 lacks committed entries."""
    solo = serving(b"x", b"x")
    solo.persist()
    solo.acked(A3)
    assert solo.state.commit == 3
    assert not until_a_change(solo, A2, index=1)
    assert solo.leader.change is not None
    assert solo.leader.change.phase == "covering"
    return solo


def test_S2_membership_change_waits_until_the_new_quorum_has_all_committed_entries() -> None:
    solo = eviction_waiting_for_a2()
    assert not changes_requested(solo.acked(A2, index=2))
    assert changes_requested(solo.acked(A2))


def test_S2_membership_change_waits_for_the_leaders_own_fsync() -> None:
    """The leader does not evict a failed replica until its own copy of committed entries is synced.

    a2 and a3 commit an entry that the leader has not synced, and then a3 fails.
    """
    solo = serving(b"x")
    solo.acked(A2, A3)
    assert solo.state.commit == 2
    assert not until_a_change(solo, A2)
    assert changes_requested(solo.persist())


def test_S2_membership_change_waits_until_epoch_start_is_durable_on_the_new_quorum() -> None:
    """A new leader changes the in-sync set only once the new quorum has its first log entry.

    Nothing is committed in this epoch yet, so EpochStart covers the older entries.
    """
    solo = ReplicaHarness()
    solo.lead(10)
    solo.persist()
    assert not until_a_change(solo, A2, index=0)
    assert changes_requested(solo.acked(A2))


def test_S4_leader_resigns_when_etcd_rejects_its_membership_change() -> None:
    solo = leading_without_a3()
    (change,) = until_a_change(solo, A2)
    out = solo.feed(GuardFailed(change.change))
    assert solo.replica.role.role == "follower"
    assert out.abandon
    assert out.etcd_requests == [Resign(10)]


def test_S4_membership_change_with_unknown_outcome_is_resent_unchanged() -> None:
    """If etcd does not confirm a membership change, the leader keeps resending the same request.

    Neither a read of the old value nor the member's return cancels the change.
    """
    solo = leading_without_a3()
    (change,) = until_a_change(solo, A2)
    solo.feed(GuardUnknown(change.change))
    solo.feed(ConfigurationSeen(CONFIGURATION, REVISION))
    requests: list[ChangeConfiguration] = []
    for _ in range(100):
        solo.acked(A2, A3)
        requests += changes_requested(solo.tick(50))
        solo.feed(GuardUnknown(change.change))
        assert solo.leader.change is not None
        assert (solo.leader.change.phase, solo.leader.change.target) == ("sent", PAIR)
    assert len(requests) > 3
    assert all(str(request) == str(change) for request in requests)


def test_S4_unsent_membership_change_is_abandoned_after_a_timeout() -> None:
    """A change of the in-sync set that was never sent to etcd is dropped after a timeout."""
    solo = eviction_waiting_for_a2()
    for _ in range(solo.state.timings.eviction_ms // 50 + 2):
        solo.acked(A2, index=1)
        solo.acked(A3)
        assert not changes_requested(solo.tick(50))
    assert solo.leader.change is None
    assert "abandoned" in [o for o in solo.outputs if o.events][-1].events[-1].detail


def test_S4_abandoning_a_membership_change_commits_what_waited_for_its_quorum() -> None:
    """No further Ack may come, as when the leader is the only member."""
    solo = eviction_waiting_for_a2()
    solo.leader.propose(9, b"x", solo.now)
    solo.persist()
    solo.acked(A3)
    assert solo.state.commit < solo.state.log.last_index
    for _ in until(lambda: solo.leader.change is None):
        solo.tick(50)
    assert solo.state.commit == solo.state.log.last_index


def test_S4_leader_adopts_a_membership_change_on_etcds_reply_not_on_a_watch_event() -> None:
    """A new membership takes effect when etcd confirms the write, not when a watch shows it."""
    # A leader after this one may have made the very same change, without what was placed here.
    solo = leading_without_a3()
    (change,) = until_a_change(solo, A2)
    solo.feed(GuardUnknown(change.change))
    solo.feed(ConfigurationSeen(PAIR, 11))
    assert (solo.leader.configuration, solo.leader.revision) == (CONFIGURATION, REVISION)
    solo.feed(GuardPassed(change.change, 11))
    assert (solo.leader.configuration, solo.leader.revision) == (PAIR, 11)
    assert solo.replica.serving


@pytest.mark.parametrize("sent", [False, True])
def test_S4_leader_steps_down_when_another_process_changes_the_configuration(sent: bool) -> None:
    """The leader becomes a follower if etcd shows a configuration change that it did not send.

    This includes a configuration equal to the target of an unsent change.
    """
    solo = leading_without_a3() if sent else eviction_waiting_for_a2()
    if sent:
        until_a_change(solo, A2)
    other = Configuration("cluster", "a", {"a": frozenset({A1, A3})}, 2) if sent else PAIR
    solo.feed(ConfigurationSeen(other, 11))
    assert solo.replica.role.role == "follower"


@pytest.mark.parametrize("late", [lambda number: GuardPassed(number, 9), GuardFailed])
def test_S4_membership_change_ignores_a_late_etcd_response_from_an_earlier_epoch(
    late: Callable[[int], GuardPassed | GuardFailed],
) -> None:
    """A late etcd reply from an earlier leadership term does not complete a membership change."""
    solo = leading_without_a3()
    (former,) = until_a_change(solo, A2)
    solo.receive(A2, Refuse(10, 11, REVISION))
    solo.win(12)
    solo.persist()
    solo.receive(A2, Promise(12, 10, 1, 1))
    solo.persist()
    until_a_change(solo, A2)
    assert solo.leader.change is not None
    assert solo.leader.change.number != former.change
    solo.feed(late(former.change))
    assert solo.leader.change is not None
    assert solo.leader.configuration == CONFIGURATION


def test_S6_eviction_that_would_violate_copies_min_is_not_made() -> None:
    """A failed replica stays in the in-sync set if evicting it would leave too few copies."""
    world = SimulatedCluster(THREE, copies_min=2)
    world.elect("a1")
    world.crash("a2")
    world.crash("a3")
    world.run(10_000)
    world.propose("a1")
    world.run(1_000)
    assert world.etcd.configuration_revision == 5
    assert world.checker.last_committed == 1
    world.restart("a3")
    world.run_until(lambda: world.checker.last_committed == 2)


def test_S6_admission_needs_an_ack_of_epoch_start_in_the_current_epoch() -> None:
    """A replica joins the in-sync set only after acknowledging the current leader's first entry."""
    solo = leading_a_pair()
    for _ in range(20):
        solo.tick(50)
        solo.receive(A3, Ack(9, solo.leader.round, 1))
        solo.acked(A2, A3, index=0)
    assert solo.leader.peers["a3"].caught_up
    assert solo.leader.change is None
    (change,) = until_a_change(solo, A2, A3)
    assert change.configuration == CONFIGURATION


def test_S6_lost_disk_is_evicted_and_its_replacement_admitted() -> None:
    world = SimulatedCluster(THREE)
    world.elect("a1")
    world.propose("a1")
    world.settle()
    world.crash("a3")
    world.lose_disk("a3")
    world.restart("a3")
    world.run(10_000)
    assert world.etcd.configuration.active_set == {A1, A2, ReplicaId("a3", "da3'")}
    assert [event.split()[0] for event in events(world.nodes["a1"], "set-change")] == [
        "started:",
        "completed:",
        "started:",
        "completed:",
    ]


def test_S6_eviction_respects_copies_min_and_admission_replaces_the_nodes_old_disk() -> None:
    """Eviction keeps the minimum number of copies, and a node's new disk replaces its old one.

    Copies are counted over both sites.
    """
    assert without_replicas(CONFIGURATION, set()) is None
    assert without_replicas(CONFIGURATION, {A2, A3}) is None
    assert without_replicas(CONFIGURATION, {A2}) == CONFIGURATION.with_set("a", {A1, A3})
    two = replace(TWO_SITES, copies_min=3)
    assert without_replicas(two, {A2}) == two.with_set("a", {A1})
    assert without_replicas(two, {A2, B1, B2}) is None
    assert without_replicas(two, {B1, B2}) is None
    assert with_replica(CONFIGURATION, "a", A2) is None
    new = ReplicaId("a2", "another")  # takes the place of its node's former disk
    assert with_replica(CONFIGURATION, "a", new) == CONFIGURATION.with_set("a", {A1, new, A3})


def test_S6_new_disk_is_not_admitted_before_the_nodes_old_disk_times_out() -> None:
    """A node's replacement disk cannot join the in-sync set while its old disk awaits eviction.

    The old disk still has a vote, and no node may have two.
    """
    solo = serving()
    solo.acked(A2)
    for _ in range(solo.state.timings.eviction_ms // 50 - 1):
        solo.acked(A2, ReplicaId("a3", "another"))
        assert not changes_requested(solo.tick(50))
    (evict,) = until_a_change(solo, A2)
    assert evict.configuration == PAIR


def test_S6_leader_skips_a_replica_whose_admission_would_leave_no_live_quorum() -> None:
    """The leader does not add a replica to the in-sync set if commits would then be impossible.

    b2, the only standby member, lost its disk. Admitting b1 first would have no quorum.
    """
    old, new = ReplicaId("b2", "old"), ReplicaId("b2", "new")
    counting = Configuration("cluster", "a", {"a": frozenset({A1}), "b": frozenset({old})}, 2)
    solo = ReplicaHarness.of_two_sites(configuration=counting)
    solo.win(10)
    solo.persist()
    solo.tick(solo.state.timings.suspicion_ms)  # nobody says that its disk was rolled back (D5)
    solo.persist()  # its EpochStart
    requests: list[ChangeConfiguration] = []
    while not requests:
        requests += (
            changes_requested(solo.acked(B1))
            + changes_requested(solo.acked(new))
            + changes_requested(solo.tick(20))
        )
    assert requests[0].configuration.in_sync["b"] == {new}


# -- two sites ----------------------------------------------------------------------------------


def test_X1_a_commit_needs_a_majority_of_both_sites() -> None:
    world = SimulatedCluster({"a": ["a1", "a2"], "b": ["b1", "b2"]})
    world.elect("a1")
    world.slow_disks = {"b2"}
    world.propose("a1")
    world.settle()
    assert world.checker.last_committed == 1
    world.slow_disks.clear()
    world.settle()
    assert world.checker.last_committed == 2


def test_X3_isolated_old_leader_commits_nothing_after_a_site_failover() -> None:
    """After a site failover, the cut-off old leader cannot commit, and steps down on reconnecting.

    E5: site b becomes active. The old leader is not notified, but its peers are fenced.
    """
    world = SimulatedCluster({"a": ["a1", "a2"], "b": ["b1", "b2"]})
    world.elect("a1")
    world.propose("a1")
    world.settle()
    sets = world.etcd.configuration.in_sync
    world.reconfigure(Configuration("cluster", "b", sets, 2))
    for name in ("a1", "a2"):
        world.etcd_cut.add(name)
        world.isolate(name)
    world.run_until(lambda: world.serving() in (["a1", "b1"], ["a1", "b2"]), 10_000)
    world.cut.clear()
    world.propose("a1")
    world.run(100)
    assert world.serving() in (["b1"], ["b2"])
    assert world.nodes["a1"].abandoned == 1
    assert b"p2" not in payloads(world.checker.committed.values())
    assert world.checker.last_committed == 3


def test_S6_partitioned_leader_does_not_evict_its_peers_one_by_one() -> None:
    """A leader evicts a silent peer only while it still hears from another one.

    a3 times out just before a2. If evicted, a healthy a3 could no longer campaign.
    """
    solo = serving()
    solo.acked(A3)
    solo.tick(200)
    solo.acked(A2)
    quiet_from = solo.now
    while solo.now < quiet_from + solo.state.timings.eviction_ms - 50:
        assert not changes_requested(solo.tick(50))
    assert solo.leader.change is None
    solo.acked(A2)
    solo.tick(50)
    assert solo.leader.change is not None  # a2 answers: now a3 alone is gone
    assert solo.leader.change.target == PAIR
