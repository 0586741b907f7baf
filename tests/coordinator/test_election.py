"""The election state machine of one node: leader key and configuration changes (E2 to E5)."""

from __future__ import annotations

import pytest

from coordinator.configuration import Configuration, ReplicaId
from coordinator.election import Election, Input, LeaseGranted, LeaseLost, Ticked
from coordinator.election_messages import (
    Campaign,
    CampaignLost,
    ChangeConfiguration,
    ConfigurationSeen,
    GuardFailed,
    GuardPassed,
    GuardUnknown,
    LeaderSeen,
    Resign,
    Won,
)
from coordinator.keyvalue import Delete, Put, Unchanged
from coordinator.records import Keys, LeaderRecord
from coordinator.transactions import (
    Answered,
    Confirm,
    EtcdState,
    LeaderChanged,
    NotDone,
    Output,
    PutLeader,
    ReadBack,
    Request,
    Unknown,
    transaction,
)

ME = ReplicaId("a", "disk-a")
OTHER = ReplicaId("b", "disk-b")
LIFE = "life1"
CAMPAIGN_MS = 2400
RETRY_MS = 100


def configuration(*members: ReplicaId) -> Configuration:
    """One site, `east`, with these members (ME and OTHER if none are named)."""
    return Configuration("c1", "east", {"east": frozenset(members or (ME, OTHER))}, 1)


def record(who: ReplicaId, nonce: str = "other.1", epoch: int = 0) -> LeaderRecord:
    """What `who` puts in the leader key."""
    return LeaderRecord(who.node, who.disk, "east", f"{who.node}:7101", nonce, epoch)


def seen(
    revision: int,
    leader: LeaderRecord | None = None,
    *,
    revision_of_configuration: int = 5,
    value: Configuration | None = None,
) -> EtcdState:
    """etcd at `revision`, led by `leader` (whose epoch it carries) or by nobody."""
    return EtcdState(
        revision=revision,
        epoch=leader.epoch if leader else 0,
        leader=leader,
        configuration_revision=revision_of_configuration,
        configuration=value or configuration(),
    )


class Life:
    """An election with a clock, told things one by one."""

    def __init__(self, lease: int = 77) -> None:
        self.now_ms = 1000
        self.election = Election(
            ME, "east", "a:7101", LIFE, campaign_ms=CAMPAIGN_MS, retry_ms=RETRY_MS
        )
        if lease:
            self.hears(LeaseGranted(lease))

    def hears(self, said: Input) -> Output:
        """Step, now."""
        return self.election.step(said, self.now_ms)

    def passes(self, ms: int) -> None:
        self.now_ms += ms


def put(attempt: str = "t1", suspected: int = 0, revision: int = 5, lease: int = 77) -> PutLeader:
    """The transaction of this life's attempt."""
    return PutLeader(record(ME, f"{LIFE}.{attempt}"), suspected, revision, lease)


def mine(epoch: int, attempt: str = "t1") -> LeaderRecord:
    """The leader key as this life's attempt puts it."""
    return record(ME, f"{LIFE}.{attempt}", epoch)


def only(requests: list[Request]) -> Request:
    assert len(requests) == 1, requests
    return requests[0]


ASKED = Campaign("t1", 0, 5)


def campaigning() -> Life:
    """A life that has asked for the key."""
    life = Life()
    life.hears(ASKED)
    return life


def winner(epoch: int = 10) -> Life:
    """A life that holds the key at `epoch`."""
    life = campaigning()
    life.hears(Answered(put(), True, seen(epoch, mine(epoch))))
    out = life.hears(Answered(Confirm("life1.t1", epoch), True, seen(epoch, mine(epoch))))
    assert Won("t1", epoch, configuration(), 5) in out.events
    return life


# --- E2 -------------------------------------------------------------------------------------


def test_E2_campaign_transaction_compares_leader_and_configuration_and_uses_the_lease() -> None:
    life = Life(lease=42)
    out = life.hears(Campaign("t1", 8, 5))
    request = put(suspected=8, revision=5, lease=42)
    assert only(out.requests) == request
    assert out.events == []
    keys = Keys("c1")
    guards, made, _ = transaction(keys, request)
    assert guards == (Unchanged(keys.leader, 8), Unchanged(keys.configuration, 5))
    assert made[0] == Put(keys.leader, request.record.to_json(), 42)


