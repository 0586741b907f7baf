"""What is worked out once for a history is never given for other input."""

import pickle
from collections import deque
from dataclasses import replace
from random import Random

import pytest
from msgspec.structs import replace as changed

from loadtest.bench import generated_run
from loadtest.client import history_file
from loadtest.client.history import CoreWait, gathered, with_results
from loadtest.evidence.charges import Booking, Charges, Listing
from loadtest.evidence.delay import MeasuredDelay
from loadtest.evidence.metrics import measure
from tests.loadtest.timed_history import IDLE

REQUESTS = 200


@pytest.fixture(params=["disk", "memory"])
def history(request, tmp_path):
    generated_run.write_history(tmp_path, REQUESTS)
    if request.param == "disk":
        return history_file.scan(tmp_path)
    return history_file.read(tmp_path.iterdir())


def test_comparison_is_reused_only_for_an_equal_list(history):
    def compare(rows):
        return Charges(Listing(), history.scratch.store(rows, Booking)).compare(history)

    rows = list(generated_run.list_charges(REQUESTS))
    assert compare(rows) is compare(rows)
    with_wrong_amount = [*rows[:150], (rows[150][0], 1), *rows[151:]]
    lists = rows, with_wrong_amount, rows, rows[:-1], []
    assert [len(compare(each).faults) for each in lists] == [2, 3, 2, 1, REQUESTS]


def test_comparison_sees_repeats_that_were_added_to_its_listing(history):
    rows = tuple(generated_run.list_charges(REQUESTS))
    charges = Charges(Listing(), rows)
    assert not any(each.was_repeated for each in charges.compare(history).balances)
    charges.listing.repeated[rows[0][0]] = "again"
    assert sum(each.was_repeated for each in charges.compare(history).balances) == 1


@pytest.mark.parametrize("kind", [list, deque])
def test_changed_history_gets_its_own_figures(history, kind):
    assert measure(history).approved == REQUESTS
    assert measure(with_results(history, history.heard[:10])).approved == 10
    growing = replace(history, heard=kind())
    assert measure(growing).approved == 0
    growing.heard.extend(history.heard)
    assert measure(growing).approved == REQUESTS


def test_comparison_sees_rows_that_were_added_to_its_list(history):
    charges = Charges(Listing(), [])
    assert len(charges.compare(history).faults) == REQUESTS
    charges.bookings.extend(generated_run.list_charges(REQUESTS))
    assert len(charges.compare(history).faults) == 2


def test_kept_results_are_not_pickled(history):
    in_memory = gathered(iter([*history.marks, *history.intents, *history.heard]))
    before = pickle.dumps(in_memory)
    assert measure(in_memory).approved == REQUESTS
    assert pickle.dumps(in_memory) == before


@pytest.mark.parametrize("seed", range(5))
def test_running_sums_give_each_wait_its_share_of_a_period(seed):
    random = Random(seed)
    ends_ms = sorted(random.sample(range(50, 2_000, 50), 25))
    waits = tuple(CoreWait(at_ms, 50, random.randrange(50), 0) for at_ms in ends_ms)
    timeline = MeasuredDelay(gathered([changed(IDLE, waits=waits)])).longest
    for _ in range(200):
        from_ms, to_ms = (random.randrange(-50, 2_100, 5) for _ in range(2))
        expected_ms = sum(
            each.longest_ms * max(0, min(to_ms, each.at_ms) - max(from_ms, each.at_ms - 50)) / 50
            for each in waits
        )
        assert timeline.between(from_ms, to_ms) == pytest.approx(expected_ms)
