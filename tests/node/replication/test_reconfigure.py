"""Changing the in-sync sets: joint, covered, guarded, certain (S1 to S6, E4), and two sites."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from msgspec.structs import replace

from coordinator.configuration import Configuration, ReplicaId
from coordinator.election_messages import (
    ChangeConfiguration,
    ConfigurationSeen,
    GuardFailed,
    GuardPassed,
    GuardUnknown,
    Resign,
)
from node.replication.interface import Output
from node.replication.membership import admitting, evicting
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
    Solo,
    serving,
    until,
    won,
)
from tests.node.replication.world import World, events, payloads

PAIR = Configuration("cluster", "a", {"a": frozenset({A1, A2})}, 2)
THREE = {"a": ["a1", "a2", "a3"]}


def asked(output: Output) -> list[ChangeConfiguration]:
    return [ask for ask in output.ask_registry if isinstance(ask, ChangeConfiguration)]


def leading_without_a3() -> Solo:
    """a1 serves; a2 is there, a3 never was; everybody has been told everything committed."""
    solo = serving()
    for _ in range(20):
        solo.tick(50)
        solo.acked(A2)
    return solo


def until_a_change(
    solo: Solo, *peers: ReplicaId, index: int | None = None
) -> list[ChangeConfiguration]:
    """Let time pass, in which these peers answer, until a change begins. Returns what was asked of
    etcd by then."""
    requests: list[ChangeConfiguration] = []
    for _ in until(lambda: solo.leader.change is not None):
        solo.acked(*peers, index=index)
        requests += asked(solo.tick(50))
    return requests


def test_S6_evict_only_after_silence_longer_than_the_eviction_time() -> None:
    solo = serving()
    begun = solo.now
    (change,) = until_a_change(solo, A2)
    assert 0 < solo.now - begun - solo.state.timings.eviction_ms < 150
    assert change.configuration == PAIR


def test_E4_the_transaction_names_the_epoch_and_the_configuration_it_replaces() -> None:
    (change,) = until_a_change(leading_without_a3(), A2)
    assert (change.epoch, change.revision) == (10, REVISION)


def leading_a_pair() -> Solo:
    """a1 has won epoch 10 in a set of a1 and a2."""
    solo = won(configuration=PAIR)
    solo.hear(A2, Promise(10, 0, 0, 0))
    solo.persist()
    return solo


@pytest.mark.parametrize("etcd", ["silent", "unknown", "passed"])
@pytest.mark.parametrize("admit", [False, True])
def test_S1_an_index_needs_both_write_quorums_while_a_set_changes(admit: bool, etcd: str) -> None:
    """Between {a1 a2} and {a1 a2 a3}: two of two, and two of three, from the beginning on. Once a3
    is out, it does not help to commit any more."""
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


def covering_for_a2() -> Solo:
    """a1 and a3 have committed 3 entries, a2 has one of them, and a3 has fallen silent: it cannot
    be evicted yet, and etcd has not been asked."""
    solo = serving(b"x", b"x")
    solo.persist()
    solo.acked(A3)
    assert solo.state.commit == 3
    assert not until_a_change(solo, A2, index=1)
    assert solo.leader.change is not None
    assert solo.leader.change.phase == "covering"
    return solo


def test_S2_the_transaction_waits_until_the_new_quorum_has_all_that_is_committed() -> None:
    solo = covering_for_a2()
    assert not asked(solo.acked(A2, index=2))
    assert asked(solo.acked(A2))


def test_S2_the_own_disk_must_have_it_too() -> None:
    """a2 and a3 have committed what the leader has not synced; then a3 falls silent."""
    solo = serving(b"x")
    solo.acked(A2, A3)
    assert solo.state.commit == 2
    assert not until_a_change(solo, A2)
    assert asked(solo.persist())


def test_S2_epoch_start_must_be_durable_on_the_new_quorum() -> None:
    """Nothing is committed yet in this epoch: EpochStart carries what the older epochs left."""
    solo = Solo()
    solo.lead(10)
    solo.persist()
    assert not until_a_change(solo, A2, index=0)
    assert asked(solo.acked(A2))


def test_S4_a_failed_guard_ends_the_leadership_and_gives_the_key_back() -> None:
    solo = leading_without_a3()
    (change,) = until_a_change(solo, A2)
    out = solo.feed(GuardFailed(change.change))
    assert solo.replica.role.role == "follower"
    assert out.abandon
    assert out.ask_registry == [Resign(10)]


def test_S4_unknown_stays_joint_and_sends_the_same_again_until_it_is_certain() -> None:
    """A read of the old value proves nothing, nor is it given up when the member returns."""
    solo = leading_without_a3()
    (change,) = until_a_change(solo, A2)
    solo.feed(GuardUnknown(change.change))
    solo.feed(ConfigurationSeen(CONFIGURATION, REVISION))
    requests: list[ChangeConfiguration] = []
    for _ in range(100):
        solo.acked(A2, A3)
        requests += asked(solo.tick(50))
        solo.feed(GuardUnknown(change.change))
        assert solo.leader.change is not None
        assert (solo.leader.change.phase, solo.leader.change.target) == ("sent", PAIR)
    assert len(requests) > 3
    assert all(str(request) == str(change) for request in requests)


def test_S4_a_change_that_was_never_sent_may_be_given_up() -> None:
    solo = covering_for_a2()
    for _ in range(40):
        solo.acked(A2, index=1)
        solo.acked(A3)
        assert not asked(solo.tick(50))
    assert solo.leader.change is None
    assert "abandoned" in [o for o in solo.outputs if o.events][-1].events[-1].detail


def test_S4_seeing_what_the_change_would_make_proves_nothing() -> None:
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
def test_S4_what_somebody_else_has_made_ends_the_leadership(sent: bool) -> None:
    """What was never sent is such a thing, too."""
    solo = leading_without_a3() if sent else covering_for_a2()
    if sent:
        until_a_change(solo, A2)
    other = Configuration("cluster", "a", {"a": frozenset({A1, A3})}, 2) if sent else PAIR
    solo.feed(ConfigurationSeen(other, 11))
    assert solo.replica.role.role == "follower"


@pytest.mark.parametrize("late", [lambda number: GuardPassed(number, 9), GuardFailed])
def test_S4_an_answer_to_a_change_of_a_former_leadership_is_not_taken_for_the_present_one(
    late: Callable[[int], GuardPassed | GuardFailed],
) -> None:
    solo = leading_without_a3()
    (former,) = until_a_change(solo, A2)
    solo.hear(A2, Refuse(10, 11, REVISION))
    solo.win(12)
    solo.persist()
    solo.hear(A2, Promise(12, 10, 1, 1))
    solo.persist()
    until_a_change(solo, A2)
    assert solo.leader.change is not None
    assert solo.leader.change.number != former.change
    solo.feed(late(former.change))
    assert solo.leader.change is not None
    assert solo.leader.configuration == CONFIGURATION


def test_S6_two_silent_of_three_are_not_evicted_with_copies_min_2() -> None:
    world = World(THREE, copies_min=2)
    world.elect("a1")
    world.crash("a2")
    world.crash("a3")
    world.run(10_000)
    world.propose("a1")
    world.run(1_000)
    assert world.registry.configuration_revision == 5
    assert world.witness.last_committed == 1
    world.restart("a3")
    world.run_until(lambda: world.witness.last_committed == 2)


def test_S6_an_admission_needs_an_acknowledgement_of_this_epoch() -> None:
    """What a replica had in an older epoch does not count for the present one, and all that is
    known to be committed is of older epochs: it must have EpochStart."""
    solo = leading_a_pair()
    for _ in range(20):
        solo.tick(50)
        solo.hear(A3, Ack(9, solo.leader.round, 1))
        solo.acked(A2, A3, index=0)
    assert solo.leader.peers["a3"].close
    assert solo.leader.change is None
    (change,) = until_a_change(solo, A2, A3)
    assert change.configuration == CONFIGURATION


def test_S6_a_lost_disk_is_replaced_one_replica_for_another() -> None:
    world = World(THREE)
    world.elect("a1")
    world.propose("a1")
    world.settle()
    world.crash("a3")
    world.lose_disk("a3")
    world.restart("a3")
    world.run(10_000)
    assert world.registry.configuration.active_set == {A1, A2, ReplicaId("a3", "da3'")}
    assert [event.split()[0] for event in events(world.nodes["a1"], "set-change")] == [
        "started:",
        "completed:",
        "started:",
        "completed:",
    ]


def test_S6_who_is_evicted_and_who_admitted() -> None:
    """Copies are counted over both sites."""
    assert evicting(CONFIGURATION, set()) is None
    assert evicting(CONFIGURATION, {A2, A3}) is None
    assert evicting(CONFIGURATION, {A2}) == CONFIGURATION.with_set("a", {A1, A3})
    two = replace(TWO_SITES, copies_min=3)
    assert evicting(two, {A2}) == two.with_set("a", {A1})
    assert evicting(two, {A2, B1, B2}) is None
    assert evicting(two, {B1, B2}) is None
    assert admitting(CONFIGURATION, "a", A2) is None
    new = ReplicaId("a2", "another")  # takes the place of its node's former disk
    assert admitting(CONFIGURATION, "a", new) == CONFIGURATION.with_set("a", {A1, new, A3})


def test_S6_another_disk_waits_until_the_former_one_may_be_given_up() -> None:
    """Until then nobody is admitted: the former disk has a vote, and no node has two."""
    solo = serving()
    solo.acked(A2)
    for _ in range(solo.state.timings.eviction_ms // 50 - 1):
        solo.acked(A2, ReplicaId("a3", "another"))
        assert not asked(solo.tick(50))
    (evict,) = until_a_change(solo, A2)
    assert evict.configuration == PAIR


def test_S6_who_could_never_be_covered_does_not_keep_another_out() -> None:
    """Only b2 counts beside a1, and has lost its disk: with b1 there would be no quorum, either."""
    old, new = ReplicaId("b2", "old"), ReplicaId("b2", "new")
    counting = Configuration("cluster", "a", {"a": frozenset({A1}), "b": frozenset({old})}, 2)
    solo = Solo.of_two_sites(configuration=counting)
    solo.win(10)
    solo.persist()
    solo.tick(solo.state.timings.suspicion_ms)  # nobody says that its disk was rolled back (D5)
    solo.persist()  # its EpochStart
    requests: list[ChangeConfiguration] = []
    while not requests:
        requests += asked(solo.acked(B1)) + asked(solo.acked(new)) + asked(solo.tick(20))
    assert requests[0].configuration.in_sync["b"] == {new}


# -- two sites ----------------------------------------------------------------------------------


def test_X1_a_commit_needs_a_majority_of_both_sites() -> None:
    world = World({"a": ["a1", "a2"], "b": ["b1", "b2"]})
    world.elect("a1")
    world.slow_disks = {"b2"}
    world.propose("a1")
    world.settle()
    assert world.witness.last_committed == 1
    world.slow_disks.clear()
    world.settle()
    assert world.witness.last_committed == 2


def test_X3_after_a_switch_the_old_leader_commits_nothing_behind_anybodys_back() -> None:
    """E5: the active site moves to b; the old leader hears nothing of it, but is fenced."""
    world = World({"a": ["a1", "a2"], "b": ["b1", "b2"]})
    world.elect("a1")
    world.propose("a1")
    world.settle()
    sets = world.registry.configuration.in_sync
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
    assert b"p2" not in payloads(world.witness.committed.values())
    assert world.witness.last_committed == 3


def test_S6_a_leader_that_is_cut_off_does_not_evict_its_peers_one_by_one() -> None:
    """a3 is heard last, a little before a2. Without a3 the set would be a1 and a2, who has not
    answered for long, either: a3, if only it is well, could not campaign any more."""
    solo = serving()
    solo.acked(A3)
    solo.tick(200)
    solo.acked(A2)
    quiet_from = solo.now
    while solo.now < quiet_from + solo.state.timings.eviction_ms - 50:
        assert not asked(solo.tick(50))
    assert solo.leader.change is None
    solo.acked(A2)
    solo.tick(50)
    assert solo.leader.change is not None  # a2 answers: now a3 alone is gone
    assert solo.leader.change.target == PAIR
