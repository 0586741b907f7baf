"""The invariant checker detects each deliberately introduced protocol violation."""

from collections.abc import Callable

import pytest
from msgspec.structs import replace

from coordinator.configuration import Configuration
from coordinator.election.messages import ChangeConfiguration
from loadtest.verification.simulator.invariants import InvariantChecker, Violation
from node.replication.interface import Fenced, Output, Proposed, ReadReady
from node.replication.leader import Leader
from node.replication.log import Entry
from node.replication.messages import Ack, Append, Mismatch, Offer, Promise
from tests.node.replication.solo import A1, A2, A3, ReplicaHarness, append, chain
from tests.node.replication.world import Disk, SimulatedCluster


def checker_with_commits(*epochs: int) -> InvariantChecker:
    """A checker that has seen entries of these epochs committed."""
    checker = InvariantChecker()
    for entry in chain(*epochs):
        checker.committed[entry.index], checker.committed_by[entry.index] = entry, entry.epoch
    return checker


def step(
    checker: InvariantChecker, solo: ReplicaHarness, *applied: Entry, name: str = "a1"
) -> None:
    """Report a replica step that applied these entries to the checker."""
    checker.check_step(name, 1, solo.replica, (), Output(apply=list(applied)))


OWN = chain(3, 3, 3)
ALL = Configuration("c", "a", {"a": frozenset({A1, A2, A3})}, 2)
TWO = replace(ALL, in_sync={"a": frozenset({A1, A3})}, copies_min=1)
GOOD = Offer(5, 2, 3, OWN[1].hash)


# Committed are the three entries of `OWN`.
@pytest.mark.parametrize(
    ("words", "see"),
    [
        ("D3", lambda w: w.check_message(A2, Promise(7, 0, 0, 0), 6, ())),
        ("D3", lambda w: w.check_message(A2, Ack(7, 1, 0), 6, ())),
        ("D3", lambda w: w.check_message(A2, Mismatch(7, 1, 0), 6, ())),
        ("D3", lambda w: w.check_message(A2, Promise(7, 3, 2, 0), 7, OWN[:1])),
        ("D3", lambda w: w.check_fence(A2, Fenced(1, Promise(9, 0, 0, 0)), 6, ())),
        ("M1", lambda w: w.check_message(A2, Ack(7, 1, 2), 7, OWN)),
        ("does not have it", lambda w: w.check_prune(A2, 3, {A2: OWN, A3: OWN[:2]})),
        ("does not have it", lambda w: w.check_prune(A2, 3, {A2: OWN, A3: chain(3, 3, 2)})),
        ("not committed", lambda w: w.check_prune(A2, 4, {A2: chain(3, 3, 3, 3)})),
        (
            "not what was",
            lambda w: w.check_snapshot_install(A2, 5, replace(GOOD, hash=b""), Disk("da2")),
        ),
        ("its promise", lambda w: w.check_snapshot_install(A2, 5, GOOD, Disk("da2", promised=6))),
        ("drop 3", lambda w: w.check_snapshot_install(A2, 5, GOOD, Disk("da2", entries=list(OWN)))),
        ("X4: 2", lambda w: w.check_promotion({OWN[0].hash}, OWN[2:], 9)),
        (
            "write quorum: a1 commits 3, which is on a1/da1 only",
            lambda w: w.check_commit_quorum(
                "a1", 3, ALL, {A1: OWN, A2: OWN[:1], A3: chain(3, 3, 4)}
            ),
        ),
        (
            "the sets change at 3",
            lambda w: w.check_configuration(TWO, {A1: OWN, A2: OWN, A3: OWN[:1]}),
        ),
        (
            "T4: a1 leads 7, promised on a1/",
            lambda w: w.check_takeover_quorum("a1", 7, ALL, {A1: 7, A2: 6, A3: 3}),
        ),
        (
            "S2: a1 asks for new sets, and has 3 on a1/da1 a2/da2",
            lambda w: w.check_change_request(
                "a1", 3, OWN[2].hash, ChangeConfiguration(1, 7, 4, TWO), {A1: OWN, A2: OWN, A3: ()}
            ),
        ),
        ("C1: t0000 got a response for 4", lambda w: w.check_response("t0000", 4)),
    ],
)
def test_invariant_checker_detects_each_durability_and_quorum_violation(
    words: str, see: Callable[[InvariantChecker], None]
) -> None:
    """The safety checker raises `Violation` for each example of a durability or quorum breach.

    The stateful tests cover the opposite case: no false alarms in correct runs.
    """
    with pytest.raises(Violation, match=words):
        see(checker_with_commits(3, 3, 3))


def test_invariant_checker_detects_two_entries_applied_at_one_index() -> None:
    """The safety checker fails if a replica applies an entry other than the committed one.

    It also detects a follower that applies an entry which no leader committed.
    """
    checker, solo = checker_with_commits(3), ReplicaHarness()
    with pytest.raises(Violation, match="agreement"):
        step(checker, solo, chain(4)[0])
    with pytest.raises(Violation, match="which no leader committed"):
        step(InvariantChecker(), solo, chain(4)[0])


def test_invariant_checker_detects_a_leader_that_lacks_a_committed_entry() -> None:
    """The safety checker fails if a leader lacks an entry committed in an earlier term.

    A stale leader may lack entries that were committed in a later epoch.
    """
    checker, solo = checker_with_commits(3), ReplicaHarness()
    solo.lead(10)
    checker.committed_by[1] = 9
    with pytest.raises(Violation, match="durability"):
        step(checker, solo)
    checker.committed_by[1] = 11
    step(checker, solo)


