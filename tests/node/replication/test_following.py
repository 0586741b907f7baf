"""Following: what an Append may do to the log (M1, M2), when a leader is thought gone (T1, T2)."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
from msgspec.structs import replace as with_fields

from coordinator.configuration import Configuration, ReplicaId
from coordinator.election_messages import Campaign, CampaignLost, ConfigurationSeen, LeaderSeen
from node.replication import Timings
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
from node.replication.log import Entry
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
    Solo,
    append,
    chain,
    sent,
    serving,
)
from tests.node.replication.world import Packet, World, events

TIMINGS = Timings()


def test_M1_an_ack_names_what_was_matched_and_only_that_is_committed() -> None:
    """Not the last index, whatever the leader has committed."""
    old = chain(3, 3, 3, 3)
    solo = Solo(old, promised=3)
    out = solo.hear(A2, append(5, after=old[1], commit=4))
    assert (solo.state.commit, out.apply) == (2, list(old[:2]))
    assert sent(solo.persist()) == [Ack(5, 1, 2)]


def test_M2_an_agreeing_suffix_beyond_the_append_is_kept() -> None:
    entries = chain(3, 3, 3)
    solo = Solo(entries, promised=3)
    out = solo.hear(A2, append(3, entries[:1]))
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
def test_M2_what_no_leader_can_send_is_refused_and_changes_nothing(
    message: Append, why: str
) -> None:
    """Above all it never replaces what is committed, here two entries."""
    solo = Solo(THREE, promised=3, applied=2)
    out = solo.hear(A2, message)
    (event,) = out.events
    assert out == Output(events=[event])
    assert event.kind == "breach"
    assert event.detail.startswith(f"rejected leader a2/da2 of epoch {message.epoch}: ")
    assert why in event.detail
    assert solo.state.log.last.hash == THREE[-1].hash


def test_M2_a_leader_that_was_refused_is_silent_to_us_for_a_while() -> None:
    """Not for good: one wrong bit on the way is enough."""
    entries = chain(3, 3)
    solo = Solo(promised=3)
    solo.follow(3)
    solo.hear(A1, append(3, (entries[1],)))
    assert solo.hear(A1, append(3, entries)) == Output()
    assert solo.hear(A1, Offer(3, 9, 3, b"h" * 32)) == Output()
    solo.tick(2 * solo.state.timings.suspicion_ms + 1)
    assert solo.follower.suspects(solo.now)
    solo.hear(A1, append(3, entries), ms=DISTRUST * solo.state.timings.eviction_ms)
    assert solo.state.log.last_index == 2
    assert not solo.follower.suspects(solo.now)


def test_T8_a_leader_that_was_refused_is_told_of_a_higher_epoch() -> None:
    solo = Solo(promised=3)
    solo.follow(3)
    solo.hear(A1, append(3, chain(3, 3)[1:]))
    solo.hear(A2, append(5))
    assert sent(solo.hear(A1, append(3))) == [Refuse(3, 5, REVISION)]


def test_M2_whose_own_log_is_no_chain_halts() -> None:
    solo = Solo(chain(3, 3), promised=3, applied=2)
    flipped = with_fields(solo.state.log.at(2), payload=b"flipped")
    solo.state.log.truncate_after(1)
    solo.state.log.extend([flipped])
    solo.replica.step(Received(A2, append(5, after=chain(4, 4)[1])), solo.now)
    assert solo.replica.role.role == "halted"


def test_M2_who_does_not_count_and_disagrees_halts() -> None:
    """It may have been away when a promotion gave up what it holds (X4)."""
    without = Configuration("cluster", "a", {"a": frozenset({A2, A3})}, 2)
    solo = Solo(chain(3, 3), promised=3, applied=2, configuration=without)
    solo.hear(A2, append(5, after=chain(4, 4)[1]))
    assert solo.replica.role.role == "halted"


def test_M2_a_leader_whose_entries_are_no_chain_is_replaced(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Its memory is bad: a bit flips in all that it sends. Nobody else stops for it."""
    world = World({"a": ["a1", "a2", "a3"]})
    world.elect("a1")
    deliver = world.deliver

    def flip(packet: Packet, *, keep: bool = False) -> None:
        message = packet.message
        if packet.sender.node == "a1" and isinstance(message, Append):
            entries = tuple(with_fields(entry, payload=b"flipped") for entry in message.entries)
            flipped = replace(packet, message=with_fields(message, entries=entries))
            world.packets[world.packets.index(packet)] = packet = flipped
        deliver(packet, keep=keep)

    monkeypatch.setattr(world, "deliver", flip)
    world.propose("a1")
    world.run_until(lambda: world.serving() in (["a2"], ["a3"]))
    before = world.witness.last_committed
    world.propose(world.serving()[0])
    world.settle()
    assert world.witness.last_committed > before
    assert any("a1/da1" in why for n in ("a2", "a3") for why in events(world.nodes[n], "breach"))


