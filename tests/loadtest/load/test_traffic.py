"""Generated traffic is deterministic, covers all services and is valid for the ledger."""

from collections import Counter

import pytest

from loadtest.client.history import Intent, Result, ResultRecord, gathered
from loadtest.client.request import Call, Request, Type
from loadtest.client.services import DECLINE_ENDINGS, Service
from loadtest.evidence.metrics import tally
from loadtest.load.traffic import TrafficGenerator
from node.ledger.tables import MemoryStorage
from tests.loadtest.sample_evidence import SampleEvidence, generate_evidence, submit

TODAY, TOMORROW = 20261123, 20261124


def new_terminal(number: int = 0, *, seed: int = 5, tag: str = "A") -> TrafficGenerator:
    return TrafficGenerator(seed=seed, number=number, tag=tag, business_date=TODAY)


def next_requests(terminal: TrafficGenerator, actions: int = 400) -> list[Request]:
    return [terminal.next().request for _ in range(actions)]


def test_generated_traffic_is_determined_by_seed_terminal_and_tag() -> None:
    """Generated payments are reproducible from the seed, and differ between terminals and runs."""
    assert next_requests(new_terminal()) == next_requests(new_terminal())
    assert next_requests(new_terminal()) != next_requests(new_terminal(seed=2))
    assert next_requests(new_terminal()) != next_requests(new_terminal(1))
    of_run_a, of_run_b = (
        {each.key for each in next_requests(new_terminal(tag=tag)) if each.key} for tag in "AB"
    )
    assert of_run_a.isdisjoint(of_run_b)


def test_generated_traffic_covers_every_service_and_transaction_type() -> None:
    requests = [
        request for number in range(8) for request in next_requests(new_terminal(number, seed=3))
    ]
    assert {request.service for request in requests} == set(Service)
    assert {request.type for request in requests} == set(Type)
    assert {request.call for request in requests} == set(Call) - {Call.LIST_NODES}
    assert any(request.expected for request in requests)


def test_repeated_requests_reuse_an_earlier_key_with_the_same_content() -> None:
    terminal = new_terminal()
    seen: dict[str, Request] = {}
    repeats = 0
    for _ in range(500):
        action = terminal.next()
        if action.again:
            repeats += 1
            assert seen[action.request.key] == action.request
        elif action.request.key:
            assert action.request.key not in seen
            seen[action.request.key] = action.request
    assert repeats > 3


def test_ledger_refuses_none_of_the_generated_traffic() -> None:
    """The load generator produces only requests that the ledger accepts as valid.

    Only test cards and accounts with insufficient funds are declined.
    """
    generated = generate_evidence(seed=11, terminals=6, actions=400)
    assert generated.refused == []
    requests = {line.ask: line.request for line in generated.history if isinstance(line, Intent)}
    records = [line for line in generated.history if isinstance(line, ResultRecord)]
    for line in records:
        if line.result is Result.DECLINED:
            request = requests[line.ask]
            meant = request.card_token.endswith(DECLINE_ENDINGS)
            short_of_funds = Service(request.service).facts.top_ups
            assert meant or short_of_funds, (request, line.reply)
    results = Counter(line.result for line in records)
    assert results[Result.OK] > 20 * results[Result.DECLINED] > 100
    assert results[Result.MISMATCH] > 0


@pytest.mark.parametrize("seed", [1, 2])
def test_no_decline_of_the_default_mix_is_an_error(seed: int) -> None:
    history = gathered(generate_evidence(seed=seed, terminals=2, actions=1_000).history)
    requests = [e.request for e, last in history.calls() if last.result is Result.DECLINED]
    assert any(request.card_token.endswith(DECLINE_ENDINGS) for request in requests)
    assert any(Service(request.service).facts.top_ups for request in requests)
    assert tally(history).error_counts == {}


@pytest.mark.parametrize("is_told", [True, False])
def test_traffic_relies_on_nothing_that_a_window_refused(is_told: bool) -> None:
    generated = SampleEvidence(MemoryStorage(), [], [], [])
    for terminal in map(new_terminal, range(3)):
        for turn in range(400):
            action = terminal.next()
            if not 50 <= turn < 200:
                submit(generated, action.request, turn, again=action.again)
            elif is_told:
                terminal.record_stop(action.request)
    errors = tally(gathered(generated.history)).error_counts.total()
    assert errors == 0 if is_told else errors > 10


# --- the end of the business date -----------------------------------------------------------------


def test_roll_over_closes_all_services_and_starts_the_next_business_date() -> None:
    """Changing the business date makes a simulated terminal do its daily close first."""
    terminal = new_terminal()
    before = [terminal.next() for _ in range(40)]
    terminal.roll_over()
    after = [terminal.next() for _ in range(60)]
    fresh = [each for each in after if not each.again]
    close = next(each.request for each in fresh if each.request.business_date == TODAY)
    number = after.index(next(each for each in after if each.request == close))
    # What the clerk was in the middle of came first.
    assert all(each.request.type == Type.ADVICE for each in after[:number])
    assert (close.call, close.service, close.expected) == (Call.CLOSE, Service.ALL, ())
    later = [each.request for each in after[number + 1 :] if not each.again]
    assert {each.business_date for each in later} == {TOMORROW}
    keys = [each.request.key for each in [*before, *after] if each.request.key and not each.again]
    assert len(set(keys)) == len(keys)


def test_generated_refunds_voids_and_captures_refer_to_the_previous_business_date() -> None:
    given = []
    for terminal in map(new_terminal, range(12)):
        next_requests(terminal, 60)
        terminal.roll_over()
        given += next_requests(terminal, 100)
    of_yesterday = [each for each in given if f".{TODAY}." in each.original_key]
    today = [each for each in of_yesterday if each.business_date == TOMORROW]
    assert {Type.REFUND, Type.VOID, Type.CAPTURE} <= {Type(each.type) for each in today}
