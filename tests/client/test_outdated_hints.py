"""The search for a leader continues across calls, while cut-off nodes name each other."""

import random

import pytest

from kessai_client.call import CallContext, RecordedCall
from kessai_client.endpoints import EndpointSelector
from kessai_client.records import Result
from kessai_client.request import Call, Request, Type
from kessai_client.retry import AttemptFailed, Responded, RetryPolicy, Send
from kessai_client.wire import AttemptResult

SITES = {f"{site}{number}": site for site in "ab" for number in (1, 2, 3)}
CUT_OFF = {"a1": "a2", "a2": "a1", "a3": "a1", "b2": "b1", "b3": "b1"}
SALE = Request("M1", "T1", 20261123, 1, type=Type.SALE)
ROUND_TRIP_MS = 20


class Terminal:
    """Makes calls in virtual time. A node in `hints` names a leader, and any other one leads."""

    def __init__(self, deadline_ms, seed=0):
        self.selector = EndpointSelector.create(tuple(SITES), 0, SITES)
        self.policy = RetryPolicy(deadline_ms=deadline_ms)
        self.now_ms = 0.0
        self.context = CallContext(lambda: self.now_ms, random.Random(seed).random, lambda _: None)
        self.tried = []

    def call(self, hints, request=SALE):
        """Return whether the call got a response before its deadline."""
        call = RecordedCall(
            "T1/1",
            request,
            intended_ms=self.now_ms,
            selector=self.selector,
            policy=self.policy,
            context=self.context,
        )
        action = call.begin()
        while call.last is None:
            if isinstance(action, Send):
                self.tried.append(action.endpoint)
                self.now_ms += ROUND_TRIP_MS
                action = call.on_attempt(respond(hints.get(action.endpoint)))
            else:
                self.now_ms = action.at_ms
                action = call.on_timer()
        return call.last.result is Result.OK


def respond(hint):
    if hint is None:
        return AttemptResult(Responded(), Result.OK)
    return AttemptResult(AttemptFailed(leader_endpoint=hint, outcome_unknown=False))


@pytest.mark.parametrize("deadline_ms", [ROUND_TRIP_MS, 300, 1_500, 2_000, 10_000])
def test_calls_of_any_deadline_get_past_outdated_hints(deadline_ms):
    for seed in range(50):
        terminal = Terminal(deadline_ms, seed)
        while not terminal.call(CUT_OFF):
            assert terminal.now_ms < 6_000, f"seed {seed} tried {sorted(set(terminal.tried))}"


def test_node_list_from_a_cut_off_node_does_not_restart_the_search():
    terminal = Terminal(deadline_ms=1_000)
    while not terminal.call(CUT_OFF):
        assert terminal.call({}, Request("M1", "T1", 0, call=Call.LIST_NODES))
        assert terminal.now_ms < 6_000


def test_hints_are_trusted_again_after_the_leader_has_responded():
    terminal = Terminal(deadline_ms=1_500)
    while not terminal.call(CUT_OFF):
        assert terminal.now_ms < 6_000
    terminal.tried.clear()
    assert not terminal.call({"b1": "b2", "b2": "b1"})  # an election
    assert set(terminal.tried) == {"b1", "b2"}
