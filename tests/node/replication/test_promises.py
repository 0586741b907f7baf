"""Promises and acknowledgements are sent only after their writes are durable (D2, D3, W2)."""

import pytest

from coordinator.configuration import Configuration
from coordinator.election.messages import ConfigurationSeen, LeaderSeen, Resign, Won
from node.replication.interface import (
    Applied,
    HaltCause,
    Inquired,
    Loaded,
    NotProposed,
    Persisted,
    Proposed,
    ReadRefused,
    StorageFailed,
)
from node.replication.messages import Ack, Entries, Fence, Fetch, Mismatch, Promise, Refuse
from tests.node.replication.solo import (
    A2,
    A3,
    CONFIGURATION,
    REVISION,
    ReplicaHarness,
    append,
    chain,
    sent,
    serving,
)
from tests.node.replication.timings import default_timings


def test_D2_an_ack_waits_for_the_fsync_of_its_entries() -> None:
    solo = ReplicaHarness(promised=7)
    out = solo.receive(A2, append(7, chain(7, 7)))
    assert not sent(out)
    out = solo.persist()
    assert sent(out) == [Ack(7, 1, 2)]


@pytest.mark.parametrize("repeated", [False, True])
def test_D2_ack_of_an_empty_or_repeated_append_waits_for_all_earlier_disk_writes(
    repeated: bool,
) -> None:
    """Even a heartbeat is acknowledged only when all earlier log writes are on disk."""
    solo = ReplicaHarness(promised=7)
    entries = chain(7, 7)
    again = append(7, entries, round=2) if repeated else append(7, after=entries[-1], round=2)
    solo.receive(A2, append(7, entries))
    assert not sent(solo.receive(A2, again))
    assert sent(solo.persist()) == [Ack(7, 1, 2), Ack(7, 2, 2)]
    assert sent(solo.receive(A2, again)) == [Ack(7, 2, 2)]


def test_D2_late_fsync_of_truncated_entries_releases_no_ack() -> None:
    """The fsync of entries that were since overwritten does not acknowledge their replacements."""
    solo = ReplicaHarness(promised=3)
    old = chain(3, 3, 3)
    solo.receive(A2, append(3, old))
    late = solo.last_write
    new = chain(5, 5, after=old[0])
    solo.receive(A3, append(5, new, after=old[0]))
    assert not sent(solo.feed(Persisted(late)))
    assert solo.state.durable_index == 1
    assert sent(solo.persist()) == [Ack(5, 1, 3)]
    assert solo.state.durable_index == 3


def test_D2_leaders_late_fsync_of_truncated_entries_does_not_advance_durable_index() -> None:
    """A leader does not count new entries as durable when the ones they replaced are synced.

    The takeover (T5) replaces entries whose write is still in flight.
    """
    old = chain(3)
    solo = ReplicaHarness(old, promised=3)
    solo.receive(A2, append(3, chain(3, 3, after=old[0]), after=old[0]))
    late = solo.last_write
    solo.win(10)
    solo.persist()
    best = chain(4, 4, 4, after=old[0])
    solo.receive(A3, Promise(10, 4, 4, 1))
    solo.receive(A3, Entries(10, 0, True, old + best, 4))
    assert solo.leader.start_index == 5
    assert solo.state.durable_index == 1
    solo.feed(Persisted(late))
    assert solo.state.durable_index == 1


def test_D3_promise_covers_all_earlier_writes_and_waits_for_their_fsync() -> None:
    """A replica pledges support to a new leader only once all of its log writes are on disk.

    The pending Ack to the fenced leader is dropped.
    """
    solo = ReplicaHarness(promised=3)
    solo.receive(A2, append(3, chain(3, 3, 3), commit=2))
    entries_write = solo.last_write
    solo.receive(A3, Fence(7, REVISION))
    assert not sent(solo.feed(Persisted(entries_write)))
    assert sent(solo.persist()) == [Promise(7, 3, 3, 2)]


def test_D3_lower_epochs_are_refused_before_the_promise_is_durable() -> None:
    """A replica rejects the old leader as soon as it accepts a new one, before any fsync."""
    solo = ReplicaHarness(promised=3)
    solo.receive(A3, Fence(7, REVISION))
    for message in (append(3, chain(3)), Fence(6, REVISION)):
        assert sent(solo.receive(A2, message)) == [Refuse(message.epoch, 7, REVISION)]
    assert (solo.state.promised, solo.state.log.last_index) == (7, 0)


@pytest.mark.parametrize(("own", "answer"), [(1, Ack(7, 1, 1)), (0, Mismatch(7, 1, 0))])
def test_D3_reply_to_an_append_of_a_new_epoch_waits_for_the_promise_fsync(
    own: int, answer: Ack | Mismatch
) -> None:
    """A replica answers a new leader only after it has recorded that leader's term on disk."""
    entries = chain(3)
    solo = ReplicaHarness(entries[:own], promised=3)
    out = solo.receive(A2, append(7, after=entries[0]))
    assert not sent(out)
    assert [write.promised for write in out.persist] == [7]
    assert sent(solo.persist()) == [answer]


def test_replica_resends_its_promise_for_a_repeated_fence_of_the_same_epoch() -> None:
    """A replica repeats its pledge of support if the new leader asks for it again."""
    solo = ReplicaHarness(promised=3)
    solo.receive(A2, Fence(7, REVISION))
    solo.persist()
    assert sent(solo.receive(A2, Fence(7, REVISION))) == [Promise(7, 0, 0, 0)]


