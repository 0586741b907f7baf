"""Two sites: planned switchover (H2, E5), and eviction and readmission of a site (X2, S5, S6)."""

from itertools import permutations

import pytest
from msgspec.structs import replace

from coordinator.election.messages import (
    Campaign,
    ChangeConfiguration,
    ConfigurationSeen,
    GuardFailed,
    GuardUnknown,
    LeaderSeen,
)
from node.replication.interface import NotProposed, Output, Proposed, Received, SwitchRequested
from node.replication.messages import Handover
from tests.node.replication.solo import (
    A1,
    A2,
    B1,
    B2,
    REVISION,
    TWO_SITES,
    ReplicaHarness,
    sent,
    until,
)
from tests.node.replication.world import SimulatedCluster, events, payloads

RENEWED = {"a": ["a1", "a2", "a3"], "b": ["b1", "b2", "b3"]}


def switches(output: Output) -> list[ChangeConfiguration]:
    """Return the site switchover requests that a replica's output sends to etcd."""
    changes = (ask for ask in output.etcd_requests if isinstance(ask, ChangeConfiguration))
    return [ask for ask in changes if ask.switches]


def in_two_sites(*payloads: bytes) -> ReplicaHarness:
    """A two-site leader with caught-up peers that has just received these proposals."""
    solo = ReplicaHarness.of_two_sites()
    solo.serve(10)
    solo.feed(Proposed(1, b"x"))
    solo.persist()
    solo.acked(A2, B1, B2)
    for payload in payloads:
        solo.feed(Proposed(2, payload))
    return solo


def serving_without_b2() -> ReplicaHarness:
    """A serving two-site leader for which b2 is not a member."""
    solo = ReplicaHarness.of_two_sites(configuration=TWO_SITES.with_set("b", {B1}))
    solo.serve(10)
    return solo


def commit_one(solo: ReplicaHarness, b2: int) -> None:
    """Commit one entry, let b2 acknowledge index `b2`, and advance 50 ms."""
    solo.leader.propose(9, b"x", solo.now)
    solo.persist()
    solo.acked(A2, B1)
    solo.acked(B2, index=b2)
    solo.tick(50)


def switchover_in_flight() -> tuple[ReplicaHarness, ChangeConfiguration]:
    """A leader that has sent its switchover transaction, and that request."""
    solo = in_two_sites()
    (ask,) = switches(solo.feed(SwitchRequested("b")))
    return solo, ask


# -- H2: the leader ------------------------------------------------------------------------------


def test_H2_switchover_waits_until_all_entries_are_committed_and_on_the_target() -> None:
    """A site switchover waits until the next leader has every entry, so nothing is lost."""
    solo = in_two_sites(b"y")
    assert not switches(solo.feed(SwitchRequested("b")))
    solo.persist()
    assert not switches(solo.acked(B1))  # not committed in b
    assert not switches(solo.acked(B2))  # not committed in a
    assert switches(solo.acked(A2))
    assert solo.state.commit == 3


def test_H2_switchover_waits_for_an_ack_from_the_node_chosen_as_next_leader() -> None:
    """A site switchover waits until the chosen next leader has acknowledged the last entry.

    The other two replicas in site b are enough to commit, but not to switch over.
    """
    world = SimulatedCluster(RENEWED)
    world.elect("a1")
    world.slow_disks = {"b1"}
    world.propose("a1")
    world.step("a1", SwitchRequested("b"))
    move = world.leading("a1").move
    assert move is not None
    target = move.target.node
    world.slow_disks = {target}
    world.settle()
    assert world.checker.last_committed == 2
    assert move.phase == "draining"
    assert not world.select(kind=Handover)
    world.slow_disks.clear()
    world.settle()
    assert world.etcd.configuration.active_site == "b"


def test_H2_switchover_notifies_the_target_and_sends_a_guarded_transaction() -> None:
    """A site switchover tells the next leader, then changes etcd by compare-and-swap.

    The transaction compares the epoch and revision, and changes only the active site.
    """
    out = in_two_sites().feed(SwitchRequested("b"))
    assert sent(out, Handover, "b1") == [Handover(10)]
    (ask,) = switches(out)
    assert (ask.epoch, ask.revision) == (10, REVISION)
    assert ask.configuration == replace(TWO_SITES, active_site="b")


