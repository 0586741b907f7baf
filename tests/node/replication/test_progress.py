"""Replication to one peer: acknowledgements, flow control (M1, M3) and disk rollback (D5)."""

import copy

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from coordinator.configuration import ReplicaId
from node.replication.interface import (
    Applied,
    HandoverRequested,
    Load,
    Loaded,
    Output,
    Persisted,
    Proposed,
    Write,
)
from node.replication.log import BEGINNING
from node.replication.messages import Ack, Append, Entries, Mismatch, Promise
from tests.node.replication.solo import A2, A3, ReplicaHarness, chain, sent, serving
from tests.node.replication.timings import default_timings
from tests.node.replication.world import SimulatedCluster, events


def test_M1_ack_from_another_epoch_or_disk_does_not_advance_the_commit_index() -> None:
    """An acknowledgement from another leadership term or a replaced disk commits nothing."""
    solo = ReplicaHarness()
    leader = solo.lead(10)
    solo.persist()
    solo.receive(A2, Ack(9, 1, 1))
    solo.receive(A3, Ack(11, 1, 1))
    solo.receive(ReplicaId("a2", "another"), Ack(10, 1, leader.start_index))
    assert solo.state.commit == 0
    solo.receive(A2, Ack(10, 1, leader.start_index))
    assert solo.state.commit == 1


def test_M1_match_index_resets_when_a_peer_has_a_new_disk() -> None:
    """The leader forgets a peer's replication progress when the peer's disk is replaced."""
    solo = serving()
    assert solo.leader.peers["a2"].match == 1
    solo.receive(ReplicaId("a2", "another"), Ack(10, solo.leader.round, 0))
    assert solo.leader.peers["a2"].match == 0
    assert solo.leader.peers["a2"].round_acked == solo.leader.round


def test_D5_rolled_back_peer_is_excluded_from_commit_and_read_quorums() -> None:
    """A peer whose disk lost acknowledged entries no longer counts for commits or reads."""
    solo = serving()
    a2 = solo.leader.peers["a2"]
    for _ in range(4):
        solo.tick(50)
        solo.receive(A2, Mismatch(10, solo.leader.round, 0))
    assert a2.rolled_back
    solo.feed(Proposed(1, b"x"))
    solo.persist()
    solo.tick(50)
    before = a2.round_acked
    assert before < solo.leader.round
    assert not sent(solo.acked(A2), Ack)
    assert (solo.state.commit, a2.match, a2.round_acked) == (1, 0, before)


def test_D5_mismatch_hint_below_the_match_index_does_not_mark_a_peer_rolled_back() -> None:
    """A peer's request to resend old entries is not by itself proof that its disk lost data.

    A Mismatch hints far below the match when the peer's old suffix shares the match's epoch.
    """
    old = chain(3, 3, 3)
    solo = ReplicaHarness(old, promised=3)
    leader = solo.lead(10)
    solo.persist()
    solo.receive(A2, Ack(10, leader.round, 3))
    for ticket in range(2):
        solo.feed(Proposed(ticket, b"x"))
    # a2 had 3.4 and 3.5 once; the Append of index 4 is lost, the next finds 3.4 before it.
    solo.tick(50)
    solo.receive(A2, Mismatch(10, leader.round, 0))
    assert not leader.peers["a2"].rolled_back
    assert leader.peers["a2"].match == 3
    out = solo.tick(50)
    probe = sent(out, Append, "a2")[0]
    solo.receive(A2, Ack(10, probe.round, 3))
    out = solo.tick(50)
    assert not leader.peers["a2"].rolled_back
    assert leader.peers["a2"].next == leader.state.log.last_index + 1