def test_invariant_checker_detects_two_leaders_in_one_epoch() -> None:
    checker, solo = InvariantChecker(), ReplicaHarness()
    solo.lead(10)
    step(checker, solo)
    step(checker, solo)
    for name, life in (("a2", 1), ("a1", 2)):
        with pytest.raises(Violation, match="one leader an epoch"):
            checker.check_step(name, life, solo.replica, (), Output())


def test_invariant_checker_detects_a_fenced_leader_committing_an_entry_its_successor_lacks() -> (
    None
):
    """The checker reports a deposed leader that commits an entry missing from the new leader."""
    checker, fenced, later = InvariantChecker(), ReplicaHarness(), ReplicaHarness()
    fenced.serve(10)
    step(checker, fenced, fenced.state.log.at(1))
    fenced.feed(Proposed(1, b"x"))
    later.receive(A2, append(10, [fenced.state.log.at(1)]))
    later.lead(12)
    step(checker, later, name="a2")
    with pytest.raises(Violation, match="the leader of 12 is without it"):
        step(checker, fenced, fenced.state.log.at(2))


def test_invariant_checker_detects_an_older_epochs_entry_committed_without_a_current_one() -> None:
    """The checker reports a leader that commits an earlier term's entry before one of its own."""
    checker, solo = InvariantChecker(), ReplicaHarness()
    solo.receive(A2, append(9, chain(9)))
    solo.lead(10)
    step(checker, solo)
    old, start = solo.state.log.at(1), solo.state.log.at(2)
    with pytest.raises(Violation, match="T7"):
        step(checker, solo, old)
    step(checker, solo, old, start)


def test_invariant_checker_detects_an_ack_sent_before_its_fsync() -> None:
    """The safety checker fails if a follower acknowledges an entry before it is on disk.

    A simulated replica treats every write as durable immediately.
    """
    world = SimulatedCluster({"a": ["a1", "a2", "a3"]})
    world.elect("a1")
    world.propose("a1")
    state = world.replica("a2").state
    state.writes_persisted = state.writes_issued + 1
    with pytest.raises(Violation, match="D2"):
        world.deliver(world.select("a1", "a2", Append)[0])


def test_invariant_checker_detects_a_leader_sending_entries_that_are_not_in_its_log() -> None:
    """The safety checker fails if a leader replicates an entry that differs from its own log.

    This also works if the log is known only from earlier messages.
    """
    checker, solo = InvariantChecker(), ReplicaHarness(chain(3, 3), promised=3)
    solo.lead(10)
    step(checker, solo)
    checker.check_message(A1, append(10, chain(3, 3)), 10, ())
    with pytest.raises(Violation, match="another entry 2"):
        checker.check_message(A1, append(10, chain(3, 2)), 10, ())
    with pytest.raises(Violation, match="another entry 1"):
        checker.check_message(A1, append(10, after=chain(4)[0]), 10, ())
    checker, first = InvariantChecker(), chain(3)[0]
    checker.check_message(A1, append(10, chain(10, after=first), after=first), 10, ())
    with pytest.raises(Violation, match="another entry 2"):
        checker.check_message(A1, append(10, chain(10, after=first, mark="x"), after=first), 10, ())


def test_invariant_checker_detects_a_stale_read() -> None:
    checker, solo = checker_with_commits(3), ReplicaHarness()
    checker.record_read("a1", 1, 5)
    with pytest.raises(Violation, match="R1"):
        checker.check_step("a1", 1, solo.replica, (), Output(responses=[ReadReady(5)]))


def test_invariant_checker_detects_a_membership_change_that_the_leader_did_not_request() -> None:
    mine, others = (Configuration("c", "a", {"a": frozenset({A1, other})}, 1) for other in (A2, A3))
    checker = InvariantChecker()
    checker.changes[7] = ChangeConfiguration(1, 7, 4, mine)
    checker.check_change_author(7, 9, mine)
    with pytest.raises(Violation, match="E4"):
        checker.check_change_author(7, 9, others)
    with pytest.raises(Violation, match="E4"):
        checker.check_change_author(8, 9, mine)


def test_invariant_checker_detects_a_membership_change_abandoned_after_it_was_sent() -> None:
    """The safety checker fails if a leader sends etcd a membership change but forgets it."""
    checker, solo = InvariantChecker(), ReplicaHarness()
    solo.serve(10)
    leader = solo.replica.role
    assert isinstance(leader, Leader)
    sent = ChangeConfiguration(1, 10, leader.revision, leader.configuration)
    step(checker, solo)
    with pytest.raises(Violation, match="S4"):
        checker.check_step("a1", 1, solo.replica, (), Output(etcd_requests=[sent]))


def test_invariant_checker_detects_a_read_served_without_quorum_confirmation() -> None:
    checker, solo = InvariantChecker(), ReplicaHarness()
    solo.serve(10)
    acks = chain(10)
    checker.check_message(A1, append(10, acks), 10, acks)
    checker.check_message(A2, Ack(10, 1, 1), 10, acks)
    checker.record_read("a1", 1, 5)
    with pytest.raises(Violation, match="R1: a1 answers a read, and since it was asked had a1"):
        checker.check_step("a1", 1, solo.replica, (), Output(responses=[ReadReady(5)]))
    checker.check_message(A2, Ack(10, 2, 1), 10, acks)
    checker.check_step("a1", 1, solo.replica, (), Output(responses=[ReadReady(5)]))