def test_H2_proposals_pause_during_a_switchover_and_resume_if_etcd_rejects_it() -> None:
    solo, ask = switchover_in_flight()
    assert not solo.replica.accepting
    assert solo.feed(Proposed(5, b"z")).responses == [NotProposed(5, "a1")]
    out = solo.feed(GuardFailed(ask.change))
    assert solo.replica.accepting
    assert solo.replica.serving
    assert "rejected the switchover" in out.events[-1].detail


def test_H2_switchover_is_aborted_if_draining_times_out() -> None:
    """A site switchover is cancelled if pending writes do not replicate in time."""
    solo = in_two_sites(b"y")
    solo.feed(SwitchRequested("b"))
    solo.tick(solo.state.timings.handover_ms - 10)
    assert not solo.replica.accepting
    solo.tick(20)
    assert solo.replica.accepting
    solo.persist()
    assert not any(switches(solo.acked(peer)) for peer in (A2, B1, B2))


def test_H2_leader_resumes_one_etcd_deadline_after_a_switchover_with_unknown_outcome() -> None:
    """If etcd does not answer a switchover in time, the leader accepts payments again.

    A later response has no effect.
    """
    solo, ask = switchover_in_flight()
    solo.feed(GuardUnknown(ask.change))
    solo.tick(solo.state.timings.etcd_deadline_ms - 10)
    assert not solo.replica.accepting
    solo.tick(20)
    assert solo.replica.accepting
    solo.feed(GuardFailed(ask.change))
    assert solo.replica.accepting


@pytest.mark.parametrize("news", ["key", "configuration"])
def test_H2_leader_steps_down_if_its_timed_out_switchover_commits_late(news: str) -> None:
    solo, ask = switchover_in_flight()
    solo.feed(GuardUnknown(ask.change))
    solo.tick(solo.state.timings.etcd_deadline_ms + 10)
    solo.feed(Proposed(5, b"z"))
    seen = LeaderSeen(0, "", "", 11) if news == "key" else ConfigurationSeen(ask.configuration, 11)
    out = solo.feed(seen)
    assert solo.replica.role.role == "follower"
    assert out.abandon


def test_H2_switchover_is_refused_if_the_standby_site_is_not_in_sync() -> None:
    """A site switchover is refused if the standby site has too few in-sync replicas.

    Site b has one member, whose majority is below copies_min.
    """
    world = SimulatedCluster({"a": ["a1", "a2", "a3"], "b": ["b1"]})
    world.elect("a1")
    world.step("a1", SwitchRequested("b"))
    assert world.replica("a1").accepting
    assert "site b is not in sync" in events(world.nodes["a1"], "switch")[-1]


def test_H2_switchover_is_refused_during_startup_a_transfer_or_a_membership_change() -> None:
    """No site switchover starts during leader startup, a handover or a membership change."""
    world = SimulatedCluster(RENEWED)
    world.elect("a1")
    world.etcd_down = True
    world.crash("a3")
    world.run(2_500)
    assert world.leading("a1").change is not None
    world.step("a1", SwitchRequested("b"))
    assert "membership change is in progress" in events(world.nodes["a1"], "switch")[-1]
    solo, _ = switchover_in_flight()
    out = solo.feed(SwitchRequested("b"))
    assert not switches(out)
    assert "already in progress" in out.events[-1].detail
    early = ReplicaHarness.of_two_sites()
    early.lead(10)
    assert "still starting" in early.feed(SwitchRequested("b")).events[-1].detail


def test_H2_membership_change_does_not_start_during_a_switchover() -> None:
    """The leader does not evict a failed replica while a site switchover is in progress.

    Both would compare the same revision, and the second would depose the leader.
    """
    world = SimulatedCluster(RENEWED)
    world.elect("a1")
    world.crash("a3")
    world.run(1_400)
    world.etcd_down = True
    world.step("a1", SwitchRequested("b"))
    world.run(700)
    assert world.leading("a1").move is not None
    assert world.leading("a1").change is None


# -- H2: the target ------------------------------------------------------------------------------


