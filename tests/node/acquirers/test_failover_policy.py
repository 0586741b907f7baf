"""Where leadership moves because of the links to acquirers."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from node.acquirers.failover_policy import (
    CONFIRMED_MS,
    GRACE_MS,
    Candidate,
    OwnLink,
    PeerLink,
    choose_move,
    may_succeed,
)

NAMES = ("cards", "debit", "bank")
RECONNECT_MS = 7_000
UP, LOST = OwnLink(0, RECONNECT_MS), OwnLink(2_000, RECONNECT_MS)
WORKS = PeerLink(working_ms=60_000, confirmed_ms=100)

times = st.sampled_from([0, 100, 999, 1_000, 2_000, 2_501, 7_000, 60_000])
own_links = st.fixed_dictionaries(
    dict.fromkeys(NAMES, st.builds(OwnLink, times, st.just(RECONNECT_MS)))
)
peer_links = st.dictionaries(
    st.sampled_from(NAMES), st.just(WORKS) | st.builds(PeerLink, times, times)
)
candidates = st.lists(
    st.builds(
        Candidate, st.just(""), st.booleans(), st.none() | peer_links, st.booleans(), st.booleans()
    ),
    max_size=4,
).map(lambda peers: [replace(each, node=f"n{number}") for number, each in enumerate(peers)])


def peer(node, *working, link=WORKS, **fields):
    """Return a candidate with these working links. The leader is in site a."""
    return Candidate(node, node.startswith("a"), dict.fromkeys(working, link), **fields)


@given(own_links, candidates)
def test_Q10_move_gains_a_lost_link_and_loses_none(own, peers):
    move = choose_move(own, peers)
    assert move == choose_move(own, peers[::-1])
    if move is not None:
        theirs = move.target.links
        assert move.gained
        assert not move.target.is_resting
        for name, mine in own.items():
            if mine.down_ms < GRACE_MS:
                assert theirs[name].confirmed_ms <= CONFIRMED_MS
            if name in move.gained:
                assert mine.down_ms >= GRACE_MS
                assert theirs[name].confirmed_ms < mine.down_ms


@given(
    st.fixed_dictionaries(
        dict.fromkeys(("a1", "a2", "a3", "b1", "b2"), st.frozensets(st.sampled_from(NAMES)))
    ),
    st.data(),
)
def test_Q10_leadership_settles_without_losing_a_link_whoever_wins_an_election(links, data):
    leader, sites = "a1", []
    for _ in range(3 * len(NAMES)):
        own = {name: UP if name in links[leader] else LOST for name in NAMES}
        peers = [
            Candidate(node, node[0] == leader[0], dict.fromkeys(theirs, WORKS))
            for node, theirs in links.items()
            if node != leader
        ]
        if (move := choose_move(own, peers)) is None:
            break
        leader = move.target.node
        if not move.target.is_local:
            sites.append(leader[0])
            leader = data.draw(st.sampled_from([each for each in links if each[0] == leader[0]]))
    assert move is None
    assert links[leader] > links["a1"] or (leader, sites) == ("a1", [])
    assert not [node for node in links if node[0] == leader[0] and links[node] > links[leader]]


@given(own_links, candidates)
def test_Q10_slow_successor_does_not_hand_back_to_a_node_that_still_lacks_the_link(own, peers):
    if (move := choose_move(own, peers)) is not None:
        former = peer("a1", *(name for name, link in own.items() if not link.is_lost))
        assert not may_succeed(dict.fromkeys(move.target.links, UP), former)


@pytest.mark.parametrize(
    ("own", "peers", "expected"),
    [
        pytest.param(LOST, [peer("a2", "cards"), peer("b1", "cards")], "a2", id="own site first"),
        pytest.param(LOST, [peer("a2"), peer("b1", "cards")], "b1", id="standby"),
        pytest.param(LOST, [peer("a2"), peer("b1")], None, id="down for everyone"),
        pytest.param(OwnLink(999, 7_000), [peer("a2", "cards")], None, id="reconnecting"),
        pytest.param(
            LOST, [peer("a2", "cards", link=PeerLink(60_000, 1_900))], None, id="old echo"
        ),
        pytest.param(
            LOST, [peer("a2", "cards", link=PeerLink(900, 100))], None, id="signed on first"
        ),
        pytest.param(
            OwnLink(60_000, 7_000),
            [peer("a2", "cards", link=PeerLink(7_000, 100))],
            "a2",
            id="back for the peer only",
        ),
        pytest.param(
            LOST, [peer("a2", "cards", is_slow=True), peer("a3", "cards")], "a3", id="healthy first"
        ),
        pytest.param(LOST, [peer("a2", "cards", is_slow=True)], "a2", id="slow but linked"),
        pytest.param(
            LOST, [peer("a2", "cards", is_resting=True), peer("b1", "cards")], None, id="resting"
        ),
        pytest.param(LOST, [Candidate("a2", True, None)], None, id="earlier release"),
        pytest.param(
            LOST, [peer("b1", "cards"), Candidate("b2", False, None)], None, id="mixed standby"
        ),
    ],
)
def test_Q10_target_for_one_acquirer(own, peers, expected):
    move = choose_move({"cards": own}, peers)
    assert (move and move.target.node) == expected
