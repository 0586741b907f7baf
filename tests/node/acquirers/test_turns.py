"""The order in which messages are sent."""

import random
from collections import Counter

import pytest

from node.acquirers.turns import URGENT_TURNS_MAX, Turns


def test_Q9_merchants_take_turns_and_so_do_their_terminals():
    turns = Turns()
    for message in ("A1x", "A1y", "A1z", "A2x", "B1x", "B1y"):
        turns.add(message[0], message[1], message, is_urgent=False)
    assert list(iter(turns.take, None)) == ["A1x", "B1x", "A2x", "B1y", "A1y", "A1z"]


def test_Q9_urgent_messages_go_first_but_cannot_stop_the_others():
    turns = Turns()
    turns.add("A", "1", "refund", is_urgent=False)
    for _ in range(20):
        turns.add("B", "1", "reversal", is_urgent=True)
    assert list(iter(turns.take, None)).index("refund") == URGENT_TURNS_MAX


@pytest.mark.parametrize("seed", range(20))
def test_every_message_gets_exactly_one_turn(seed):
    rng, turns, taken = random.Random(seed), Turns(), Counter()
    for number in range(200):
        turns.add(rng.choice("ABC"), rng.choice("123"), number, is_urgent=rng.random() < 0.7)
        if rng.random() < 0.5:
            taken[turns.take()] += 1
    taken.update(iter(turns.take, None))
    assert taken == Counter(range(200))