@pytest.mark.parametrize(
    ("own", "commit", "theirs", "hint"),
    [
        (chain(3, 3), 0, chain(3, 3, 3, 3), 2),  # beyond the end
        (chain(3, 4, 4, 4), 0, chain(3, 5, 5, 5), 1),  # before the epoch that conflicts
        (chain(3, 3, 3, 3), 2, chain(4, 4, 4, 4), 2),  # never below the commit index
    ],
)
def test_M2_a_mismatch_hints_where_both_logs_may_agree(
    own: tuple[Entry, ...], commit: int, theirs: tuple[Entry, ...], hint: int
) -> None:
    solo = Solo(own, promised=4, applied=commit)
    solo.hear(A2, append(5, after=theirs[3]))
    assert sent(solo.persist()) == [Mismatch(5, 1, hint)]
    assert solo.state.log.last.hash == own[-1].hash


def test_append_below_what_memory_holds_meets_at_the_own_commit_index() -> None:
    entries = chain(*[3] * 6)
    solo = Solo(entries[3:], base=entries[2], applied=5, promised=3)
    assert sent(solo.hear(A2, append(3, entries[1:], after=entries[0]))) == [Mismatch(3, 1, 5)]


def test_M3_a_heartbeat_is_an_empty_append() -> None:
    solo = serving()
    (beat,) = sent(solo.tick(50), object, "a2")
    assert beat == append(10, after=solo.state.log.at(1), commit=1, round=solo.leader.round)


# -- T1, T2 -------------------------------------------------------------------------------------


def following(epoch: int = 7, **more: Any) -> Solo:
    """It has heard the Fence of a2, which leads `epoch`, just now."""
    solo = Solo(**more)
    solo.feed(LeaderSeen(epoch, "a2", "da2", epoch))
    solo.hear(A2, Fence(epoch, REVISION))
    solo.persist()
    return solo


