"""The rate of pruning, and the default retention for absent replicas."""

from unittest.mock import Mock

import pytest

from node.embedded.log_pruner import PRUNE_ENTRIES_S, LogPruner
from node.settings import Limits
from tests.node.replication.solo import ReplicaHarness


def test_large_backlog_is_pruned_in_small_steps():
    state, store = ReplicaHarness().state, Mock(prune_index=0)
    pruner = LogPruner(state, store, Mock())
    pruner.release(2 * PRUNE_ENTRIES_S, now_s=0)
    ticks_s = 1000 // state.timings.heartbeat_ms
    for _ in range(3 * ticks_s):
        pruner.tick(3600)
    step = PRUNE_ENTRIES_S // ticks_s
    indexes = [call.args[0] for call in store.prune.call_args_list]
    assert indexes == list(range(step, 2 * PRUNE_ENTRIES_S + 1, step))


@pytest.mark.parametrize(
    ("limits", "seconds"),
    [
        (Limits(), 7200),
        (Limits(log_keep_entries=200), 0),
        (Limits(log_keep_entries=200, log_keep_absent_s=60), 60),
        (Limits(log_keep_absent_s=0), 0),
    ],
)
def test_absence_is_covered_by_default_unless_a_short_log_was_asked_for(limits, seconds):
    assert limits.absence_covered_s == seconds
