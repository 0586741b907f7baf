"""What many small batches change for followers and for the log, on a simulated cluster."""

from contextlib import closing

import pytest

from node.driver import RETENTION_S_PER_ENTRY
from node.settings import Limits
from tests.loadtest.simulator.day import Day


@pytest.fixture
def day():
    with closing(Day()) as made:
        yield made


def test_follower_applies_what_is_committed_within_three_heartbeats(day):
    state = day.nodes["a2"].running.replica.state
    for _ in range(20):
        committed = state.commit
        day.go(3 * day.setup.timings.heartbeat_ms)
        assert state.applied >= committed
    assert committed > 0


def test_pruning_is_delayed_by_the_retention_time():
    keep = 40
    with closing(Day(limits=Limits(log_keep_entries=keep))) as day:
        node = day.nodes["a1"]
        state = node.running.replica.state
        before = state.pruned
        while state.pruned == before:
            assert day.timeline.now < 60_000
            day.go(1)
        released, delay_ms = state.pruned, 1000 * RETENTION_S_PER_ENTRY * keep
        day.go(delay_ms - 10)
        assert node.running.store._unneeded < released
        day.go(10 + 2 * day.setup.timings.heartbeat_ms)
        assert node.running.store._unneeded >= released