@pytest.mark.parametrize("keep", [100, 2])
def test_D5_leader_detects_a_disk_rollback_on_a_peer_that_is_far_behind(keep: int) -> None:
    """The leader notices that a peer's disk lost data, even if the peer is far behind.

    a3 is restored from an old disk image, and must not be readmitted by snapshot.

    Its acknowledged entries have left the leader's memory and, with `keep` 2, its log too.
    """
    timings = default_timings(eviction_ms=400, entries_in_memory=4, log_keep_entries=keep)
    world = SimulatedCluster({"a": ["a1", "a2", "a3"]}, copies_min=1, timings=timings)
    world.elect("a1")
    image = copy.deepcopy(world.nodes["a3"].disk)
    for _ in range(5):
        world.propose("a1")
        world.settle()
    world.crash("a3")
    for _ in range(30):
        world.propose("a1")
        world.settle()
    world.run(1_000)
    world.nodes["a3"].disk = image
    world.restart("a3")
    world.run(3_000)
    assert len(events(world.nodes["a1"], "rolled-back")) == 1
    assert not events(world.nodes["a3"], "snapshot")
    assert world.nodes["a3"].id not in world.etcd.configuration.members


@pytest.mark.parametrize("keep", [100, 2])
def test_D5_new_leader_detects_a_peers_disk_rollback_from_before_its_election(keep: int) -> None:
    """A new leader notices that a peer's disk lost data acknowledged to an earlier leader.

    a3 never replied to a2, but as a member it must have every entry up to the floor.
    """
    timings = default_timings(entries_in_memory=4, log_keep_entries=keep)
    world = SimulatedCluster({"a": ["a1", "a2", "a3"]}, timings=timings)
    world.elect("a1")
    image = copy.deepcopy(world.nodes["a3"].disk)
    for _ in range(30):
        world.propose("a1")
        world.run(10)
    world.run(100)
    world.crash("a3")
    world.step("a1", HandoverRequested("a2"))
    world.run_until(lambda: world.serving() == ["a2"], 1_000)
    world.nodes["a3"].disk = image
    world.restart("a3")
    world.run(1_000)
    assert len(events(world.nodes["a2"], "rolled-back")) == 1
    assert not events(world.nodes["a3"], "snapshot")


def test_M3_in_flight_appends_per_peer_are_limited() -> None:
    solo = serving(timings=default_timings(max_appends_in_flight=3))
    outs = [solo.feed(Proposed(ticket, b"x")) for ticket in range(6)]
    assert [len(sent(out, Append, "a2")) for out in outs] == [1, 1, 1, 0, 0, 0]
    (fed,) = sent(solo.acked(A2, index=2), Append, "a2")
    assert [entry.index for entry in fed.entries] == [5, 6, 7]


def test_M3_leader_sends_the_next_append_before_the_previous_fsync_completes() -> None:
    solo = serving()
    first, second = solo.feed(Proposed(1, b"x")), solo.feed(Proposed(2, b"y"))
    assert sent(first, Append, "a2")
    assert sent(second, Append, "a2")
    assert solo.state.writes_persisted < solo.last_write


def test_M3_lost_append_is_retransmitted_after_a_timeout() -> None:
    solo = serving(b"x")
    solo.tick(10)
    solo.tick(solo.state.timings.retransmit_ms)
    assert solo.leader.peers["a2"].probing
    (probe,) = sent(solo.tick(50), Append, "a2")
    assert (probe.prev_index, probe.entries) == (1, ())
    (again,) = sent(solo.receive(A2, Ack(10, probe.round, 1)), Append, "a2")
    assert [entry.payload for entry in again.entries] == [b"x"]


