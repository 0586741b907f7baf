"""The step `mid-cycle`."""

from unittest.mock import Mock

import pytest

from deploy.topology import find
from loadtest.drills.steps.replication import AwaitMidCycle
from loadtest.runs.watch import DrillFailed


def context_with(topology, standby_indexes):
    """Return a context in which the active site's log grows at every poll."""
    context = Mock()
    context.cluster.topology = find(topology)
    context.cluster.wait = lambda look, *_: any(look() for _ in standby_indexes)
    context.observer.statuses.side_effect = [
        {"a1": Mock(site="a", last_index=poll), "b1": index and Mock(site="b", last_index=index)}
        for poll, index in enumerate(standby_indexes)
    ]
    return context


def test_step_waits_for_the_next_batch_and_half_a_cycle():
    context = context_with("legacy-2node", [None, 5, None, 5, 9, 9])
    AwaitMidCycle()(context)
    assert context.observer.statuses.call_count == 5
    context.load.hold.assert_called_once_with(2.5)


def test_drill_stops_if_no_batch_arrives():
    with pytest.raises(DrillFailed, match="site b"):
        AwaitMidCycle()(context_with("legacy-2node", [5, 5]))


def test_step_does_not_wait_for_a_synchronous_standby():
    context = context_with("renewed-3node", [])
    AwaitMidCycle()(context)
    context.load.hold.assert_not_called()