def silence(solo: Solo, ms: float) -> list[Campaign]:
    """Nothing but ticks for so long. Returns what it asked of etcd."""
    asked = [a for _ in range(int(ms // 10)) for a in solo.tick(10).ask_registry]
    return [a for a in asked if isinstance(a, Campaign)]


LIMIT = TIMINGS.suspicion_ms * 1.5 + 20
"""The patience of a replica whose random number is 0.5."""


def test_T1_a_takeover_quorum_that_suspects_may_campaign() -> None:
    solo = following()
    silence(solo, LIMIT)
    out = solo.hear(A3, Suspicion(7, True))
    (campaign,) = out.ask_registry
    assert isinstance(campaign, Campaign)
    assert campaign.suspected == 7
    assert out.events[0].detail == f"a2 silent {LIMIT // 10 * 10:.0f} ms, agreed by 2"


def test_T1_a_vote_before_the_own_suspicion_is_good_for_one_suspicion_time() -> None:
    solo = following()
    assert not solo.hear(A3, Suspicion(7, True)).ask_registry
    assert not silence(solo, LIMIT)


@pytest.mark.parametrize(
    ("sender", "vote"),
    [
        (A3, Suspicion(7, False)),
        (A3, Suspicion(6, True)),
        (ReplicaId("a3", "another"), Suspicion(7, True)),
    ],
)
def test_T1_votes_that_do_not_count(sender: ReplicaId, vote: Suspicion) -> None:
    solo = following()
    silence(solo, LIMIT)
    assert not solo.hear(sender, vote).ask_registry


@pytest.mark.parametrize(
    "configuration",
    [
        Configuration("cluster", "a", {"a": frozenset({A2, A3})}, 2),
        Configuration("cluster", "b", {"a": frozenset({A1}), "b": frozenset({A2})}, 1),
    ],
    ids=["no member", "standby"],
)
def test_T1_only_a_member_of_the_active_site_campaigns_when_the_key_is_absent(
    configuration: Configuration,
) -> None:
    solo = Solo(configuration=configuration)
    solo.feed(LeaderSeen(0, "", "", 8))
    assert not silence(solo, 2000)
    solo.feed(ConfigurationSeen(CONFIGURATION, 9))
    assert [campaign.suspected for campaign in silence(solo, 2000)] == [0]


def test_T2_suspicion_counts_from_first_learning_of_the_epoch() -> None:
    solo = following()
    silence(solo, 500)
    solo.feed(LeaderSeen(9, "a3", "da3", 9))
    silence(solo, 500)
    assert not solo.follower.suspects(solo.now)
    silence(solo, 100)
    assert solo.follower.suspects(solo.now)


def follower_after_gaps(*gaps_ms):
    solo = following()
    for gap_ms in gaps_ms:
        solo.tick(gap_ms)
        solo.hear(A2, append(7))
    return solo


@pytest.mark.parametrize(
    ("gaps_ms", "timeout_ms"),
    [([50, 100, 50], 500), ([50, 150], 800), ([5_000], 1_500), ([150, *[100] * 100], 650)],
)
def test_T2_timeout_grows_with_the_leaders_recent_lateness(gaps_ms, timeout_ms):
    solo = follower_after_gaps(*gaps_ms)
    solo.tick(timeout_ms - 5)
    assert not solo.follower.suspects(solo.now)
    assert sent(solo.hear(A3, Suspect(7)), Suspicion, "a3") == [Suspicion(7, False)]
    solo.tick(10)
    assert sent(solo.hear(A3, Suspect(7)), Suspicion, "a3") == [Suspicion(7, True)]
    solo.tick(TIMINGS.suspicion_ms / 4)
    assert solo.follower.suspects(solo.now)


def test_T2_a_late_word_of_a_key_that_is_known_to_be_gone_does_not_bring_it_back() -> None:
    """After a restart: etcd says that nobody leads, then an Append of before comes in."""
    solo = Solo(promised=9)
    solo.feed(LeaderSeen(0, "", "", 16))
    solo.hear(A2, append(15))
    assert solo.next_campaign().suspected == 0


def test_T2_an_append_of_an_older_epoch_is_no_sign_of_life_of_the_newer_holder() -> None:
    """a3 wins and dies before its Fence arrives; a2 goes on a while: a3 must still be suspected."""
    solo = following()
    solo.feed(LeaderSeen(9, "a3", "da3", 9))
    for _ in range(10):
        silence(solo, 100)
        solo.hear(A2, append(7))
        solo.persist()
    assert (solo.follower.leader, solo.follower.leader_epoch) == ("a3", 9)
    (campaign,) = solo.hear(A2, Suspicion(9, True)).ask_registry
    assert isinstance(campaign, Campaign)
    assert campaign.suspected == 9


def test_T2_a_refused_connection_counts_at_once_and_until_the_leader_speaks() -> None:
    solo = following()
    solo.feed(PeerRefused("a3"))
    assert not solo.follower.suspects(solo.now)
    solo.feed(PeerRefused("a2"))
    assert sent(solo.tick(10), Suspect, "a3") == [Suspect(7)]
    solo.hear(A2, append(7))
    assert not solo.follower.suspects(solo.now)
    solo.feed(PeerRefused("a2"))
    assert solo.hear(A3, Suspicion(7, True)).ask_registry


PAIR = Configuration("cluster", "a", {"a": frozenset({A1, A2})}, 1)


@pytest.mark.parametrize("refused", [False, True])
def test_T2_where_one_may_take_over_alone_it_waits_for_the_leader_to_evict_first(
    refused: bool,
) -> None:
    """Unless nobody listens there any more."""
    solo = following(configuration=PAIR)
    if refused:
        solo.feed(PeerRefused("a2"))
    else:
        wait = TIMINGS.eviction_ms + TIMINGS.suspicion_ms * 1.125 + TIMINGS.etcd_deadline_ms
        assert not silence(solo, wait - 20)
    assert [campaign.suspected for campaign in silence(solo, 50)] == [7]


def test_T2_a_loser_waits_longer_each_time() -> None:
    solo = Solo()
    solo.feed(LeaderSeen(0, "", "", 8))
    gaps = []
    for _ in range(4):
        start = solo.now
        campaign = solo.next_campaign()
        gaps.append(solo.now - start)
        solo.feed(CampaignLost(campaign.attempt, "held"))
    assert gaps[1:] == sorted(gaps[1:])
    assert gaps[3] >= 3 * gaps[1]


def test_T2_answers_to_suspect_say_what_it_thinks() -> None:
    solo = following()
    assert sent(solo.hear(A3, Suspect(7))) == [Suspicion(7, False)]
    silence(solo, TIMINGS.suspicion_ms + 20)
    assert sent(solo.hear(A3, Suspect(7))) == [Suspicion(7, True)]
    assert sent(solo.hear(A3, Suspect(6))) == [Suspicion(6, False)]


def test_T2_an_epoch_is_learnt_of_from_a_peer_that_asks() -> None:
    """It suspects from then on. What etcd says later takes nothing back, and names the leader."""
    solo = following()
    silence(solo, TIMINGS.suspicion_ms * 2)
    assert sent(solo.hear(A3, Suspect(9))) == [Suspicion(9, False)]
    assert not solo.follower.suspects(solo.now)
    solo.feed(LeaderSeen(0, "", "", 8))
    solo.feed(LeaderSeen(8, "a2", "da2", 8))
    assert solo.follower.leader_epoch == 9
    solo.feed(LeaderSeen(9, "a3", "da3", 9))
    assert (solo.follower.leader, solo.follower.leader_epoch) == ("a3", 9)
    silence(solo, TIMINGS.suspicion_ms + 20)
    assert sent(solo.hear(A3, Suspect(9))) == [Suspicion(9, True)]


def test_T2_a_voter_that_is_cut_off_from_etcd_does_not_block_a_takeover() -> None:
    """a1 has won and reaches nobody; a2 and a3 are enough to replace it."""
    world = World({"a": ["a1", "a2", "a3"]})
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


def test_H1_a_handover_makes_the_target_campaign_at_once() -> None:
    solo = following()
    (campaign,) = solo.hear(A2, Handover(7)).ask_registry
    assert isinstance(campaign, Campaign)
    assert campaign.suspected == 7


def test_H1_a_handover_of_another_epoch_or_to_who_left_the_set_is_ignored() -> None:
    solo = following()
    assert not solo.hear(A2, Handover(6)).ask_registry
    solo.hear(A3, Fence(8, REVISION))
    assert not solo.hear(A2, Handover(7)).ask_registry
    left = following(configuration=Configuration("cluster", "a", {"a": frozenset({A2, A3})}, 2))
    assert not left.hear(A2, Handover(7)).ask_registry


def test_T9_a_follower_answers_not_proposed_and_names_the_leader() -> None:
    solo = following()
    assert solo.feed(Proposed(1, b"x")).answer == [NotProposed(1, "a2")]
    assert solo.feed(Inquired(2)).answer == [ReadRefused(2, "a2")]
