"""Arrival schedules match their rate and are reproducible from a seed."""

import math
from bisect import bisect_left
from itertools import islice, pairwise, takewhile

import pytest
from hypothesis import given
from hypothesis import strategies as st

from loadtest.load.schedule import CATALOGUE, ScheduleClock, arrivals


@pytest.mark.parametrize("name", list(CATALOGUE))
def test_arrival_counts_match_the_rate_in_every_interval_of_a_profile(name: str) -> None:
    profile, tempo = CATALOGUE[name], ScheduleClock()
    for at_s, share in profile.tempo:
        tempo.change(at_s * 1000, share)
    starts: list[float] = []
    for terminal in range(20):
        own = arrivals(seed=1, terminal=terminal, terminals=20, rate=profile.rate)
        comes = (tempo.when(at_ms) / 1000 for at_ms in own)
        starts += takewhile(lambda at_s: at_s < profile.duration_s, comes)
    starts.sort()
    part_s = profile.duration_s / len(profile.shape)
    for begins_s, share in profile.tempo:
        wanted = share * profile.rate * part_s
        came = bisect_left(starts, begins_s + part_s) - bisect_left(starts, begins_s)
        assert abs(came - wanted) <= 5 * math.sqrt(wanted)  # five standard deviations
    assert len(starts) == pytest.approx(profile.requests, rel=0.05)


def test_request_arrival_times_are_determined_by_seed_and_terminal() -> None:
    def times(seed: int, terminal: int) -> list[float]:
        return list(islice(arrivals(seed=seed, terminal=terminal, terminals=10, rate=100), 50))

    assert times(4, 2) == times(4, 2) == sorted(times(4, 2))
    assert times(4, 2) != times(4, 1)
    assert times(4, 2) != times(5, 2)


def test_load_rate_change_rescales_only_future_arrivals() -> None:
    tempo = ScheduleClock()
    tempo.change(1_000.0, 3.0)
    tempo.change(2_000.0, 1.0)
    drawn = [400.0, 1_000.0, 2_500.0, 4_000.0, 5_000.0]
    assert [tempo.when(at) for at in drawn] == [400.0, 1_000.0, 1_500.0, 2_000.0, 3_000.0]
    for at_ms, times in ((3_000.0, 0.0), (500.0, 1.0)):
        with pytest.raises(ValueError, match="no tempo"):
            tempo.change(at_ms, times)


@given(
    st.dictionaries(st.floats(0, 1e5), st.floats(0.1, 10), max_size=6),
    st.lists(st.floats(0, 1e6), min_size=2, max_size=20),
)
def test_request_arrivals_keep_their_order_under_any_rate_changes(
    changes: dict[float, float], moments: list[float]
) -> None:
    tempo = ScheduleClock()
    for at_ms in sorted(changes):
        tempo.change(at_ms, changes[at_ms])
    found = [tempo.when(each) for each in sorted(moments)]
    assert all(before <= after + 1e-6 for before, after in pairwise(found))
