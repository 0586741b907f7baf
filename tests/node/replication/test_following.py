"""The follower role: handling of Append (M1, M2) and detection of leader failure (T1, T2)."""

from typing import Any

import pytest
from msgspec.structs import replace as with_fields

from coordinator.configuration import Configuration, ReplicaId
from coordinator.election.messages import Campaign, CampaignLost, ConfigurationSeen, LeaderSeen
from node.replication.follower import DISTRUST
from node.replication.interface import (
    Inquired,
    NotProposed,
    Output,
    PeerRefused,
    Proposed,
    ReadRefused,
    Received,
)
from node.replication.log import Entry, Log
from node.replication.messages import (
    Ack,
    Append,
    Fence,
    Handover,
    Mismatch,
    Offer,
    Refuse,
    Suspect,
    Suspicion,
)
from tests.node.replication.solo import (
    A1,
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
from tests.node.replication.world import Packet, SimulatedCluster, events

TIMINGS = default_timings()


def test_M1_follower_acknowledges_and_commits_only_up_to_the_matched_index() -> None:
    """A follower acknowledges only entries that it has compared with the leader's log."""
    old = chain(3, 3, 3, 3)
    solo = ReplicaHarness(old, promised=3)
    out = solo.receive(A2, append(5, after=old[1], commit=4))
    assert (solo.state.commit, out.apply) == (2, list(old[:2]))
    assert sent(solo.persist()) == [Ack(5, 1, 2)]


def test_M2_follower_keeps_matching_entries_beyond_the_end_of_an_append() -> None:
    """A short or delayed replication message does not truncate a follower's valid entries."""
    entries = chain(3, 3, 3)
    solo = ReplicaHarness(entries, promised=3)
    out = solo.receive(A2, append(3, entries[:1]))
    assert (out.persist, sent(out)) == ([], [Ack(3, 1, 1)])
    assert solo.state.log.last_index == 3


THREE = chain(3, 3, 3)


@pytest.mark.parametrize(
    ("message", "why"),
    [
        (append(5, chain(5, after=THREE[0]), after=THREE[0]), "would replace committed index 2"),
        (append(5, after=chain(4, 4)[1]), "disagrees at committed index 2"),
        (append(3, chain(3, after=THREE[1], mark="x"), after=THREE[1]), "another entry of epoch 3"),
        (append(3, (THREE[0], chain(3, 3, mark="x")[1])), "do not form a chain"),
    ],
)
def test_M2_follower_rejects_invalid_append_without_changing_its_log(
    message: Append, why: str
) -> None:
    """A follower rejects an invalid replication message, reports it, and keeps its log unchanged.

    In particular, the two committed entries are never replaced.
    """
    solo = ReplicaHarness(THREE, promised=3, applied=2)
    out = solo.receive(A2, message)
    (event,) = out.events
    assert out == Output(events=[event])
    assert event.kind == "breach"
    assert event.detail.startswith(f"rejected leader a2/da2 of epoch {message.epoch}: ")
    assert why in event.detail
    assert solo.state.log.last.hash == THREE[-1].hash


def test_M2_follower_temporarily_ignores_a_leader_that_sent_an_invalid_append() -> None:
    """After an invalid replication message, a follower ignores that leader for a limited time.

    The limit matters because one corrupted bit in transit can cause this.
    """
    entries = chain(3, 3)
    solo = ReplicaHarness(promised=3)
    solo.follow(3)
    solo.receive(A1, append(3, (entries[1],)))
    assert solo.receive(A1, append(3, entries)) == Output()
    assert solo.receive(A1, Offer(3, 9, 3, b"h" * 32)) == Output()
    solo.tick(2 * solo.state.timings.suspicion_ms + 1)
    assert solo.follower.suspects_leader(solo.now)
    solo.receive(A1, append(3, entries), ms=DISTRUST * solo.state.timings.eviction_ms)
    assert solo.state.log.last_index == 2
    assert not solo.follower.suspects_leader(solo.now)


def test_T8_follower_reports_a_higher_epoch_even_to_a_leader_that_sent_invalid_entries() -> None:
    """A follower that ignores a faulty leader still tells it that a newer leader exists."""
    solo = ReplicaHarness(promised=3)
    solo.follow(3)
    solo.receive(A1, append(3, chain(3, 3)[1:]))
    solo.receive(A2, append(5))
    assert sent(solo.receive(A1, append(3))) == [Refuse(3, 5, REVISION)]


def test_M2_follower_halts_if_its_own_hash_chain_is_broken() -> None:
    solo = ReplicaHarness(chain(3, 3), promised=3, applied=2)
    flipped = with_fields(solo.state.log.at(2), payload=b"flipped")
    solo.state.log.truncate_after(1)
    solo.state.log.extend([flipped])
    solo.replica.step(Received(A2, append(5, after=chain(4, 4)[1])), solo.now)
    assert solo.replica.role.role == "halted"


def test_M2_non_member_halts_on_conflicting_committed_entry() -> None:
    """An out-of-sync replica stops if its committed log conflicts with the leader's.

    A forced failover may have discarded its entries while it was offline (X4).
    """
    without = Configuration("cluster", "a", {"a": frozenset({A2, A3})}, 2)
    solo = ReplicaHarness(chain(3, 3), promised=3, applied=2, configuration=without)
    solo.receive(A2, append(5, after=chain(4, 4)[1]))
    assert solo.replica.role.role == "halted"


@pytest.mark.parametrize(("leaders_epoch", "halts"), [(3, False), (4, True)])
def test_M2_non_member_halts_on_a_conflict_before_the_entries_in_memory(
    leaders_epoch: int, halts: bool
) -> None:
    """It does not wait until a leader with a shorter log has reached its first entry."""
    without = Configuration("cluster", "a", {"a": frozenset({A2, A3})}, 2)
    solo = ReplicaHarness(chain(3, 3, 3), promised=3, applied=3, configuration=without)
    solo.state.log = Log(solo.state.log.last)
    solo.receive(A2, append(5, after=chain(leaders_epoch)[0]))
    assert (solo.replica.role.role == "halted") == halts


def test_M2_leader_that_sends_corrupt_entries_is_replaced(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """If the leader sends corrupt log entries, the followers elect another and commits resume.

    Simulates faulty memory on the leader. The followers keep running.
    """
    world = SimulatedCluster({"a": ["a1", "a2", "a3"]})
    world.elect("a1")
    deliver = world.deliver

    def flip(packet: Packet, *, keep: bool = False) -> None:
        """Deliver a packet, corrupting the entry payloads if it is an Append from a1."""
        message = packet.message
        if packet.sender.node == "a1" and isinstance(message, Append):
            entries = tuple(with_fields(entry, payload=b"flipped") for entry in message.entries)
            flipped = with_fields(packet, message=with_fields(message, entries=entries))
            world.packets[world.packets.index(packet)] = packet = flipped
        deliver(packet, keep=keep)

    monkeypatch.setattr(world, "deliver", flip)
    world.propose("a1")
    world.run_until(lambda: world.serving() in (["a2"], ["a3"]))
    before = world.checker.last_committed
    world.propose(world.serving()[0])
    world.settle()
    assert world.checker.last_committed > before
    assert any("a1/da1" in why for n in ("a2", "a3") for why in events(world.nodes[n], "breach"))


@pytest.mark.parametrize(
    ("own", "commit", "theirs", "hint"),
    [
        (chain(3, 3), 0, chain(3, 3, 3, 3), 2),  # beyond the end
        (chain(3, 4, 4, 4), 0, chain(3, 5, 5, 5), 1),  # before the epoch that conflicts
        (chain(3, 3, 3, 3), 2, chain(4, 4, 4, 4), 2),  # never below the commit index
    ],
)
def test_M2_mismatch_reply_hints_at_the_last_index_where_logs_may_agree(
    own: tuple[Entry, ...], commit: int, theirs: tuple[Entry, ...], hint: int
) -> None:
    """On a log mismatch, a follower tells the leader the index from which to resend."""
    solo = ReplicaHarness(own, promised=4, applied=commit)
    solo.receive(A2, append(5, after=theirs[3]))
    assert sent(solo.persist()) == [Mismatch(5, 1, hint)]
    assert solo.state.log.last.hash == own[-1].hash


def test_follower_hints_its_commit_index_if_an_append_precedes_its_in_memory_log() -> None:
    """If the leader sends entries too old to compare, the follower asks for later ones."""
    entries = chain(*[3] * 6)
    solo = ReplicaHarness(entries[3:], base=entries[2], applied=5, promised=3)
    assert sent(solo.receive(A2, append(3, entries[1:], after=entries[0]))) == [Mismatch(3, 1, 5)]


def test_M3_a_heartbeat_is_an_empty_append() -> None:
    """A leader's heartbeat is a replication message with no entries."""
    solo = serving()
    (beat,) = sent(solo.tick(50), object, "a2")
    assert beat == append(10, after=solo.state.log.at(1), commit=1, round=solo.leader.round)


# -- T1, T2 -------------------------------------------------------------------------------------


def following(epoch: int = 7, **more: Any) -> ReplicaHarness:
    """A follower that has just been fenced by a2, the leader of `epoch`."""
    solo = ReplicaHarness(**more)
    solo.feed(LeaderSeen(epoch, "a2", "da2", epoch))
    solo.receive(A2, Fence(epoch, REVISION))
    solo.persist()
    return solo


def campaigns_within(solo: ReplicaHarness, ms: float) -> list[Campaign]:
    """Tick for `ms` without any message, and return the campaigns started."""
    asked = [a for _ in range(int(ms // 10)) for a in solo.tick(10).etcd_requests]
    return [a for a in asked if isinstance(a, Campaign)]


LIMIT = TIMINGS.suspicion_ms * 1.5 + 20
"""The patience of a replica whose random number is 0.5."""


def test_T1_follower_campaigns_when_a_takeover_quorum_suspects_the_leader() -> None:
    """A follower starts an election once enough replicas agree that the leader has failed."""
    solo = following()
    campaigns_within(solo, LIMIT)
    out = solo.receive(A3, Suspicion(7, True))
    (campaign,) = out.etcd_requests
    assert isinstance(campaign, Campaign)
    assert campaign.suspected == 7
    assert out.events[0].detail == f"a2 silent {LIMIT // 10 * 10:.0f} ms, agreed by 2"


def test_T1_peers_vote_to_suspect_the_leader_expires_after_one_suspicion_timeout() -> None:
    """A peer's vote that the leader has failed counts only for a limited time."""
    solo = following()
    assert not solo.receive(A3, Suspicion(7, True)).etcd_requests
    assert not campaigns_within(solo, LIMIT)


@pytest.mark.parametrize(
    ("sender", "vote"),
    [
        (A3, Suspicion(7, False)),
        (A3, Suspicion(6, True)),
        (ReplicaId("a3", "another"), Suspicion(7, True)),
    ],
)
def test_T1_negative_stale_and_non_member_votes_do_not_start_a_campaign(
    sender: ReplicaId, vote: Suspicion
) -> None:
    """No election starts on "no" votes, outdated votes or votes from out-of-sync replicas."""
    solo = following()
    campaigns_within(solo, LIMIT)
    assert not solo.receive(sender, vote).etcd_requests


@pytest.mark.parametrize(
    "configuration",
    [
        Configuration("cluster", "a", {"a": frozenset({A2, A3})}, 2),
        Configuration("cluster", "b", {"a": frozenset({A1}), "b": frozenset({A2})}, 1),
    ],
    ids=["no member", "standby"],
)
def test_T1_only_an_active_site_member_campaigns_when_the_leader_key_is_absent(
    configuration: Configuration,
) -> None:
    """With no leader, only in-sync replicas of the active site start an election."""
    solo = ReplicaHarness(configuration=configuration)
    solo.feed(LeaderSeen(0, "", "", 8))
    assert not campaigns_within(solo, 2000)
    solo.feed(ConfigurationSeen(CONFIGURATION, 9))
    assert [campaign.suspected for campaign in campaigns_within(solo, 2000)] == [0]


def test_T2_suspicion_timeout_restarts_when_a_new_epoch_is_first_seen() -> None:
    """A newly elected leader gets a full failure detection timeout before it is challenged."""
    solo = following()
    campaigns_within(solo, TIMINGS.suspicion_ms)
    solo.feed(LeaderSeen(9, "a3", "da3", 9))
    campaigns_within(solo, TIMINGS.suspicion_ms)
    assert not solo.follower.suspects_leader(solo.now)
    campaigns_within(solo, 100)
    assert solo.follower.suspects_leader(solo.now)


def follower_after_gaps(*gaps_ms):
    """Return a follower that received its leader's heartbeats at the given intervals."""
    solo = following()
    for gap_ms in gaps_ms:
        solo.tick(gap_ms)
        solo.receive(A2, append(7))
    return solo


@pytest.mark.parametrize(
    ("gaps_ms", "timeout_ms"),
    [([50, 100, 50], 200), ([50, 150], 500), ([5_000], 600), ([150, *[100] * 100], 350)],
)
def test_T2_suspicion_timeout_grows_after_late_messages_from_the_leader(gaps_ms, timeout_ms):
    """A follower lengthens its failure detection timeout after late heartbeats."""
    solo = follower_after_gaps(*gaps_ms)
    solo.tick(timeout_ms - 5)
    assert not solo.follower.suspects_leader(solo.now)
    assert sent(solo.receive(A3, Suspect(7)), Suspicion, "a3") == [Suspicion(7, False)]
    solo.tick(10)
    assert sent(solo.receive(A3, Suspect(7)), Suspicion, "a3") == [Suspicion(7, True)]
    solo.tick(TIMINGS.suspicion_ms / 4)
    assert solo.follower.suspects_leader(solo.now)


def test_T2_follower_campaigns_for_a_deleted_leader_key_despite_a_late_append() -> None:
    """A delayed message from a leader that is gone does not prevent an election.

    After a restart, etcd reports no leader and then an older Append arrives.
    """
    solo = ReplicaHarness(promised=9)
    solo.feed(LeaderSeen(0, "", "", 16))
    solo.receive(A2, append(15))
    assert solo.next_campaign().suspected == 0


def test_T2_append_from_an_older_epoch_is_not_a_heartbeat_of_the_new_leader() -> None:
    """Messages from a deposed leader do not hide the failure of its successor.

    a3 wins and crashes before fencing, while a2 keeps sending. a3 must be suspected.
    """
    solo = following()
    solo.feed(LeaderSeen(9, "a3", "da3", 9))
    for _ in range(10):
        campaigns_within(solo, 100)
        solo.receive(A2, append(7))
        solo.persist()
    assert (solo.follower.leader, solo.follower.leader_epoch) == ("a3", 9)
    (campaign,) = solo.receive(A2, Suspicion(9, True)).etcd_requests
    assert isinstance(campaign, Campaign)
    assert campaign.suspected == 9


def test_T2_refused_connection_makes_the_leader_suspect_until_its_next_message() -> None:
    """A refused connection marks the leader as failed at once, until it is heard from again."""
    solo = following()
    solo.feed(PeerRefused("a3"))
    assert not solo.follower.suspects_leader(solo.now)
    assert sent(solo.feed(PeerRefused("a2")), Suspect, "a3") == [Suspect(7)]
    solo.receive(A2, append(7))
    assert not solo.follower.suspects_leader(solo.now)
    solo.feed(PeerRefused("a2"))
    assert solo.receive(A3, Suspicion(7, True)).etcd_requests


PAIR = Configuration("cluster", "a", {"a": frozenset({A1, A2})}, 1)


@pytest.mark.parametrize("refused", [False, True])
def test_T2_sole_follower_waits_out_the_eviction_timeout_before_campaigning(
    refused: bool,
) -> None:
    """A lone follower delays an election, so that a live leader can evict it first.

    It does not wait if the leader refuses connections.
    """
    solo = following(configuration=PAIR)
    if refused:
        campaigns = solo.feed(PeerRefused("a2")).etcd_requests
    else:
        wait = TIMINGS.eviction_ms + TIMINGS.suspicion_ms * 1.125 + TIMINGS.etcd_deadline_ms
        assert not campaigns_within(solo, wait - 20)
        campaigns = campaigns_within(solo, 50)
    assert [campaign.suspected for campaign in campaigns] == [7]


def test_T2_backoff_grows_after_each_lost_campaign() -> None:
    """A replica waits longer before each new election attempt after losing one."""
    solo = ReplicaHarness()
    solo.feed(LeaderSeen(0, "", "", 8))
    gaps = []
    for _ in range(4):
        start = solo.now
        campaign = solo.next_campaign()
        gaps.append(solo.now - start)
        solo.feed(CampaignLost(campaign.attempt, "held"))
    assert gaps[1:] == sorted(gaps[1:])
    assert gaps[3] >= 3 * gaps[1]


def test_T2_follower_votes_to_suspect_only_its_current_leader_after_the_timeout() -> None:
    """A follower agrees that the leader has failed only after its own timeout for that leader."""
    solo = following()
    assert sent(solo.receive(A3, Suspect(7))) == [Suspicion(7, False)]
    campaigns_within(solo, TIMINGS.suspicion_ms + 20)
    assert sent(solo.receive(A3, Suspect(7))) == [Suspicion(7, True)]
    assert sent(solo.receive(A3, Suspect(6))) == [Suspicion(6, False)]


def test_T2_follower_learns_a_new_epoch_from_a_peers_vote_request() -> None:
    """A follower learns of a newer leadership term from a peer that asks for its vote.

    Older etcd events do not undo this, and the matching one supplies the leader's name.
    """
    solo = following()
    campaigns_within(solo, TIMINGS.suspicion_ms * 2)
    assert sent(solo.receive(A3, Suspect(9))) == [Suspicion(9, False)]
    assert not solo.follower.suspects_leader(solo.now)
    solo.feed(LeaderSeen(0, "", "", 8))
    solo.feed(LeaderSeen(8, "a2", "da2", 8))
    assert solo.follower.leader_epoch == 9
    solo.feed(LeaderSeen(9, "a3", "da3", 9))
    assert (solo.follower.leader, solo.follower.leader_epoch) == ("a3", 9)
    campaigns_within(solo, TIMINGS.suspicion_ms + 20)
    assert sent(solo.receive(A3, Suspect(9))) == [Suspicion(9, True)]


def test_T2_a_voter_that_is_cut_off_from_etcd_does_not_block_a_takeover() -> None:
    """A follower that cannot reach etcd can still vote to replace a failed leader.

    a1 wins the key but is isolated; a2 and a3 are enough to replace it.
    """
    world = SimulatedCluster({"a": ["a1", "a2", "a3"]})
    world.elect("a2")
    world.isolate("a1")
    world.etcd_cut = {"a3"}
    world.expire("a2")
    world.watch("a1")
    while not world.requests:
        world.tick("a1", ms=10)
    world.execute(world.requests[0])
    world.answer(world.requests[0])
    world.run_until(lambda: not world.serving())
    world.run_until(lambda: world.serving() == ["a2"])


def test_H1_target_of_a_leadership_handover_campaigns_at_once() -> None:
    """The node chosen in a leadership handover starts its election without delay."""
    solo = following()
    (campaign,) = solo.receive(A2, Handover(7)).etcd_requests
    assert isinstance(campaign, Campaign)
    assert campaign.suspected == 7
    assert not solo.receive(A2, Handover(7)).etcd_requests  # the leader repeats its request


def test_H1_handover_is_ignored_for_another_epoch_or_by_a_non_member() -> None:
    """A handover message is ignored if it is outdated, or its receiver is not in sync."""
    solo = following()
    assert not solo.receive(A2, Handover(6)).etcd_requests
    solo.receive(A3, Fence(8, REVISION))
    assert not solo.receive(A2, Handover(7)).etcd_requests
    left = following(configuration=Configuration("cluster", "a", {"a": frozenset({A2, A3})}, 2))
    assert not left.receive(A2, Handover(7)).etcd_requests


def test_T9_follower_rejects_proposals_and_reads_with_the_leaders_name() -> None:
    """A follower accepts no writes or linearizable reads, and names the leader instead."""
    solo = following()
    assert solo.feed(Proposed(1, b"x")).responses == [NotProposed(1, "a2")]
    assert solo.feed(Inquired(2)).responses == [ReadRefused(2, "a2")]