@pytest.mark.parametrize(
    ("found", "why"),
    [
        (seen(9, record(OTHER, epoch=9)), "b leads, epoch 9"),
        (seen(9, revision_of_configuration=9), "the configuration is at 9"),
    ],
)
def test_E2_campaign_is_lost_if_the_leader_or_configuration_has_changed(
    found: EtcdState, why: str
) -> None:
    out = campaigning().hears(Answered(put(), False, found))
    assert [type(event) for event in out.events[:-1]] == [LeaderSeen, ConfigurationSeen]
    assert out.events[-1] == CampaignLost("t1", why)
    assert out.requests == []


def test_E2_campaign_retries_against_an_absent_key_if_the_suspected_key_was_deleted() -> None:
    life = Life()
    life.hears(Campaign("t1", 8, 5))
    out = life.hears(Answered(put(suspected=8), False, seen(9)))
    assert only(out.requests) == put(suspected=0)


def test_E2_own_leader_key_is_rewritten_only_by_a_new_campaign() -> None:
    life = winner(10)
    assert life.hears(LeaseGranted(78)).requests == []
    out = life.hears(Campaign("t2", 10, 5))
    assert only(out.requests) == put("t2", suspected=10, lease=78)
    answer = Answered(put("t2", suspected=10, lease=78), True, seen(12, mine(12, "t2")))
    out = life.hears(answer)
    assert only(out.requests) == Confirm("life1.t2", 12)


def test_E2_campaign_waits_for_a_lease() -> None:
    """An expired lease is not reused."""
    life = Life(lease=0)
    assert life.hears(ASKED).requests == []
    assert only(life.hears(LeaseGranted(77)).requests) == put(lease=77)
    life.hears(LeaseLost(77))
    life.hears(NotDone(put(), "lease not found"))
    life.passes(RETRY_MS)
    assert life.hears(Ticked()).requests == []
    assert only(life.hears(LeaseGranted(78)).requests) == put(lease=78)


# --- T3 -------------------------------------------------------------------------------------


def test_T3_win_is_reported_only_after_rereading_the_configuration() -> None:
    life = campaigning()
    out = life.hears(Answered(put(), True, seen(10, mine(10))))
    assert only(out.requests) == Confirm("life1.t1", 10)
    assert out.events == [ConfigurationSeen(configuration(), 5)]
    out = life.hears(Answered(Confirm("life1.t1", 10), True, seen(11, mine(10))))
    assert out.events == [Won("t1", 10, configuration(), 5), LeaderSeen(10, "a", "disk-a", 10)]


@pytest.mark.parametrize("member", [OTHER, ReplicaId("a", "another-disk")])
def test_T3_winner_deletes_its_leader_key_if_it_is_not_a_member(member: ReplicaId) -> None:
    life = campaigning()
    value = configuration(member)
    life.hears(Answered(put(), True, seen(10, mine(10), value=value)))
    out = life.hears(Answered(Confirm("life1.t1", 10), True, seen(10, mine(10), value=value)))
    assert out.events == [CampaignLost("t1", "not in the active site's in-sync set")]
    assert only(out.requests) == Resign(10)


# --- E3 -------------------------------------------------------------------------------------


def test_T3_failed_confirmation_read_is_retried_until_the_winner_resigns() -> None:
    life = campaigning()
    life.hears(Answered(put(), True, seen(10, mine(10))))
    confirm = Confirm("life1.t1", 10)
    life.hears(NotDone(confirm, "away"))
    life.passes(RETRY_MS)
    assert life.hears(Ticked()).requests == [confirm]
    life.passes(CAMPAIGN_MS)
    out = life.hears(Ticked())
    assert out.requests == [Resign(10)]
    assert [type(event) for event in out.events] == [CampaignLost]
    # The answer that comes now changes nothing.
    assert life.hears(Answered(confirm, True, seen(10, mine(10)))).events == []


def test_E3_read_back_after_an_unknown_outcome_recognises_the_win_by_its_nonce() -> None:
    """The read precedes any resend, and is retried if it fails."""
    life = campaigning()
    assert only(life.hears(Unknown(put(), "no answer")).requests) == ReadBack(put())
    life.hears(NotDone(ReadBack(put()), "away"))
    assert life.election.wake_ms == life.now_ms + RETRY_MS
    life.passes(RETRY_MS)
    assert life.hears(Ticked()).requests == [ReadBack(put())]
    out = life.hears(Answered(ReadBack(put()), True, seen(11, mine(10))))
    assert only(out.requests) == Confirm("life1.t1", 10)


