"""The client contract: what a terminal does with every kind of word, and with silence."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from kessai_client.endpoints import EndpointSelector
from kessai_client.retry import (
    AttemptFailed,
    Begin,
    Event,
    GiveUp,
    Refused,
    Responded,
    RetryPolicy,
    RetryState,
    Send,
    TimerFired,
    WaitUntil,
)

A, B, C = "a:1", "b:1", "c:1"
POLICY = RetryPolicy(
    attempt_timeout_ms=500,
    deadline_ms=2_000,
    backoff_base_ms=40,
    backoff_cap_ms=200,
    overdue_backoff_cap_ms=900,
    suspect_ms=800,
)


def full() -> float:
    """Chance at its longest."""
    return 0.999999


def none() -> float:
    """Chance at its shortest."""
    return 0.0


class Play:
    """An exchange that has begun, with a clock of its own; `first` is what it sent first."""

    def __init__(
        self,
        selector: EndpointSelector | None = None,
        random: Callable[[], float] = none,
        now_ms: float = 1_000.0,
    ) -> None:
        self.selector = selector or EndpointSelector.create((A, B, C))
        self.exchange = RetryState(self.selector, POLICY)
        self.random = random
        self.now_ms = now_ms
        self.first = self.give(Begin())

    def give(self, given: Event, after_ms: float = 0.0) -> Send | WaitUntil | None:
        self.now_ms += after_ms
        return self.exchange.step(given, self.now_ms, self.random)

    def next_send(self, given: Event, after_ms: float = 0.0) -> Send:
        """The next attempt, sleeping through the waits."""
        doing = self.give(given, after_ms)
        while not isinstance(doing, Send):
            assert doing is not None
            self.now_ms = doing.at_ms
            doing = self.give(TimerFired())
        return doing


@pytest.mark.parametrize("given", [Responded(), Refused(), GiveUp()])
def test_an_answer_a_refusal_or_giving_up_ends_it(given: Event) -> None:
    play = Play()
    assert play.give(given) is None
    assert play.exchange.done
    assert not play.exchange.overdue
    assert play.give(TimerFired()) is None
    assert play.give(AttemptFailed(timed_out=True)) is None


def test_a_busy_centre_is_given_longer_before_it_is_asked_again() -> None:
    busy = Play()
    busy.give(Responded(), after_ms=300)
    assert later(busy, 0).first == Send(A, 1, 900)
    for _ in range(3):
        later(busy, 0).give(Responded(), after_ms=10)
    assert later(busy, 0).first == Send(A, 1, 500)


def test_a_centre_that_answers_too_late_again_and_again_is_given_longer() -> None:
    play = Play()
    waited = [
        play.next_send(AttemptFailed(timed_out=True), after_ms=10).timeout_ms for _ in range(3)
    ]
    assert waited == [500, 1000, pytest.approx(1900, abs=100)], "up to the deadline"


def test_a_leader_hint_is_followed_at_once_and_remembered() -> None:
    play = Play(random=full)
    assert play.give(AttemptFailed(leader_endpoint=C)) == Send(C, 2, 500)
    play.give(Responded())
    assert play.selector.preferred == C


def test_a_hint_that_leads_to_a_hint_is_followed_with_a_wait() -> None:
    play = Play(random=full)
    play.give(AttemptFailed(leader_endpoint=B))
    wait = play.give(AttemptFailed(leader_endpoint=A))
    assert isinstance(wait, WaitUntil)
    assert wait.at_ms > play.now_ms
    assert play.give(TimerFired(), 100) == Send(A, 3, 500)


def test_a_hint_to_a_node_that_just_stayed_silent_is_not_followed() -> None:
    play = Play()
    assert play.next_send(AttemptFailed(timed_out=True), after_ms=500).endpoint == B
    # B still believes in A, which is paused: B is to ask it, instead of losing another 500 ms at A.
    assert play.give(AttemptFailed(leader_endpoint=A)) == Send(B, 3, 500, relay=True)
    # It does not relay, or A does not answer it either: ask C.
    assert play.next_send(AttemptFailed(leader_endpoint=A)) == Send(C, 4, 500)
    assert play.next_send(AttemptFailed(leader_endpoint=A)) == Send(C, 5, 500, relay=True)
    # Long enough after, A is given another chance.
    assert play.next_send(AttemptFailed(leader_endpoint=A), after_ms=900).endpoint == A


def test_without_a_hint_the_next_node_is_tried_and_none_is_doubted() -> None:
    play = Play()
    assert [play.next_send(AttemptFailed()).endpoint for _ in range(4)] == [B, C, A, B]
    assert play.give(AttemptFailed(leader_endpoint=A)) == Send(A, 6, 500)


def test_a_node_that_asks_for_patience_gets_it_once() -> None:
    play = Play()
    wait = play.give(AttemptFailed(retry_after_ms=150))
    assert wait == WaitUntil(play.now_ms + 150)
    play.now_ms += 150
    assert play.give(TimerFired()) == Send(A, 2, 500)
    assert play.next_send(AttemptFailed(retry_after_ms=150)).endpoint == B


@pytest.mark.parametrize(
    ("random", "attempt_ms", "expected"),
    [(none, 100, [0, 0, 0, 0]), (full, 100, [40, 80, 160, 200]), (full, 15, [40, 40, 45, 60])],
)
def test_backoff_doubles_but_stays_within_the_elapsed_time(random, attempt_ms, expected) -> None:
    play = Play(random=random)
    waits = []
    for _ in range(4):
        wait = play.give(AttemptFailed(), attempt_ms)
        assert isinstance(wait, WaitUntil)
        waits.append(round(wait.at_ms - play.now_ms))
        play.give(TimerFired())
    assert waits == expected


def test_only_the_first_connection_failure_is_retried_without_backoff() -> None:
    play = Play(random=full)
    assert play.give(AttemptFailed(disconnected=True)) == Send(B, 2, 500)
    assert isinstance(play.give(AttemptFailed(disconnected=True)), WaitUntil)


def test_connection_failure_backs_off_when_there_is_no_other_node() -> None:
    play = Play(EndpointSelector.create((A,)), random=full)
    assert isinstance(play.give(AttemptFailed(disconnected=True)), WaitUntil)


def test_the_deadline_brings_one_slip_and_the_same_exchange_goes_on() -> None:
    play = Play()
    assert isinstance(play.give(AttemptFailed(timed_out=True), after_ms=2_000), WaitUntil)
    assert play.exchange.overdue
    assert isinstance(play.give(TimerFired()), Send)
    play.give(Responded())
    assert play.exchange.done


def test_no_attempt_and_no_wait_outlasts_the_deadline() -> None:
    play = Play(random=full)
    send = play.next_send(AttemptFailed(timed_out=True), after_ms=1_800)
    assert send.timeout_ms <= 200
    wait = play.give(AttemptFailed(retry_after_ms=10_000), after_ms=100)
    assert wait == WaitUntil(1_000.0 + POLICY.deadline_ms)


def test_the_slip_comes_when_a_wait_ends_at_the_deadline() -> None:
    play = Play()
    play.give(AttemptFailed(retry_after_ms=10_000), after_ms=100)
    play.now_ms = 1_000.0 + POLICY.deadline_ms
    assert isinstance(play.give(TimerFired()), Send)
    assert play.exchange.overdue


# --- two sites ------------------------------------------------------------------------------------

A1, A2, A3 = "a1:1", "a2:1", "a3:1"
B1, B2, B3 = "b1:1", "b2:1", "b3:1"
SITES = dict.fromkeys((A1, A2, A3), "a") | dict.fromkeys((B1, B2, B3), "b")


def both_sites(first: int = 0, answered: str = "") -> EndpointSelector:
    selector = EndpointSelector.create((A1, A2, A3, B1, B2, B3), first, SITES)
    if answered:
        selector.preferred = selector.last_responder = answered
    return selector


def test_terminals_begin_at_both_sites_and_every_node() -> None:
    firsts = [both_sites(number).preferred for number in range(6)]
    assert firsts == [A1, B1, A2, B2, A3, B3]
    rings = {both_sites(number).endpoints for number in range(6)}
    assert len(rings) == 6


@pytest.mark.parametrize("leader", [A1, A2, A3, B1, B2, B3])
def test_after_one_silent_address_its_whole_site_is_left_alone(leader: str) -> None:
    """Whatever the other site still believes: one bounded attempt, and none until doubt passes."""
    play = Play(both_sites(answered=leader))
    assert play.first == Send(leader, 1, 500)
    lost = SITES[leader]
    asked = []
    at_ms = play.now_ms + 500
    send = play.next_send(AttemptFailed(timed_out=True), after_ms=500)
    while play.now_ms < at_ms + 780:
        asked.append(send.endpoint)
        # The other site has not noticed yet: it names the leader that is gone.
        send = play.next_send(AttemptFailed(leader_endpoint=leader), after_ms=20)
    assert {SITES[endpoint] for endpoint in asked} == {"b" if lost == "a" else "a"}
    assert len(set(asked)) == 3


@pytest.mark.parametrize("heir", [B3, A2])
def test_the_successor_of_a_silent_leader_is_followed_at_once_in_either_site(heir: str) -> None:
    play = Play(both_sites(answered=A1), random=full)
    assert play.next_send(AttemptFailed(timed_out=True), after_ms=500).endpoint == B1
    assert play.give(AttemptFailed(leader_endpoint=heir)) == Send(heir, 3, 500)


def test_a_stranger_does_not_follow_a_hint_into_a_silent_site() -> None:
    """It never heard of a leader there, so the hint may be as old as the silence."""
    play = Play(both_sites(first=2))
    assert play.first == Send(A2, 1, 500)
    assert play.next_send(AttemptFailed(timed_out=True), after_ms=500).endpoint == B2
    assert play.next_send(AttemptFailed(leader_endpoint=A1)) == Send(B2, 3, 500, relay=True)
    assert play.next_send(AttemptFailed(leader_endpoint=A1)).endpoint == B3
    assert play.next_send(AttemptFailed(leader_endpoint=A1), after_ms=900).endpoint == A1


def test_a_site_that_speaks_again_is_no_longer_doubted() -> None:
    play = Play(both_sites(answered=A1))
    play.next_send(AttemptFailed(timed_out=True), after_ms=500)
    assert play.selector.is_site_suspect(A2, play.now_ms)
    play.selector.mark_reachable(A3, A3)
    assert not play.selector.is_site_suspect(A2, play.now_ms)
    assert play.selector.is_suspect(A1, play.now_ms), "the silent one itself is still left alone"


def test_with_both_sites_silent_every_address_is_tried_in_turn() -> None:
    play = Play(both_sites())
    asked = [play.next_send(AttemptFailed(timed_out=True)).endpoint for _ in range(6)]
    assert asked == [B1, A2, B2, A3, B3, A1]


# --- a leader that cannot be reached from here ---------------------------------------------------


def relayed(selector: EndpointSelector | None = None, took_ms: float = 10) -> Play:
    """A terminal whose leader, A1, was silent, and to which another node has relayed."""
    play = Play(selector or both_sites(answered=A1), random=full)
    assert play.next_send(AttemptFailed(timed_out=True), after_ms=500) == Send(B1, 2, 500)
    assert play.give(AttemptFailed(leader_endpoint=A1)) == Send(B1, 3, 500, relay=True)
    assert play.give(Responded(), after_ms=took_ms) is None
    return play


def later(play: Play, after_ms: float) -> Play:
    """The same terminal's next request."""
    return Play(play.selector, play.random, play.now_ms + after_ms)