def test_log_fetch_returns_entries_only_for_the_promised_epoch_and_a_matching_prefix() -> None:
    """A replica gives its log only to the leader it supports, from a point where logs match."""
    entries, others = chain(3, 3), chain(3, mark="x")
    solo = ReplicaHarness(entries, promised=7)
    for fetch, answer in (
        (Fetch(6, 1, 3, entries[0].hash), Refuse(6, 7, REVISION)),
        (Fetch(7, 1, 3, entries[0].hash), Entries(7, 1, True, entries[1:], 2)),
        (Fetch(7, 1, 3, others[0].hash), Entries(7, 1, False, (), 2)),
    ):
        assert sent(solo.receive(A2, fetch)) == [answer]


def test_log_fetch_of_entries_no_longer_in_memory_is_read_from_disk() -> None:
    entries = chain(*[3] * 6)
    solo = ReplicaHarness(entries[4:], base=entries[3], applied=4, promised=7)
    out = solo.receive(A2, Fetch(7, 1, 3, entries[0].hash))
    (load,) = out.load
    assert (load.first, load.fetch) == (2, True)
    out = solo.feed(Loaded(load, entries[1:3]))
    assert sent(out) == [Entries(7, 1, True, entries[1:3], 6)]
    solo.receive(A3, Fence(8, REVISION))
    assert not sent(solo.feed(Loaded(load, entries[1:3])), Entries)


def test_W2_a_fence_below_the_highest_configuration_revision_seen_is_refused() -> None:
    """A replica rejects a leader with an outdated configuration, as after an etcd restore."""
    solo = ReplicaHarness(promised=3)
    out = solo.receive(A2, Fence(7, REVISION - 1))
    assert sent(out) == [Refuse(7, 3, REVISION)]
    assert solo.state.promised == 3
    assert solo.receive(A2, Fence(7, REVISION + 1)).persist


def test_W2_highest_configuration_revision_survives_a_restart() -> None:
    """A replica saves its newest configuration revision, and refuses older ones after a restart.

    An older configuration is still ignored after the restart.
    """
    solo = ReplicaHarness(promised=3)
    out = solo.feed(ConfigurationSeen(CONFIGURATION, 9))
    assert [write.configuration_revision for write in out.persist] == [9]
    again = ReplicaHarness(promised=3, revision=9)
    assert sent(again.receive(A2, Fence(7, 8))) == [Refuse(7, 3, 9)]
    again.feed(ConfigurationSeen(Configuration("cluster", "a", {"a": frozenset({A2})}, 1), 8))
    assert (again.state.configuration, again.state.revision) == (CONFIGURATION, 9)


def test_E1_replica_without_a_cluster_id_makes_no_promises() -> None:
    """A replica that has not joined a cluster supports no leader."""
    solo = ReplicaHarness(configuration=None, revision=0)
    for message in (Fence(7, REVISION), append(7, chain(7)), Fetch(7, 0, 0, bytes(32))):
        out = solo.receive(A2, message)
        assert not out.persist
        assert not sent(out)
    assert solo.state.promised == 0
    solo.feed(ConfigurationSeen(CONFIGURATION, REVISION))
    solo.receive(A2, Fence(7, REVISION))
    assert sent(solo.persist(), Promise)


def test_storage_failure_halts_the_replica_permanently() -> None:
    """After a disk failure, a replica never again writes, replicates or serves reads.

    It rejects requests, and resigns after a late election win.
    """
    solo = ReplicaHarness(promised=3)
    solo.receive(A2, append(3, chain(3)))
    out = solo.feed(StorageFailed("no space", HaltCause.DISK_FULL))
    assert out.events[-1].facts == {"cause": "disk-full"}
    assert solo.replica.role.role == "halted"
    outs = [
        solo.persist(),
        solo.receive(A3, Fence(7, REVISION)),
        solo.receive(A2, append(3, chain(3), round=2)),
        solo.tick(5000),
        solo.feed(LeaderSeen(0, "", "", 99)),
    ]
    assert not any(out.send or out.persist or out.etcd_requests for out in outs)
    assert solo.feed(Proposed(1, b"x")).responses == [NotProposed(1, "")]
    assert solo.feed(Inquired(2)).responses == [ReadRefused(2, "")]
    assert solo.feed(Won("late", 9, CONFIGURATION, REVISION)).etcd_requests == [Resign(9)]


def test_T9_leader_resigns_and_abandons_proposals_on_storage_failure() -> None:
    """A leader whose disk fails gives up leadership, and fails its pending writes."""
    solo = serving()
    solo.feed(Inquired(5))
    out = solo.feed(StorageFailed("no space"))
    assert out.abandon
    assert out.etcd_requests == [Resign(10)]
    assert out.responses == [ReadRefused(5, "")]


def test_D1_new_promise_and_appended_entries_are_persisted_in_one_write() -> None:
    """A new leader's term and its first entries reach a follower's disk in one write."""
    solo = ReplicaHarness(promised=3)
    out = solo.receive(A2, append(7, chain(7, 7), commit=2))
    assert len(out.persist) == 1
    assert out.apply == list(chain(7, 7))


def test_applied_log_entries_are_trimmed_from_memory_only_once_durable() -> None:
    solo = ReplicaHarness(promised=3, timings=default_timings(entries_in_memory=4))
    entries = chain(*[3] * 12)
    solo.receive(A2, append(3, entries[:4], commit=4))
    solo.persist()
    solo.receive(A2, append(3, entries[4:], after=entries[3], commit=12))
    solo.feed(Applied(12))
    assert solo.state.log.base_index == 4
    solo.persist()
    solo.feed(Applied(12))
    assert solo.state.log.base_index == 8
    assert solo.state.log.at(8).hash == entries[7].hash