def test_E3_campaign_is_resent_if_the_read_back_shows_the_old_state() -> None:
    life = Life()
    life.hears(Campaign("t1", 8, 5))
    life.hears(Unknown(put(suspected=8), "no answer"))
    old = seen(9, record(OTHER, epoch=8))
    out = life.hears(Answered(ReadBack(put(suspected=8)), True, old))
    assert only(out.requests) == put(suspected=8)
    # The first copy won in between: the second finds our own nonce.
    out = life.hears(Answered(put(suspected=8), False, seen(11, mine(10))))
    assert only(out.requests) == Confirm("life1.t1", 10)


def given_up(*answers: Input) -> Life:
    """A life that heard this of t1, and gave up waiting for its outcome."""
    life = campaigning()
    for answer in answers:
        life.hears(answer)
    life.passes(CAMPAIGN_MS)
    assert [type(event) for event in life.hears(Ticked()).events] == [CampaignLost]
    return life


UNKNOWN = Unknown(put(), "no answer")


@pytest.mark.parametrize(
    ("before", "late"),
    [
        ([UNKNOWN], LeaderChanged(20, 20, mine(20))),
        # Nothing was under way when it was given up.
        ([UNKNOWN, NotDone(ReadBack(put()), "away")], LeaderChanged(20, 20, mine(20))),
        ([], Answered(put(), True, seen(20, mine(20)))),
    ],
)
@pytest.mark.parametrize("confirmed", [True, False])
def test_E3_win_after_a_campaign_timeout_is_confirmed_and_reported(
    before: list[Input], late: Input, confirmed: bool
) -> None:
    """If the confirmation fails, the node resigns without a second CampaignLost."""
    life = given_up(*before)
    confirm = Confirm("life1.t1", 20)
    assert only(life.hears(late).requests) == confirm
    if confirmed:
        out = life.hears(Answered(confirm, True, seen(20, mine(20))))
        assert Won("t1", 20, configuration(), 5) in out.events
    else:
        life.passes(CAMPAIGN_MS)
        out = life.hears(Ticked())
        assert (out.events, out.requests) == ([], [Resign(20)])


@pytest.mark.parametrize(
    "former",
    [record(ME, "life0.t9", 8), record(ReplicaId("a", "old-disk"), "life0.t9", 8)],
    ids=["former life", "former disk"],
)
def test_E3_leader_key_of_a_previous_incarnation_is_deleted_with_a_revision_guard(
    former: LeaderRecord,
) -> None:
    life = Life()
    out = life.hears(seen(9, former))
    assert only(out.requests) == Resign(8)
    life.hears(NotDone(Resign(8), "away"))
    life.passes(RETRY_MS)
    assert life.hears(Ticked()).requests == [Resign(8)]
    out = life.hears(Answered(Resign(8), True, seen(10)))
    assert out.events == [LeaderSeen(0, "", "", 10)]
    assert life.election.wake_ms is None


# --- Resigning, and what is seen --------------------------------------------------------------


def test_resignation_is_retried_until_etcd_confirms_it() -> None:
    life = winner(10)
    assert only(life.hears(Resign(10)).requests) == Resign(10)
    life.hears(Unknown(Resign(10), "no answer"))
    life.passes(RETRY_MS)
    assert life.hears(Ticked()).requests == [Resign(10)]
    life.hears(Unknown(Resign(10), "no answer"))
    # The watch settles it as well as an answer.
    assert life.hears(LeaderChanged(11, 0, None)).events == [LeaderSeen(0, "", "", 11)]
    assert life.election.wake_ms is None


def test_initial_leader_state_is_reported_even_if_the_key_is_absent_or_invalid() -> None:
    out = Life().hears(seen(3))
    assert out.events == [LeaderSeen(0, "", "", 3), ConfigurationSeen(configuration(), 5)]
    assert Life().hears(LeaderChanged(9, 9, None)).events == [LeaderSeen(9, "", "", 9)]


# --- Guarded changes of the configuration (E4, E5, S4) ----------------------------------------

OLD = configuration()
NEW = configuration(ME)
CHANGE = ChangeConfiguration(3, 10, 5, NEW)


def asked(change: ChangeConfiguration = CHANGE) -> Life:
    """A life whose change 3 is under way, in epoch 10."""
    life = Life()
    assert only(life.hears(change).requests) == change
    return life


