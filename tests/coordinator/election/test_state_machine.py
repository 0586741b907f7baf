"""The election state machine of one node: leader key and configuration changes (E2 to E5)."""

import pytest

from coordinator.configuration import Configuration, ReplicaId
from coordinator.election.messages import (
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
from coordinator.election.state_machine import Election, Input, LeaseGranted, LeaseLost, Ticked
from coordinator.election.transactions import (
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
    build_transaction,
)
from coordinator.keyvalue import Delete, Put, Unchanged
from coordinator.records import Keys, LeaderRecord

ME = ReplicaId("a", "disk-a")
OTHER = ReplicaId("b", "disk-b")
LIFE = "life1"
CAMPAIGN_MS = 2400
RETRY_MS = 100


def configuration(*members: ReplicaId) -> Configuration:
    """Build a configuration of one site, `east`, with `members` (by default ME and OTHER)."""
    return Configuration("c1", "east", {"east": frozenset(members or (ME, OTHER))}, 1)


def record(who: ReplicaId, nonce: str = "other.1", epoch: int = 0) -> LeaderRecord:
    """The leader record that `who` writes."""
    return LeaderRecord(who.node, who.disk, "east", f"{who.node}:7101", nonce, epoch)


def seen(
    revision: int,
    leader: LeaderRecord | None = None,
    *,
    revision_of_configuration: int = 5,
    value: Configuration | None = None,
) -> EtcdState:
    """The etcd state at `revision`, with `leader` or without a leader key."""
    return EtcdState(
        revision=revision,
        epoch=leader.epoch if leader else 0,
        leader=leader,
        configuration_revision=revision_of_configuration,
        configuration=value or configuration(),
    )


class ElectionHarness:
    """An election state machine with a manual clock."""

    def __init__(self, lease: int = 77) -> None:
        self.now_ms = 1000
        self.election = Election(
            ME, "east", "a:7101", LIFE, campaign_ms=CAMPAIGN_MS, retry_ms=RETRY_MS
        )
        if lease:
            self.step(LeaseGranted(lease))

    def step(self, input: Input) -> Output:
        """Step the election at the current time."""
        return self.election.step(input, self.now_ms)

    def advance_clock(self, ms: int) -> None:
        self.now_ms += ms


def put(attempt: str = "t1", suspected: int = 0, revision: int = 5, lease: int = 77) -> PutLeader:
    """The campaign transaction of this node's attempt."""
    return PutLeader(record(ME, f"{LIFE}.{attempt}"), suspected, revision, lease)


def mine(epoch: int, attempt: str = "t1") -> LeaderRecord:
    """The leader record that this node's attempt writes."""
    return record(ME, f"{LIFE}.{attempt}", epoch)


def only(requests: list[Request]) -> Request:
    """Assert that there is exactly one request, and return it."""
    assert len(requests) == 1, requests
    return requests[0]


CAMPAIGN = Campaign("t1", 0, 5)


def campaigning() -> ElectionHarness:
    """An election that has requested the leader key."""
    node = ElectionHarness()
    node.step(CAMPAIGN)
    return node


def winner(epoch: int = 10) -> ElectionHarness:
    """An election that holds the leader key at `epoch`."""
    node = campaigning()
    out = node.step(Answered(put(), True, seen(epoch, mine(epoch))))
    assert Won("t1", epoch, configuration(), 5) in out.events
    return node


# --- E2 -------------------------------------------------------------------------------------


def test_E2_campaign_transaction_compares_leader_and_configuration_and_uses_the_lease() -> None:
    """A bid for leadership is a compare-and-swap on etcd's leader key and configuration."""
    node = ElectionHarness(lease=42)
    out = node.step(Campaign("t1", 8, 5))
    request = put(suspected=8, revision=5, lease=42)
    assert only(out.requests) == request
    assert out.events == []
    keys = Keys("c1")
    guards, made, _ = build_transaction(keys, request)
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
    """A bid for leadership fails if etcd's leader key or configuration changed meanwhile."""
    out = campaigning().step(Answered(put(), False, found))
    assert [type(event) for event in out.events[:-1]] == [LeaderSeen, ConfigurationSeen]
    assert out.events[-1] == CampaignLost("t1", why)
    assert out.requests == []


def test_E2_campaign_retries_against_an_absent_key_if_the_suspected_key_was_deleted() -> None:
    """If the failed leader's key expires during an election, the candidate bids again."""
    node = ElectionHarness()
    node.step(Campaign("t1", 8, 5))
    out = node.step(Answered(put(suspected=8), False, seen(9)))
    assert only(out.requests) == put(suspected=0)


def test_E2_leader_rewrites_its_key_for_a_new_campaign_but_not_for_a_new_lease() -> None:
    """A new etcd lease alone does not change the leader key; only a new election does."""
    node = winner(10)
    assert node.step(LeaseGranted(78)).requests == []
    out = node.step(Campaign("t2", 10, 5))
    assert only(out.requests) == put("t2", suspected=10, lease=78)
    answer = Answered(put("t2", suspected=10, lease=78), True, seen(12, mine(12, "t2")))
    out = node.step(answer)
    assert Won("t2", 12, configuration(), 5) in out.events


def test_E2_campaign_waits_for_a_lease() -> None:
    """A node does not bid for leadership until it has a live etcd lease.

    An expired lease is not reused.
    """
    node = ElectionHarness(lease=0)
    assert node.step(CAMPAIGN).requests == []
    assert only(node.step(LeaseGranted(77)).requests) == put(lease=77)
    node.step(LeaseLost(77))
    node.step(NotDone(put(), "lease not found"))
    node.advance_clock(RETRY_MS)
    assert node.step(Ticked()).requests == []
    assert only(node.step(LeaseGranted(78)).requests) == put(lease=78)


# --- T3 -------------------------------------------------------------------------------------


def test_T3_winning_transaction_needs_no_second_read() -> None:
    out = campaigning().step(Answered(put(), True, seen(10, mine(10))))
    assert Won("t1", 10, configuration(), 5) in out.events
    assert out.requests == []


def test_T3_win_that_the_watch_shows_is_reported_only_after_a_read() -> None:
    """An election winner rereads the cluster configuration from etcd before it acts as leader."""
    node = campaigning()
    out = node.step(seen(10, mine(10)))
    assert only(out.requests) == Confirm("life1.t1", 10)
    assert out.events == [ConfigurationSeen(configuration(), 5)]
    assert node.step(Answered(ReadBack(put()), True, seen(9))).events == []  # from before the win
    out = node.step(Answered(Confirm("life1.t1", 10), True, seen(11, mine(10))))
    assert out.events == [Won("t1", 10, configuration(), 5), LeaderSeen(10, "a", "disk-a", 10)]


@pytest.mark.parametrize("member", [OTHER, ReplicaId("a", "another-disk")])
def test_T3_winner_deletes_its_leader_key_if_it_is_not_a_member(member: ReplicaId) -> None:
    """An election winner that is no longer an in-sync replica gives up leadership."""
    node = campaigning()
    value = configuration(member)
    node.step(seen(10, mine(10), value=value))
    out = node.step(Answered(Confirm("life1.t1", 10), True, seen(10, mine(10), value=value)))
    assert out.events == [CampaignLost("t1", "not in the active site's in-sync set")]
    assert only(out.requests) == Resign(10)


# --- E3 -------------------------------------------------------------------------------------


def test_T3_failed_confirmation_read_is_retried_until_the_winner_resigns() -> None:
    """An election winner retries reading the configuration, and resigns if that takes too long."""
    node = campaigning()
    node.step(seen(10, mine(10)))
    confirm = Confirm("life1.t1", 10)
    node.step(NotDone(confirm, "away"))
    node.advance_clock(RETRY_MS)
    assert node.step(Ticked()).requests == [confirm]
    node.advance_clock(CAMPAIGN_MS)
    out = node.step(Ticked())
    assert out.requests == [Resign(10)]
    assert [type(event) for event in out.events] == [CampaignLost]
    # The answer that comes now changes nothing.
    assert node.step(Answered(confirm, True, seen(10, mine(10)))).events == []


def test_E3_campaign_with_unknown_outcome_wins_if_the_leader_key_has_its_nonce() -> None:
    """If etcd's reply to a leadership bid is lost, the node reads the key to see if it won.

    The read precedes any resend, and is retried if it fails.
    """
    node = campaigning()
    assert only(node.step(Unknown(put(), "no answer")).requests) == ReadBack(put())
    node.step(NotDone(ReadBack(put()), "away"))
    assert node.election.wake_ms == node.now_ms + RETRY_MS
    node.advance_clock(RETRY_MS)
    assert node.step(Ticked()).requests == [ReadBack(put())]
    out = node.step(Answered(ReadBack(put()), True, seen(11, mine(10))))
    assert Won("t1", 10, configuration(), 5) in out.events


def test_E3_campaign_is_resent_if_the_read_back_shows_the_old_state() -> None:
    """If etcd's reply is lost and the leader key is unchanged, the node repeats its bid."""
    node = ElectionHarness()
    node.step(Campaign("t1", 8, 5))
    node.step(Unknown(put(suspected=8), "no answer"))
    old = seen(9, record(OTHER, epoch=8))
    out = node.step(Answered(ReadBack(put(suspected=8)), True, old))
    assert only(out.requests) == put(suspected=8)
    # The first copy won in between: the second finds our own nonce.
    out = node.step(Answered(put(suspected=8), False, seen(11, mine(10))))
    assert Won("t1", 10, configuration(), 5) in out.events


def timed_out_campaign(*answers: Input) -> ElectionHarness:
    """An election whose campaign timed out after these responses."""
    node = campaigning()
    for answer in answers:
        node.step(answer)
    node.advance_clock(CAMPAIGN_MS)
    assert [type(event) for event in node.step(Ticked()).events] == [CampaignLost]
    return node


UNKNOWN = Unknown(put(), "no answer")


@pytest.mark.parametrize(
    ("before", "late"),
    [
        ([UNKNOWN], LeaderChanged(20, 20, mine(20))),
        # Nothing was under way when it was given up.
        ([UNKNOWN, NotDone(ReadBack(put()), "away")], LeaderChanged(20, 20, mine(20))),
        ([], LeaderChanged(20, 20, mine(20))),
    ],
)
@pytest.mark.parametrize("confirmed", [True, False])
def test_E3_win_after_a_campaign_timeout_is_confirmed_and_reported(
    before: list[Input], late: Input, confirmed: bool
) -> None:
    """A leadership bid that succeeds after it timed out is still verified and announced.

    If the confirmation fails, the node resigns without a second CampaignLost.
    """
    node = timed_out_campaign(*before)
    confirm = Confirm("life1.t1", 20)
    assert only(node.step(late).requests) == confirm
    if confirmed:
        out = node.step(Answered(confirm, True, seen(20, mine(20))))
        assert Won("t1", 20, configuration(), 5) in out.events
    else:
        node.advance_clock(CAMPAIGN_MS)
        out = node.step(Ticked())
        assert (out.events, out.requests) == ([], [Resign(20)])


def test_E3_winning_response_after_a_campaign_timeout_is_reported() -> None:
    out = timed_out_campaign().step(Answered(put(), True, seen(20, mine(20))))
    assert Won("t1", 20, configuration(), 5) in out.events


def test_E3_node_does_not_delete_the_leader_key_of_another_disk_with_its_name() -> None:
    """A duplicate node, such as one on a replaced host, must not depose the real leader."""
    out = ElectionHarness().step(seen(9, record(ReplicaId("a", "other-disk"), "life0.t9", 8)))
    assert out.requests == []
    assert LeaderSeen(8, "a", "other-disk", 8) in out.events


def test_E3_leader_key_of_a_previous_incarnation_is_deleted_with_a_revision_guard() -> None:
    """A restarted node deletes its old leader key, but only if nobody has replaced it."""
    node = ElectionHarness()
    out = node.step(seen(9, record(ME, "life0.t9", 8)))
    assert only(out.requests) == Resign(8)
    node.step(NotDone(Resign(8), "away"))
    node.advance_clock(RETRY_MS)
    assert node.step(Ticked()).requests == [Resign(8)]
    out = node.step(Answered(Resign(8), True, seen(10)))
    assert out.events == [LeaderSeen(0, "", "", 10)]
    assert node.election.wake_ms is None


# --- Resigning, and what is seen --------------------------------------------------------------


def test_leader_resignation_is_retried_until_etcd_confirms_it() -> None:
    node = winner(10)
    assert only(node.step(Resign(10)).requests) == Resign(10)
    node.step(Unknown(Resign(10), "no answer"))
    node.advance_clock(RETRY_MS)
    assert node.step(Ticked()).requests == [Resign(10)]
    node.step(Unknown(Resign(10), "no answer"))
    # The watch settles it as well as an answer.
    assert node.step(LeaderChanged(11, 0, None)).events == [LeaderSeen(0, "", "", 11)]
    assert node.election.wake_ms is None


def test_election_reports_no_leader_if_the_leader_key_is_absent_or_invalid() -> None:
    out = ElectionHarness().step(seen(3))
    assert out.events == [LeaderSeen(0, "", "", 3), ConfigurationSeen(configuration(), 5)]
    assert ElectionHarness().step(LeaderChanged(9, 9, None)).events == [LeaderSeen(9, "", "", 9)]


# --- Guarded changes of the configuration (E4, E5, S4) ----------------------------------------

OLD = configuration()
NEW = configuration(ME)
CHANGE = ChangeConfiguration(3, 10, 5, NEW)


def change_in_flight(change: ChangeConfiguration = CHANGE) -> ElectionHarness:
    """An election that has sent configuration change 3 in epoch 10."""
    node = ElectionHarness()
    assert only(node.step(change).requests) == change
    return node


def test_E5_switchover_transaction_compares_epoch_and_revision_and_deletes_the_leader_key() -> None:
    """A site switchover is one etcd transaction that succeeds only for the current leader."""
    keys = Keys("c1")
    guards, made, _ = build_transaction(keys, ChangeConfiguration(3, 10, 5, NEW, switches=True))
    assert guards == (Unchanged(keys.leader, 10), Unchanged(keys.configuration, 5))
    assert made[:2] == (Put(keys.configuration, NEW.to_json()), Delete(keys.leader))


def test_E4_successful_configuration_change_is_reported_once_with_its_revision() -> None:
    """When etcd accepts a configuration change, success is reported once, with the new revision."""
    node = change_in_flight()
    after = seen(12, mine(10), revision_of_configuration=12, value=NEW)
    out = node.step(Answered(CHANGE, True, after))
    assert out.events[-2:] == [ConfigurationSeen(NEW, 12), GuardPassed(3, 12)]
    assert node.step(Answered(CHANGE, False, after)).events == []


@pytest.mark.parametrize(
    ("leader", "value"),
    [(None, NEW), (record(OTHER, epoch=11), NEW), (mine(10), configuration(OTHER))],
    ids=["gone", "another's", "another configuration"],
)
def test_E4_configuration_change_fails_if_the_epoch_or_configuration_differs(
    leader: LeaderRecord | None, value: Configuration
) -> None:
    """A configuration change is rejected if the leader or the configuration has changed.

    A different epoch fails the change even if etcd holds the target configuration.
    """
    after = seen(12, leader, revision_of_configuration=11, value=value)
    assert change_in_flight().step(Answered(CHANGE, False, after)).events[-1] == GuardFailed(3)


def test_S4_read_back_confirms_a_configuration_change_with_unknown_outcome() -> None:
    """If etcd's reply to a configuration change is lost, reading the new value confirms it."""
    node = change_in_flight()
    assert only(node.step(Unknown(CHANGE, "no answer")).requests) == ReadBack(CHANGE)
    after = seen(14, mine(10), revision_of_configuration=12, value=NEW)
    assert node.step(Answered(ReadBack(CHANGE), True, after)).events[-1] == GuardPassed(3, 12)


def test_S4_configuration_change_stays_unknown_if_the_read_back_shows_the_old_value() -> None:
    """Reading the old configuration proves nothing, because the write may still arrive."""
    node = change_in_flight()
    node.step(Unknown(CHANGE, "no answer"))
    out = node.step(Answered(ReadBack(CHANGE), True, seen(14, mine(10), value=OLD)))
    assert not [e for e in out.events if isinstance(e, GuardPassed | GuardFailed | GuardUnknown)]
    node.advance_clock(RETRY_MS)
    assert node.step(Ticked()).events == [GuardUnknown(3)]


def test_S4_watch_event_confirms_a_configuration_change_while_the_leader_key_is_held() -> None:
    """Seeing the new configuration in an etcd watch confirms a change, if the node still leads."""
    node = change_in_flight()
    node.step(LeaderChanged(10, 10, mine(10)))
    out = node.step(ConfigurationSeen(NEW, 12))
    assert out.events == [ConfigurationSeen(NEW, 12), GuardPassed(3, 12)]
    assert not node.step(Unknown(CHANGE, "no answer")).requests


@pytest.mark.parametrize("later", [(0, None), (11, record(OTHER, epoch=11))], ids=["gone", "other"])
def test_S4_watch_event_does_not_confirm_a_change_after_the_leader_key_is_lost(
    later: tuple[int, LeaderRecord | None],
) -> None:
    """A deposed leader cannot take a matching configuration as proof that its own write landed."""
    node = change_in_flight()
    node.step(LeaderChanged(10, 10, mine(10)))
    node.step(LeaderChanged(11, *later))
    out = node.step(ConfigurationSeen(NEW, 12))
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
    """A retried configuration change is a success if the first, unanswered attempt was applied."""
    node = change_in_flight()
    assert [node.step(answer).events for answer in answers] == [[] for _ in answers]
    assert node.election.wake_ms == node.now_ms + RETRY_MS
    node.advance_clock(RETRY_MS)
    assert node.step(Ticked()).events == [GuardUnknown(3)]
    assert node.election.wake_ms is None
    assert only(node.step(CHANGE).requests) == CHANGE
    after = seen(14, mine(10), revision_of_configuration=12, value=NEW)
    assert node.step(Answered(CHANGE, False, after)).events[-1] == GuardPassed(3, 12)
