"""Catch-up by snapshot (M4), log pruning, and takeover from a pruned log (T5)."""

import pytest
from msgspec.structs import replace as with_fields

from coordinator.configuration import Configuration, ReplicaId
from coordinator.election.messages import LeaderSeen, Resign
from node.replication.interface import (
    Applied,
    Install,
    Loaded,
    Output,
    PeerRefused,
    Persisted,
    Proposed,
    SnapshotFetched,
    SnapshotMade,
    SnapshotMissed,
)
from node.replication.log import Entry
from node.replication.messages import (
    Ack,
    Append,
    Entries,
    Fence,
    Fetch,
    LogHold,
    Mismatch,
    Offer,
    Promise,
)
from node.replication.progress import GAP_INTERVAL_MS
from tests.node.replication.solo import (
    A1,
    A2,
    A3,
    B1,
    B2,
    TWO_SITES,
    ReplicaHarness,
    append,
    chain,
    sent,
    until,
    won,
)
from tests.node.replication.timings import default_timings
from tests.node.replication.world import SimulatedCluster, events

SMALL = default_timings(log_keep_entries=2, entries_in_memory=4, append_bytes=40)
TEN = chain(*[5] * 10)
OFFER = Offer(7, 10, 5, TEN[9].hash)


def installs(output: Output) -> list[Install]:
    """Return the snapshot installations among the disk writes in a replica's output."""
    return [write for write in output.persist if isinstance(write, Install)]


def offered(solo: ReplicaHarness, offer: Offer = OFFER) -> Output:
    """Deliver a snapshot offer from a2, the leader of epoch 7; return the replica's output."""
    if solo.state.promised < 7:
        solo.receive(A2, append(7))
        solo.persist()
    return solo.receive(A2, offer)


# -- M4: the receiver ----------------------------------------------------------------------------


def test_M4_offered_snapshot_is_downloaded_and_installed_in_one_durable_write() -> None:
    """A follower downloads the leader's snapshot and installs it in a single disk write.

    The replica keeps its own promise, disk id and configuration revision.
    """
    solo = ReplicaHarness(chain(5), promised=5, revision=9, applied=1)
    out = offered(solo)
    assert out.fetch_snapshot == [("a2", OFFER)]
    assert not out.persist
    out = solo.feed(SnapshotFetched(OFFER))
    (install,) = installs(out)
    assert out.persist == [install]
    assert (install.offer, install.promised, install.configuration_revision) == (OFFER, 7, 9)
    assert solo.state.me == A1
    log = solo.state.log
    assert (log.base_index, log.last_index, log.last.hash) == (10, 10, OFFER.hash)
    assert (solo.state.commit, solo.state.applied, solo.state.pruned) == (10, 10, 10)
    assert solo.state.durable_index == 1
    solo.persist()
    assert solo.state.durable_index == 10


def test_M4_snapshot_offered_in_an_earlier_epoch_is_not_installed() -> None:
    """A follower does not install a snapshot from a leader that has since been replaced.

    It would drop newer acknowledged entries, and might restore discarded ones (X4).
    """
    solo = ReplicaHarness(chain(5), promised=5)
    offered(solo)
    (first,) = chain(5)
    solo.receive(A3, append(12, chain(12, after=first), after=first))
    assert sent(solo.persist(), Ack, "a3") == [Ack(12, 1, 2)]
    out = solo.feed(SnapshotFetched(OFFER))
    assert not out.persist
    assert "is over" in out.events[-1].detail
    assert solo.state.log.last_index == 2
    assert solo.state.fetching is None


def test_M4_new_leaders_snapshot_offer_replaces_a_download_from_an_earlier_epoch() -> None:
    solo = ReplicaHarness(chain(5), promised=5)
    offered(solo)
    solo.receive(A3, append(12))
    later = Offer(12, 11, 7, b"\7" * 32)
    assert solo.receive(A3, later).fetch_snapshot == [("a3", later)]
    assert not solo.feed(SnapshotMissed(OFFER, "cancelled")).events
    assert installs(solo.feed(SnapshotFetched(later)))