@pytest.mark.parametrize(
    "lost", [AttemptFailed(timed_out=True), AttemptFailed(disconnected=True)], ids=["silent", "cut"]
)
def test_C4_who_names_a_leader_that_was_not_reached_is_asked_to_relay_at_once(
    lost: AttemptFailed,
) -> None:
    play = Play(both_sites(answered=A1), random=full)
    other = play.next_send(lost, after_ms=500).endpoint
    assert play.give(AttemptFailed(leader_endpoint=A1)) == Send(other, 3, 500, relay=True)


def test_C4_where_a_relayed_answer_takes_as_long_the_leader_is_asked_itself() -> None:
    first = later(relayed(took_ms=300), 0).first
    assert isinstance(first, Send)
    assert (first.endpoint, first.relay) == (A1, False)


def test_C4_after_a_relay_in_vain_another_node_is_asked_or_this_one_if_it_leads_by_now() -> None:
    for leads, after in (("", B2), (B1, B1)):
        play = Play(both_sites(answered=A1))
        play.next_send(AttemptFailed(timed_out=True), after_ms=500)
        assert play.give(AttemptFailed(leader_endpoint=A1)) == Send(B1, 3, 500, relay=True)
        assert play.next_send(AttemptFailed(leader_endpoint=leads), after_ms=400) == Send(
            after, 4, 500
        )