def test_E5_switchover_transaction_compares_epoch_and_revision_and_deletes_the_leader_key() -> None:
    keys = Keys("c1")
    guards, made, _ = transaction(keys, ChangeConfiguration(3, 10, 5, NEW, switches=True))
    assert guards == (Unchanged(keys.leader, 10), Unchanged(keys.configuration, 5))
    assert made[:2] == (Put(keys.configuration, NEW.to_json()), Delete(keys.leader))


def test_E4_successful_configuration_change_is_reported_once_with_its_revision() -> None:
    life = asked()
    after = seen(12, mine(10), revision_of_configuration=12, value=NEW)
    out = life.hears(Answered(CHANGE, True, after))
    assert out.events[-2:] == [ConfigurationSeen(NEW, 12), GuardPassed(3, 12)]
    assert life.hears(Answered(CHANGE, False, after)).events == []


@pytest.mark.parametrize(
    ("leader", "value"),
    [(None, NEW), (record(OTHER, epoch=11), NEW), (mine(10), configuration(OTHER))],
    ids=["gone", "another's", "another configuration"],
)
def test_E4_configuration_change_fails_if_the_epoch_or_configuration_differs(
    leader: LeaderRecord | None, value: Configuration
) -> None:
    """A different epoch fails the change even if etcd holds the target configuration."""
    after = seen(12, leader, revision_of_configuration=11, value=value)
    assert asked().hears(Answered(CHANGE, False, after)).events[-1] == GuardFailed(3)


def test_S4_read_back_confirms_a_configuration_change_with_unknown_outcome() -> None:
    life = asked()
    assert only(life.hears(Unknown(CHANGE, "no answer")).requests) == ReadBack(CHANGE)
    after = seen(14, mine(10), revision_of_configuration=12, value=NEW)
    assert life.hears(Answered(ReadBack(CHANGE), True, after)).events[-1] == GuardPassed(3, 12)


def test_S4_configuration_change_stays_unknown_if_the_read_back_shows_the_old_value() -> None:
    life = asked()
    life.hears(Unknown(CHANGE, "no answer"))
    out = life.hears(Answered(ReadBack(CHANGE), True, seen(14, mine(10), value=OLD)))
    assert not [e for e in out.events if isinstance(e, GuardPassed | GuardFailed | GuardUnknown)]
    life.passes(RETRY_MS)
    assert life.hears(Ticked()).events == [GuardUnknown(3)]


def test_S4_watch_event_confirms_a_configuration_change_while_the_leader_key_is_held() -> None:
    life = asked()
    life.hears(LeaderChanged(10, 10, mine(10)))
    out = life.hears(ConfigurationSeen(NEW, 12))
    assert out.events == [ConfigurationSeen(NEW, 12), GuardPassed(3, 12)]
    assert not life.hears(Unknown(CHANGE, "no answer")).requests


@pytest.mark.parametrize("later", [(0, None), (11, record(OTHER, epoch=11))], ids=["gone", "other"])
def test_S4_watch_event_does_not_confirm_a_change_after_the_leader_key_is_lost(
    later: tuple[int, LeaderRecord | None],
) -> None:
    life = asked()
    life.hears(LeaderChanged(10, 10, mine(10)))
    life.hears(LeaderChanged(11, *later))
    out = life.hears(ConfigurationSeen(NEW, 12))
    assert out.events == [ConfigurationSeen(NEW, 12)]


@pytest.mark.parametrize(
    "answers",
    [
        [Unknown(CHANGE, "no answer"), NotDone(ReadBack(CHANGE), "away")],
        [NotDone(CHANGE, "away")],  # never sent: unknown too, and not at once
    ],
)
def test_S4_resent_configuration_change_passes_if_the_first_attempt_committed(
    answers: list[Input],
) -> None:
    life = asked()
    assert [life.hears(answer).events for answer in answers] == [[] for _ in answers]
    assert life.election.wake_ms == life.now_ms + RETRY_MS
    life.passes(RETRY_MS)
    assert life.hears(Ticked()).events == [GuardUnknown(3)]
    assert life.election.wake_ms is None
    assert only(life.hears(CHANGE).requests) == CHANGE
    after = seen(14, mine(10), revision_of_configuration=12, value=NEW)
    assert life.hears(Answered(CHANGE, False, after)).events[-1] == GuardPassed(3, 12)