def test_M4_next_snapshot_download_waits_until_the_previous_one_fails_or_is_installed() -> None:
    """A follower starts no second snapshot download until the first has failed or is installed.

    A download deletes other snapshots' files, which an installation may still need.
    """
    solo = ReplicaHarness(chain(5), promised=5)
    offered(solo)
    later = Offer(7, 20, 7, b"\7" * 32)
    assert not solo.receive(A2, later).fetch_snapshot
    solo.feed(SnapshotMissed(later, "check its settings"))
    assert not solo.feed(SnapshotFetched(later)).persist  # nobody has asked for it
    assert not solo.receive(A2, later).fetch_snapshot
    assert "cut" in solo.feed(SnapshotMissed(OFFER, "cut")).events[-1].detail
    assert solo.receive(A2, OFFER).fetch_snapshot == [("a2", OFFER)]
    solo.feed(SnapshotFetched(OFFER))
    assert not solo.receive(A2, later).fetch_snapshot
    solo.persist()
    assert solo.receive(A2, later).fetch_snapshot == [("a2", later)]


def test_M4_repeated_snapshot_download_failures_do_not_flood_the_event_log() -> None:
    """A thousand failed snapshot downloads produce at most 30 cluster events.

    The event log holds only the newest 500 events of all nodes.
    """
    solo = ReplicaHarness(chain(5), promised=5)
    offered(solo)
    told = 0
    for _ in range(1000):
        told += len(solo.feed(SnapshotMissed(OFFER, "the disk is full")).events)
        out = solo.receive(A2, OFFER)
        assert out.fetch_snapshot, "it goes on trying"
        told += len(out.events)
    assert 2 <= told <= 30


def test_M4_acks_and_promises_wait_until_the_installed_snapshot_is_durable() -> None:
    """A follower confirms nothing to any leader until a snapshot it installs is on disk."""
    solo = ReplicaHarness(chain(5), promised=5)
    offered(solo)
    solo.feed(SnapshotFetched(OFFER))
    assert not sent(solo.receive(A2, append(7, after=TEN[9])), Ack)
    assert not sent(solo.receive(A3, Fence(12, 5)), Promise)
    (promise,) = sent(solo.persist(), Promise, "a3")
    assert promise == Promise(12, 5, 10, 10, 10)


def test_M4_snapshot_offer_is_ignored_for_another_epoch_or_an_index_already_in_the_log() -> None:
    solo = ReplicaHarness(chain(5), promised=9)
    assert not offered(solo).fetch_snapshot
    assert not offered(solo, Offer(11, 10, 5, OFFER.hash)).fetch_snapshot
    assert not offered(ReplicaHarness(TEN, promised=5)).fetch_snapshot
    assert not offered(ReplicaHarness(TEN, promised=5, applied=10)).fetch_snapshot
    longer = ReplicaHarness((), base=chain(*[5] * 14)[13], promised=5, applied=14)
    assert not offered(longer).fetch_snapshot


def test_M4_snapshot_is_not_installed_if_the_log_caught_up_during_the_download() -> None:
    solo = ReplicaHarness(chain(5), promised=5)
    offered(solo)
    solo.receive(A2, append(7, TEN[1:], after=TEN[0], commit=10))
    assert not solo.feed(SnapshotFetched(OFFER)).persist
    assert solo.state.log.last_index == 10
    assert solo.state.fetching is None


def test_M4_snapshot_replaces_a_longer_uncommitted_log_of_an_older_epoch() -> None:
    stale = chain(*[3] * 14)
    solo = ReplicaHarness(stale, promised=5, applied=1)
    offered(solo)
    assert installs(solo.feed(SnapshotFetched(OFFER)))
    assert solo.state.durable_index == 1
    assert solo.state.log.last_index == 10