def test_C4_where_relaying_has_worked_it_is_asked_for_first() -> None:
    play = relayed()
    for after_ms in (0, 1_500, 1_490):
        play = later(play, after_ms)
        assert play.first == Send(B1, 1, 500, relay=True)
        play.give(Responded())


def test_C4_after_a_while_the_leader_itself_is_tried_again() -> None:
    healed = later(relayed(), POLICY.relay_ms)
    assert healed.first == Send(B1, 1, 500)
    assert healed.give(AttemptFailed(leader_endpoint=A1)) == Send(A1, 2, 500)
    healed.give(Responded())
    assert later(healed, 0).first == Send(A1, 1, 500)


def test_C4_a_leader_that_is_still_not_reached_is_relayed_to_again() -> None:
    still = later(relayed(), POLICY.relay_ms)
    still.give(AttemptFailed(leader_endpoint=A1))
    other = still.next_send(AttemptFailed(timed_out=True), after_ms=500)
    assert SITES[other.endpoint] == "b"
    send = still.give(AttemptFailed(leader_endpoint=A1))
    assert send == Send(other.endpoint, 4, 500, relay=True)
    still.give(Responded())
    assert later(still, 2_990).first == Send(other.endpoint, 1, 500, relay=True)


def test_C4_a_new_leader_ends_the_relaying() -> None:
    play = later(relayed(), 100)
    assert play.give(AttemptFailed(leader_endpoint=B2)) == Send(B2, 2, 500)
    play.give(Responded())
    assert later(play, 0).first == Send(B2, 1, 500)


