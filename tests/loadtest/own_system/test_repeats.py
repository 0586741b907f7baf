"""After a command, every recent payment that a terminal could retry is sent again."""

import random
import time

import pytest

from kessai import Outcome, Payment, System
from loadtest.client.history import Result, gathered
from loadtest.client.request import Type
from loadtest.evidence.references import find_shared_references
from loadtest.own_system.books import repeats
from loadtest.own_system.books.repeats import Repeat, choose_repeats, list_unanswered, send_repeats
from tests.loadtest.own_system.clients import pool_for
from tests.loadtest.own_system.shop import approved, id_of, reversed_lines, sale
from tests.loadtest.own_system.simulated import system_file

MIXED = gathered(
    [
        *approved(0),
        *approved(1, Type.REFUND, original=0),
        *approved(2, Type.AUTHORISE),
        *approved(3, Type.CAPTURE, original=2),
        *reversed_lines(4, sale(4), Result.OK),
    ]
)


@pytest.mark.parametrize(
    ("policy", "methods"),
    [
        ("retry", {"pay", "refund", "authorise", "capture", "reverse"}),
        ("reverse", {"refund", "capture", "reverse"}),
    ],
)
def test_every_kind_that_a_terminal_retries_is_sent_again(policy, methods):
    chosen, count = choose_repeats(MIXED, system_file(policy), (), [5.0])
    assert ({repeat.method for repeat in chosen}, count) == (methods, len(methods))
    assert all(repeat.payment.is_repeat for repeat in chosen)


def test_nothing_is_sent_again_without_a_command():
    assert choose_repeats(MIXED, system_file(), (), []) == ([], 0)


def test_wrong_and_much_older_payments_are_left_out():
    history = gathered([*approved(0), *approved(1, at_ms=15_000), *approved(2, at_ms=30_000)])
    chosen, _ = choose_repeats(history, system_file(), {id_of(2)}, [20_000.0])
    assert [repeat.payment.id for repeat in chosen] == [id_of(1)]


@pytest.mark.parametrize("seed", range(5))
def test_large_run_is_spread_evenly_and_whole_before_each_event(seed):
    draw = random.Random(seed)
    count = draw.randrange(2_001, 20_000)
    command, silence = draw.randrange(count), draw.randrange(1, count)
    times_ms = [place + (500 if place >= silence else 0) for place in range(count)]
    places = repeats._spread(times_ms, [times_ms[command]])
    assert len(places) == repeats.MAX_REPEATS
    for event in command, silence:
        assert places >= set(range(max(0, event - 100), event))
    ordered = sorted({-1, *places, count})
    assert max(map(int.__sub__, ordered[1:], ordered, strict=False)) <= count / 1_800 + 2


async def test_repeats_keep_to_the_rate_however_fast_they_are_answered():
    class Client(System):
        async def pay(self, payment):
            return Outcome.APPROVED

    chosen = [Repeat("pay", Payment(id_of(number), 100, 0, True)) for number in range(21)]
    began_s = time.monotonic()
    replies = await send_repeats(pool_for(Client), chosen, rate=100)
    assert time.monotonic() - began_s >= 0.19
    assert [reply.outcome for reply in replies.values()] == [Outcome.APPROVED] * 21


async def test_repeat_that_cannot_connect_has_no_answer():
    class Client(System):
        def __init__(self):
            raise ConnectionRefusedError

        async def pay(self, payment):
            return Outcome.APPROVED

    chosen = [Repeat("pay", Payment(id_of(0), 100, 0, True))]
    replies = await send_repeats(pool_for(Client), chosen, rate=100)
    assert list_unanswered(chosen, replies, system_file("retry")) == chosen
    assert list_unanswered(chosen, replies, system_file("reverse")) == []


@pytest.mark.parametrize(
    ("references", "earlier", "expected"),
    [("abcd", "", (0, None)), ("abab", "", (2, 2.0)), ("abcd", "dx", (1, 3.0))],
)
def test_sales_that_share_a_reference_are_counted_from_the_first(references, earlier, expected):
    lines = [
        line
        for number, reference in enumerate(references)
        for line in approved(number, at_ms=1000 * number, references=(reference,))
    ]
    capture = approved(9, Type.CAPTURE, original=0, references=("a",))
    assert find_shared_references(gathered([*lines, *capture]), set(earlier)) == expected