def test_M4_late_fsync_of_entries_replaced_by_a_snapshot_does_not_advance_durable_index() -> None:
    """A late fsync of entries that a snapshot replaced does not mark newer ones as durable."""
    solo = ReplicaHarness(promised=3)
    stale = chain(*[3] * 14)
    solo.receive(A3, append(3, stale))
    old = solo.last_write
    offered_before_sync = Offer(7, 10, 5, TEN[9].hash)
    solo.receive(A2, append(7))
    solo.receive(A2, offered_before_sync)
    solo.feed(SnapshotFetched(offered_before_sync))
    solo.feed(Persisted(old))
    assert solo.state.durable_index == 0
    solo.persist()
    assert solo.state.durable_index == 10


# -- M4: the leader ------------------------------------------------------------------------------


def pruned_leader() -> ReplicaHarness:
    """A leader at index 21 with its log pruned up to 18, and no contact with a3."""
    timings = default_timings(log_keep_entries=2, entries_in_memory=4)
    solo = won(base=chain(*[3] * 20)[19], applied=20, timings=timings, pruned=18)
    solo.receive(A2, Promise(10, 3, 20, 20))
    solo.persist()
    solo.acked(A2)
    solo.feed(Applied(21))
    assert solo.replica.serving
    return solo


def request_pruned_entries(solo: ReplicaHarness) -> Output:
    """Make a3 need entries that the leader's disk no longer has."""
    (load,) = solo.receive(A3, Mismatch(10, solo.leader.round, 5)).load
    return solo.feed(Loaded(load, ()))


def offering(index: int = 22) -> ReplicaHarness:
    """A leader that has offered the non-member a3 a snapshot at `index`."""
    solo = pruned_leader()
    solo.leader.configuration = solo.configuration.with_set("a", {A1, A2})
    request_pruned_entries(solo)
    solo.feed(SnapshotMade("a3", index, 10, b"h" * 32))
    return solo


def test_M4_leader_offers_a_snapshot_to_a_peer_that_needs_pruned_entries() -> None:
    solo = pruned_leader()
    assert request_pruned_entries(solo).make_snapshot == ["a3"]
    assert solo.leader.peers["a3"].replication_state == "snapshot"
    out = solo.feed(SnapshotMade("a3", 20, 3, b"h" * 32))
    assert sent(out, Offer, "a3") == [Offer(10, 20, 3, b"h" * 32)]
    assert not solo.feed(Proposed(1, b"x")).load