@pytest.mark.parametrize("order", list(permutations(range(3))))
def test_H2_target_campaigns_only_after_the_handover_site_change_and_key_deletion(
    order: tuple[int, ...],
) -> None:
    """The next leader starts its election only after all three signals of a site switchover.

    The three notifications may arrive in any order.
    """
    solo = ReplicaHarness.of_two_sites(me=B1)
    solo.follow(10)
    news = (
        Received(A1, Handover(10)),
        ConfigurationSeen(replace(TWO_SITES, active_site="b"), 11),
        LeaderSeen(0, "", "", 11),
    )
    *before, last = (news[number] for number in order)
    assert not any(solo.feed(each).etcd_requests for each in before)
    assert not solo.tick(10).etcd_requests
    (ask,) = solo.feed(last).etcd_requests
    assert isinstance(ask, Campaign)
    assert (ask.suspected, ask.configuration_revision) == (0, 11)


def test_H2_other_standby_replicas_delay_their_campaign_during_a_switchover() -> None:
    """During a site switchover, other replicas let the chosen successor win the election."""
    solo = ReplicaHarness.of_two_sites(me=B2)
    solo.follow(10)
    solo.feed(ConfigurationSeen(replace(TWO_SITES, active_site="b"), 11))
    assert not solo.feed(LeaderSeen(0, "", "", 11)).etcd_requests
    assert not solo.tick(10).etcd_requests


def test_H2_switchover_and_failback_commit_every_proposal() -> None:
    world = SimulatedCluster(RENEWED)
    world.elect("a1")
    world.propose("a1")
    world.step("a1", SwitchRequested("b"))
    world.run_until(lambda: world.serving() != ["a1"] and len(world.serving()) == 1, 300)
    (there,) = world.serving()
    assert there[0] == "b"
    world.propose(there)
    world.settle()
    world.step(there, SwitchRequested("a"))
    world.run_until(lambda: world.serving() != [there] and len(world.serving()) == 1, 300)
    assert world.serving()[0][0] == "a"
    assert [p for p in payloads(world.checker.committed.values()) if p] == [b"p1", b"p2"]


# -- X2, S6: the standby -------------------------------------------------------------------------


def test_X2_unreachable_standby_site_is_evicted_at_once_and_readmitted_node_by_node() -> None:
    """An unreachable standby site is evicted in one step; its nodes later rejoin one at a time."""
    world = SimulatedCluster(RENEWED)
    world.elect("a1")
    for name in RENEWED["b"]:
        world.isolate(name)
    world.propose("a1")
    world.run(world.timings.eviction_ms - 100)
    assert world.checker.last_committed == 1
    world.run(600)
    assert world.checker.last_committed == 2
    assert world.etcd.configuration.in_sync["b"] == frozenset()
    assert any("degraded" in told for told in events(world.nodes["a1"], "alarm"))
    world.step("a1", SwitchRequested("b"))
    assert "not in sync" in events(world.nodes["a1"], "switch")[-1]
    assert world.plan_switch("b") is None
    world.cut.clear()
    revision = world.etcd.configuration_revision
    world.run_until(lambda: len(world.etcd.configuration.in_sync["b"]) == 3, 3_000)
    assert world.etcd.configuration_revision == revision + 3
    assert world.serving() == ["a1"]


def test_replication_events_carry_machine_readable_facts() -> None:
    """Eviction, alarm and election events carry key-value details, such as the count or cause."""
    world = SimulatedCluster(RENEWED)
    world.elect("a1")
    for name in RENEWED["b"]:
        world.isolate(name)
    world.run(2_000)
    world.crash("a1", refuse=True)
    world.run_until(lambda: bool({"a2", "a3"} & set(world.serving())))
    assert world.etcd.leader is not None
    facts = {
        (event.kind, *fact)
        for node in world.nodes.values()
        for event in node.events
        for fact in event.facts.items()
    }
    assert facts >= {
        ("set-change", "evicted", 3),
        ("alarm", "mode", "degraded"),
        ("campaign", "cause", "refused"),
        ("serving", "epoch", world.etcd.leader.epoch),
    }