# --- several paths to a node ----------------------------------------------------------------------

A1_FIRST, A1_SECOND = "a1-1:1", "a1-2:1"
PATHS = {A1: (A1_FIRST, A1_SECOND), A2: ("a2-1:1", "a2-2:1")}


def with_paths(answered: str = A1) -> EndpointSelector:
    selector = EndpointSelector.create((A1, A2, A3, B1, B2, B3), 0, SITES, PATHS)
    selector.preferred = selector.last_responder = answered
    return selector


def test_a_silent_path_is_left_for_another_one_to_the_same_node() -> None:
    play = Play(with_paths(), random=full)
    assert play.first == Send(A1, 1, 500)
    # The other site is asked first: it would know of a new leader. It names the same one.
    assert play.next_send(AttemptFailed(timed_out=True), after_ms=500).endpoint == B1
    again = Send(A1, 3, 500, A1_SECOND)
    assert play.give(AttemptFailed(leader_endpoint=A1)) == again
    assert again.address == A1_SECOND
    play.give(Responded())
    assert Play(play.selector).first == Send(A1, 1, 500, A1_SECOND)


def test_what_one_node_has_taught_holds_for_its_site() -> None:
    selector = with_paths()
    selector.record_path_failure(A1, A1)
    assert (selector.address(A1), selector.address(A2)) == (A1_SECOND, A2)
    selector.mark_reachable(A1, A1_SECOND)
    assert (selector.address(A1), selector.address(A2)) == (A1_SECOND, "a2-2:1")
    assert (selector.address(A3), selector.address(B1)) == (A3, B1), "they have one address"


def test_all_paths_of_a_node_are_tried_in_turn() -> None:
    selector = with_paths()
    tried = []
    for _ in range(4):
        tried.append(selector.address(A1))
        for _ in range(2):  # two attempts that miss one path at the same time count once
            selector.record_path_failure(A1, tried[-1])
    assert tried == [A1, A1_SECOND, A1_FIRST, A1]


def test_C4_several_paths_are_tried_before_another_node_is_asked_to_relay() -> None:
    play = Play(with_paths(), random=full)
    play.next_send(AttemptFailed(disconnected=True))
    assert play.give(AttemptFailed(leader_endpoint=A1)) == Send(A1, 3, 500, A1_SECOND)
    other = play.next_send(AttemptFailed(disconnected=True)).endpoint
    assert other != A1
    assert play.give(AttemptFailed(leader_endpoint=A1)) == Send(other, 5, 500, relay=True)


def test_a_node_that_is_silent_over_two_paths_is_doubted_with_its_site() -> None:
    play = Play(with_paths(), random=full)
    play.next_send(AttemptFailed(timed_out=True), after_ms=500)
    assert not play.selector.is_site_suspect(A2, play.now_ms)
    play.give(AttemptFailed(leader_endpoint=A1))
    play.next_send(AttemptFailed(timed_out=True), after_ms=500)
    assert play.selector.is_suspect(A1, play.now_ms)
    assert play.selector.is_site_suspect(A2, play.now_ms)


def test_a_broken_connection_is_followed_by_another_path_without_doubt() -> None:
    play = Play(with_paths(), random=full)
    play.next_send(AttemptFailed(disconnected=True))
    assert not play.selector.is_suspect(A1, play.now_ms)
    assert play.give(AttemptFailed(leader_endpoint=A1)) == Send(A1, 3, 500, A1_SECOND)