def test_M4_leader_requests_the_snapshot_again_while_the_peer_still_needs_it() -> None:
    solo = pruned_leader()
    request_pruned_entries(solo)
    made = 0
    for _ in range(solo.state.timings.eviction_ms // 50 + 5):
        solo.acked(A2)
        solo.receive(A3, Mismatch(10, solo.leader.round, 5))
        made += len(solo.tick(50).make_snapshot)
    assert made == 1


def test_M4_snapshot_made_for_a_peers_old_disk_is_not_offered_to_its_new_disk() -> None:
    solo = pruned_leader()
    request_pruned_entries(solo)
    other = type(A3)("a3", "another")
    solo.receive(other, Ack(10, solo.leader.round, 21))
    assert not sent(solo.feed(SnapshotMade("a3", 20, 3, b"h" * 32)), Offer)


def commit_and_prune(solo: ReplicaHarness, count: int, *peers: ReplicaId) -> int:
    """Commit and apply `count` entries; return how far the log may be deleted after a tick."""
    for ticket in range(count):
        solo.leader.propose(ticket, b"x", solo.now)
    solo.persist()
    solo.acked(A2, *peers)
    solo.feed(Applied(solo.state.log.last_index))
    solo.tick(10)
    return solo.state.limit_to_holds(solo.state.pruned, deleted=18)


def test_M4_log_after_an_offered_snapshot_is_retained_until_the_peer_catches_up() -> None:
    """The leader does not prune the entries that follow a snapshot until its receiver has them.

    The snapshot's last entry is retained too, because the next Append refers to it.
    """
    solo = offering()
    assert commit_and_prune(solo, 20) == 21
    solo.receive(A3, Mismatch(10, solo.leader.round, 22))
    assert commit_and_prune(solo, 10) == 21
    solo.acked(A3, index=30)
    assert commit_and_prune(solo, 10) == 29
    pruned = [commit_and_prune(solo, 1, A3) for _ in range(3)]
    assert max(pruned) > 50


def test_M4_log_is_retained_for_a_peer_while_its_snapshot_is_being_created() -> None:
    solo = pruned_leader()
    solo.leader.configuration = solo.configuration.with_set("a", {A1, A2})
    request_pruned_entries(solo)
    assert solo.state.applied == 21
    assert commit_and_prune(solo, 20) == 20


def test_M6_log_is_held_for_a_snapshot_receiver_however_long_it_is_silent() -> None:
    solo = offering()
    solo.now += 100 * 3_600_000
    assert commit_and_prune(solo, 500) == 21
    (heartbeat,) = sent(solo.tick(50), Append, "a2")
    assert LogHold("a3", 22, is_for_snapshot=True) in heartbeat.holds


def test_M6_refused_connection_starts_the_time_limit_for_a_snapshot_receiver() -> None:
    solo = offering()
    solo.state.timings = with_fields(solo.state.timings, log_keep_absent_ms=7_200_000)
    solo.now += 100 * 3_600_000
    solo.feed(PeerRefused("a3"))
    solo.now += 119 * 60_000
    solo.feed(PeerRefused("a3"))
    assert commit_and_prune(solo, 20) == 21
    solo.now += 2 * 60_000
    assert commit_and_prune(solo, 1) == solo.state.pruned > 21


def test_M6_snapshot_receiver_that_has_restarted_has_no_time_limit() -> None:
    solo = offering()
    solo.feed(PeerRefused("a3"))
    solo.acked(A3, index=0)
    solo.now += 100 * 3_600_000
    assert commit_and_prune(solo, 20) == 21


def catching_up() -> ReplicaHarness:
    """A leader whose peer a3 is not a member, and has the log up to index 21."""
    solo = pruned_leader()
    solo.state.timings = with_fields(solo.state.timings, log_keep_absent_ms=7_200_000)
    solo.leader.configuration = solo.configuration.with_set("a", {A1, A2})
    commit_and_prune(solo, 5)
    solo.acked(A3, index=21)
    return solo


def test_M6_log_is_held_for_an_absent_peer_for_two_hours() -> None:
    solo = catching_up()
    solo.now += 119 * 60_000
    assert commit_and_prune(solo, 20) == 20
    solo.now += 2 * 60_000
    assert commit_and_prune(solo, 1) == solo.state.pruned > 40


def test_M6_hold_on_deleted_entries_neither_stops_pruning_nor_hides_another() -> None:
    state = ReplicaHarness().state
    state.holds = (LogHold("a2", 18, False), LogHold("a3", 30, False))
    assert [state.limit_to_holds(50, deleted) for deleted in (17, 18, 29, 30)] == [17, 29, 29, 50]


def test_second_snapshot_is_counted_until_the_peer_catches_up() -> None:
    solo = offering()
    peer = solo.leader.peers["a3"]
    solo.feed(SnapshotMade("a3", 22, 10, b"h" * 32))
    assert peer.snapshots == 1
    commit_and_prune(solo, 10)
    solo.feed(SnapshotMade("a3", 30, 10, b"i" * 32))
    assert peer.snapshots == 2
    for _ in range(3):
        commit_and_prune(solo, 1, A3)
    assert peer.snapshots == 0


@pytest.mark.parametrize(("stored", "is_behind"), [(1, True), (3, False), (0, False)])
def test_peer_is_falling_behind_if_it_responds_and_its_gap_does_not_shrink(
    stored: int, is_behind: bool
) -> None:
    solo = catching_up()
    commit_and_prune(solo, 50)
    for step in range(1, 13):
        solo.now += GAP_INTERVAL_MS / 4
        if stored:
            solo.acked(A3, index=21 + stored * step)
        commit_and_prune(solo, 2)
    assert solo.leader.peers["a3"].is_falling_behind == is_behind


def test_M4_replies_do_not_pile_up_during_a_long_installation() -> None:
    solo = ReplicaHarness()
    offered(solo)
    solo.feed(SnapshotFetched(OFFER))
    for number in range(2000):
        solo.receive(A2, with_fields(append(7), round=number))
    replies = sent(solo.persist(), Mismatch)
    assert len(replies) < 300
    assert replies[-1].round == 1999


def test_M4_slow_snapshot_installation_under_load_needs_no_second_snapshot() -> None:
    """A follower that installs a snapshot slowly under load catches up without a second one.

    More entries are committed during the installation than the log normally retains.
    """
    world = SimulatedCluster({"a": ["a1", "a2", "a3"]}, copies_min=1, timings=SMALL)
    world.elect("a1")
    world.crash("a3")
    world.run(2_000)
    for _ in range(60):
        world.propose("a1")
        world.run(10)
    a3 = world.nodes["a3"]
    world.slow_fetches.add("a3")
    world.restart("a3")
    world.run_until(lambda: a3.fetch is not None)
    world.slow_disks.add("a3")
    world.fetch("a3")
    assert any(isinstance(each, Install) for each in a3.unsynced)
    for _ in range(100):
        world.propose("a1")
        world.run(30)
    world.slow_disks.clear()
    world.run_until(lambda: a3.id in world.etcd.configuration.members)
    assert len(events(a3, "snapshot")) == 2  # one fetched, one installed


# -- pruning -------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("was", "target"),
    [
        (TWO_SITES, TWO_SITES),
        (TWO_SITES, TWO_SITES.with_set("b", {B1})),
        (TWO_SITES.with_set("b", {B1}), TWO_SITES),
    ],
    ids=["no change", "evicting", "admitting"],
)
def test_prune_floor_is_the_lowest_index_of_all_members_in_both_sites(
    was: Configuration, target: Configuration
) -> None:
    """The log may be pruned only up to the index that every in-sync replica has stored.

    During a membership change, members of the old and the new configuration both count.
    """
    solo = ReplicaHarness.of_two_sites(configuration=was, timings=SMALL)
    leader = solo.serve(10)
    if was != target:
        leader._begin_change(target, "test", solo.now)
    for ticket in range(9):
        leader.propose(ticket, b"x", solo.now)
    solo.persist()
    solo.acked(A2, B1)
    solo.acked(B2, index=4)
    solo.feed(Applied(solo.state.commit))
    out = solo.tick(60)
    assert {message.floor for message in sent(out, Append)} == {4}
    assert out.prune == 2