@pytest.mark.parametrize(("hint", "read"), [(0, 3), (2, 3), (1, 1)])
def test_M3_lagging_peer_catches_up_from_the_leaders_on_disk_log(hint: int, read: int) -> None:
    """The leader reads old entries from disk and sends them, in order, to a lagging follower.

    Includes entries so large that each read returns only one.
    """
    old = chain(*[3] * 6)
    solo = ReplicaHarness(old[4:], base=old[3], applied=4, promised=3)
    solo.lead(10)
    solo.persist()
    out = solo.receive(A2, Mismatch(10, solo.leader.round, hint))
    fed: list[Append] = []
    while out.load:
        (load,) = out.load
        assert (load.node, load.fetch) == ("a2", False)
        out = solo.feed(Loaded(load, old[load.first - 1 : 4][:read]))
        fed += sent(out, Append, "a2")
    assert fed[0].prev_index == hint
    assert fed[0].prev_hash == (old[hint - 1].hash if hint else BEGINNING.hash)
    assert [entry.index for each in fed for entry in each.entries] == list(range(hint + 1, 8))


@pytest.mark.soak(ci=True)
@settings(max_examples=300, derandomize=True)
@given(
    st.lists(
        st.sampled_from(["sync", "settle", "settle and sync", "behind", "read", "answer"]),
        max_size=30,
    ),
    st.integers(0, 6),
    st.integers(1, 12),
)
def test_M3_leader_never_sends_stale_disk_entries_while_a_truncation_is_pending(
    steps: list[str], hint: int, read: int
) -> None:
    """A leader never replicates entries from disk that it has already replaced in memory.

    a2 acknowledges everything and a3 lags. Disk reads complete late, with old contents.
    """
    common = chain(*[1] * 6)
    old = common + chain(*[3] * 4, after=common[-1], mark="old")
    solo = ReplicaHarness(
        old[6:], promised=5, applied=6, base=old[5], timings=default_timings(entries_in_memory=1)
    )
    disk, log = list(old), {entry.index: entry.hash for entry in (BEGINNING, *common)}
    solo.win(7)
    solo.persist()
    solo.receive(A2, Promise(7, 5, 7, 6))
    writes: list[Write] = []
    loads: list[Load] = []
    found: list[Loaded] = []

    def see(output: Output) -> None:
        """Assert that each Append sent matches the leader's log; collect disk writes and reads."""
        window = solo.state.log
        for entry in window.between(window.base_index + 1, window.last_index):
            log.setdefault(entry.index, entry.hash)
        for message in sent(output, Append):
            assert message.prev_hash == log[message.prev_index]
            assert all(entry.hash == log[entry.index] for entry in message.entries)
        writes.extend(write for write in output.persist if isinstance(write, Write))
        loads.extend(output.load)

    see(solo.receive(A2, Entries(7, 6, True, chain(5, after=common[-1]), 7)))
    for step in steps:
        if step in ("settle", "settle and sync"):
            see(solo.feed(Proposed(1, b"x")))
            see(solo.receive(A2, Ack(7, solo.leader.round, solo.state.log.last_index)))
        if step in ("sync", "settle and sync") and writes:
            for write in writes:
                if write.truncate_after is not None:
                    del disk[write.truncate_after :]
                disk.extend(write.entries)
            number = writes[-1].number
            writes.clear()
            see(solo.feed(Persisted(number)))
            see(solo.feed(Applied(solo.state.commit)))
        if step == "behind":
            see(solo.receive(A3, Mismatch(7, solo.leader.round, hint)))
        if step == "read" and loads:
            load = loads.pop(0)
            found.append(Loaded(load, tuple(disk[load.first - 1 :][:read])))
        if step == "answer" and found:
            see(solo.feed(found.pop(0)))


def test_M3_retransmission_timeout_grows_for_a_slow_peer() -> None:
    solo = serving()
    a2, timings = solo.leader.peers["a2"], solo.state.timings
    solo.feed(Proposed(1, b"x"))
    solo.tick(timings.retransmit_ms)
    assert a2.probing, "so long without an answer"
    solo.receive(A2, Ack(10, solo.leader.round, 2))
    solo.feed(Proposed(2, b"y"))
    solo.tick(timings.retransmit_ms)
    assert not a2.probing, "it took as long before"
    solo.tick(timings.retransmit_ms)
    assert a2.probing