def test_S6_replica_slightly_behind_the_commit_index_is_admitted_under_load() -> None:
    """A replica that trails the leader only slightly under load may join the in-sync set.

    b2 always lags by two entries (100 ms), which is close enough for admission.
    """
    solo = serving_without_b2()
    for _ in until(lambda: solo.leader.change is not None):
        commit_one(solo, solo.state.log.last_index - 1)
        assert solo.leader.peers["b2"].match < solo.state.commit
    assert solo.leader.change is not None
    assert solo.leader.change.target == TWO_SITES


def test_S6_persistently_lagging_replica_is_not_admitted() -> None:
    """A replica that stays far behind the leader is not added to the in-sync set.

    b2 always lags by eight entries (400 ms).
    """
    solo = serving_without_b2()
    for _ in range(100):
        commit_one(solo, max(0, solo.state.log.last_index - 7))
    assert solo.leader.change is None
    assert not solo.leader.peers["b2"].caught_up


def test_S6_replica_stops_being_caught_up_when_its_progress_stalls() -> None:
    """A replica that stops making progress no longer qualifies to join the in-sync set."""
    solo = serving_without_b2()
    for _ in until(lambda: solo.leader.change is not None):
        commit_one(solo, solo.state.log.last_index)
    reached = solo.leader.peers["b2"].match
    assert solo.leader.peers["b2"].caught_up
    for _ in range(8):
        commit_one(solo, reached)
    assert not solo.leader.peers["b2"].caught_up


def test_S5_new_leader_evicts_the_failed_site_and_serves_after_a_failover() -> None:
    world = SimulatedCluster(RENEWED)
    world.elect("a1")
    world.propose("a1")
    world.settle()
    for name in RENEWED["a"]:
        world.crash(name)
    planned = world.plan_switch("b")
    assert planned is not None
    world.switch(planned)
    world.run_until(lambda: bool(world.serving()), 4_000)
    configuration = world.etcd.configuration
    assert configuration.active_site == "b"
    assert configuration.in_sync["a"] == frozenset()
    assert b"p1" in payloads(world.checker.committed.values())


def test_X3_uncommitted_entry_of_a_partitioned_site_is_discarded_after_failover() -> None:
    """A write made in a cut-off site never commits, and is erased when that site rejoins.

    Site a is isolated but still running, and can commit nothing without site b.
    """
    world = SimulatedCluster(RENEWED)
    world.elect("a1")
    world.propose("a1")
    world.settle()
    for name in RENEWED["a"]:
        for other in RENEWED["b"]:
            world.cut |= {(name, other), (other, name)}
        world.etcd_cut.add(name)
    world.propose("a1", b"never")
    planned = world.plan_switch("b")
    assert planned is not None
    world.switch(planned)
    world.run(3_000)
    assert b"never" not in payloads(world.checker.committed.values())
    world.heal()
    world.run(3_000)
    assert world.serving()[0][0] == "b"
    assert len(world.etcd.configuration.in_sync["a"]) == 3
    assert b"never" not in payloads(world.nodes["a1"].disk.entries)


# -- copies --------------------------------------------------------------------------------------


def test_S6_leader_reports_no_quorum_if_commits_would_reach_fewer_disks_than_copies_min() -> None:
    """The leader reports that it cannot commit if too few disks would store each payment.

    This occurs after a forced failover with one survivor, until a second has caught up.
    """
    one = replace(TWO_SITES, in_sync={"a": frozenset({A1}), "b": frozenset()})
    solo = ReplicaHarness.of_two_sites(configuration=one)
    solo.serve(10, acks=False)
    assert "copies_min 2" in solo.leader.missing_quorum(solo.now)
    solo.leader.configuration = replace(one, copies_min=1)
    assert solo.leader.missing_quorum(solo.now) == ""
    solo.persist()
    solo.tick(10_000)
    solo.leader.configuration = TWO_SITES
    assert solo.leader.missing_quorum(solo.now) == (
        "no write quorum: in sync a {a1 a2}, b {b1 b2}, answering a1, copies_min 2"
    )


def test_H1_request_to_take_over_is_repeated_with_every_heartbeat() -> None:
    solo = in_two_sites()
    solo.feed(SwitchRequested("b"))
    heartbeat_ms = solo.replica.state.timings.heartbeat_ms
    assert not sent(solo.tick(heartbeat_ms / 2), Handover, "b1")
    assert sent(solo.tick(heartbeat_ms), Handover, "b1") == [Handover(10)]