@pytest.mark.parametrize(
    ("applied", "keep", "floors", "pruned"),
    [(4, 2, [10, 10], [2, 0]), (10, 2, [10], [8]), (10, 4, [4, 7, 7], [0, 3, 0])],
)
def test_log_is_never_pruned_beyond_the_applied_index_or_the_leaders_prune_floor(
    applied: int, keep: int, floors: list[int], pruned: list[int]
) -> None:
    """A replica never prunes entries that it has not applied or that a peer may still need.

    It is also skipped if it would free too few entries.
    """
    solo = ReplicaHarness(
        TEN, promised=5, applied=applied, timings=default_timings(log_keep_entries=keep)
    )
    message = append(7, after=TEN[9], commit=10)
    outs = [solo.receive(A2, with_fields(message, floor=floor)) for floor in floors]
    assert [out.prune for out in outs] == pruned


def test_peer_joins_the_in_sync_set_only_after_reaching_the_announced_log_prune_index() -> None:
    """A replica becomes in sync only when it no longer needs entries that peers may prune."""
    solo = ReplicaHarness.of_two_sites(configuration=TWO_SITES.with_set("b", {B1}), timings=SMALL)
    leader = solo.serve(10)
    for _ in until(lambda: leader.change is not None):
        leader.propose(1, b"x", solo.now)
        solo.persist()
        solo.acked(A2, B1)
        solo.acked(B2, index=solo.state.log.last_index - 1)
        solo.feed(Applied(solo.state.log.last_index))
        told = leader.announced_floor
        solo.tick(50)
    assert leader.peers["b2"].match >= told


