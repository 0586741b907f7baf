"""Terminals that share connections leave a failed network path together."""

from kessai_client import transport
from kessai_client.endpoints import HedgeBudget
from kessai_client.retry import Send
from tests.client.test_hedging import APPROVED, NO_HEDGING, TIMED_OUT, Terminal, redirect

MAIN, SECOND = "a1", "a1-second-path"


def pay(budget, *, dead="", terminal=None):
    """Complete a sale at a1, and return those of its addresses that were tried."""
    terminal = terminal or Terminal(NO_HEDGING)
    call, tried = terminal.new_call(), []
    action = call.begin()
    while action is not None:
        if not isinstance(action, Send):
            terminal.now_ms = action.at_ms
            action = call.on_timer()
            continue
        send = transport._begin_attempt(call, action, budget).first
        if send.endpoint == "a1":
            tried.append(send.address)
            action = call.on_attempt(TIMED_OUT if send.address == dead else APPROVED)
        else:
            action = call.on_attempt(APPROVED if send.relay else redirect("a1"))
    return tried


def test_one_timeout_moves_every_terminal_that_shares_the_connections():
    budget = HedgeBudget()
    assert pay(budget) == [MAIN]
    assert pay(budget, dead=MAIN) == [MAIN, SECOND]
    assert pay(budget) == [SECOND]
    assert pay(HedgeBudget()) == [MAIN]


def test_terminals_move_again_when_the_shared_path_fails():
    budget, moved = HedgeBudget(), Terminal(NO_HEDGING)
    pay(budget, dead=MAIN, terminal=moved)
    assert pay(budget, dead=SECOND) == [SECOND, MAIN]
    assert pay(budget, terminal=moved) == [MAIN]


def test_late_results_on_the_lossy_path_bring_no_terminal_back():
    budget = HedgeBudget()
    calls = [Terminal(NO_HEDGING).new_call() for _ in range(2)]
    for call in calls:
        transport._begin_attempt(call, call.begin(), budget)
    pay(budget, dead=MAIN)
    for call, result in zip(calls, (APPROVED, TIMED_OUT), strict=True):
        call.on_attempt(result)
        assert pay(budget) == [SECOND]


def test_shared_path_is_withdrawn_at_its_first_timeout():
    budget = HedgeBudget(detours={"a1": SECOND})
    call = Terminal(NO_HEDGING).new_call()
    transport._begin_attempt(call, call.begin(), budget)
    call.on_attempt(TIMED_OUT)
    assert pay(budget) == [MAIN]


def test_terminal_uses_no_address_that_it_was_not_given():
    assert pay(HedgeBudget(detours={"a1": "elsewhere"})) == [MAIN]
