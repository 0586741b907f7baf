"""Every turn is taken once and in order, or is counted as unsent."""

import itertools
import math
import random

import pytest

from loadtest.load.schedule import arrivals
from loadtest.load.timetable import Timetable


def create_schedules(seed):
    return [arrivals(seed=seed, terminal=index, terminals=5, rate=100) for index in range(5)]


@pytest.mark.parametrize("seed", range(10))
def test_each_turn_is_taken_once_in_any_order_of_steps(seed):
    draw = random.Random(seed)
    left = [list(itertools.takewhile(lambda ms: ms <= 1000, e)) for e in create_schedules(seed)]
    timetable = Timetable(create_schedules(seed), ())
    timetable.begin(0.0, 1000.0)
    free = set(range(5))
    for _ in range(draw.randrange(400)):
        index, step = draw.randrange(5), draw.choice(["release", "release", "withdraw", "take"])
        if step == "release":
            timetable.release(index)
            free.add(index)
        elif step == "withdraw":
            timetable.withdraw(index)
            free.discard(index)
        elif (due_ms := timetable.next_due_ms()) < math.inf:
            assert due_ms == min(left[other][0] for other in free if left[other])
            free.remove(index := timetable.take_next())
            assert left[index].pop(0) == due_ms
    timetable.forfeit(0)
    left[0].append(0)
    assert list(map(timetable.count_unsent, range(5))) == list(map(len, left))


def test_stop_and_a_change_of_rate_apply_to_the_turns_that_are_not_due_yet():
    timetable = Timetable([itertools.count(0, 100)], ())
    timetable.begin(5000.0, 1000.0)
    timetable.change_rate(5200.0, 2.0)
    timetable.stop(5310.0)
    assert timetable.count_unsent(0) == 5  # at 0, 100, 200, 250 and 300 ms