# -- T5: donors with pruned logs -----------------------------------------------------------------


def fetching_from(
    promise: Promise, own: tuple[Entry, ...], applied: int
) -> tuple[ReplicaHarness, Output]:
    """Win an election and deliver `promise` from a2; return the harness and output."""
    solo = won(own, promised=5, applied=applied)
    return solo, solo.receive(A2, promise)


@pytest.mark.parametrize(("applied", "pruned", "begins"), [(2, 5, 5), (4, 3, 4)])
def test_T5_takeover_fetch_starts_at_the_later_of_commit_index_and_donors_prune_index(
    applied: int, pruned: int, begins: int
) -> None:
    """A new leader fetches a peer's log only from where it is both needed and not yet pruned."""
    solo, out = fetching_from(Promise(10, 5, 10, 10, pruned), TEN[:6], applied)
    assert sent(out, Fetch) == [Fetch(10, begins, 5, TEN[begins - 1].hash)]
    solo.receive(A2, Entries(10, begins, True, TEN[begins:], 10))
    assert solo.leader.start_index == 11


def test_T5_election_winner_resigns_if_the_entries_it_must_fetch_were_pruned() -> None:
    """An election winner gives up leadership if the entries it lacks were pruned from its peer.

    a2 installed a snapshot at 8, the log of a1 ends at 6, and no other peer responds.
    """
    solo, out = fetching_from(Promise(10, 5, 10, 10, 8), TEN[:6], 4)
    assert out.etcd_requests == [Resign(10)]
    assert solo.replica.role.role == "follower"
    solo.feed(LeaderSeen(0, "", "", 11))
    begun = solo.now
    assert solo.next_campaign()
    assert solo.now - begun >= solo.state.timings.suspicion_ms


@pytest.mark.parametrize("matched", [False, True])
def test_T5_winner_resigns_without_halting_if_logs_diverge_at_the_donors_prune_index(
    matched: bool,
) -> None:
    """A new leader resigns, but keeps running, if it cannot join its log to a peer's pruned one.

    Uncommitted entries may legitimately differ, so another node has to lead.
    """
    stale = TEN[:2] + chain(4, 4, 4, 4, after=TEN[1])
    solo, out = fetching_from(Promise(10, 5, 10, 10, 5), stale, 2)
    assert sent(out, Fetch)
    out = solo.receive(A2, Entries(10, 5, matched, TEN[5:] if matched else (), 10))
    assert out.etcd_requests == [Resign(10)]
    assert solo.replica.role.role == "follower"


@pytest.mark.parametrize("offered", [20, 21])
def test_M4_streaming_resumes_if_a_peer_catches_up_without_the_offered_snapshot(
    offered: int,
) -> None:
    """The leader resumes normal replication if a peer catches up without the offered snapshot.

    The peer ignores the offer; an Ack at the base of the in-memory log is enough.
    """
    solo = pruned_leader()
    request_pruned_entries(solo)
    solo.feed(SnapshotMade("a3", offered, 3, b"h" * 32))
    assert solo.state.log.base_index == 20
    out = solo.acked(A3, index=20)
    assert not out.load
    assert solo.leader.peers["a3"].replication_state == "streaming"
    (fed,) = sent(out, Append, "a3")
    assert (fed.prev_index, len(fed.entries)) == (20, 1)
