"""The measurement of an etcd member's disk."""

import pytest

from coordinator.etcd.disk_watch import DiskWatch, SyncTotals
from tests.etcd_cluster import post


@pytest.mark.parametrize(
    ("means_ms", "slow_sync_ms"),
    [
        ([], 0),
        ([99, 99, 99], 0),
        ([300, 300], 0),
        ([5000, 2, 5000], 0),
        ([2, 300, 125, 300], 125),
        ([300, 300, 300, 2, 2], 300),
        ([300, 300, 300, 2, 2, 2], 0),
    ],
)
def test_verdict_changes_when_three_intervals_agree(means_ms, slow_sync_ms):
    watch = DiskWatch("127.0.0.1:1", None)
    for count in range(len(means_ms) + 1):
        watch.record(SyncTotals(sum(means_ms[:count]) / 100, 10 * count))
    assert watch.slow_sync_ms == slow_sync_ms


def test_idle_interval_or_restart_does_not_clear_the_verdict():
    watch = DiskWatch("127.0.0.1:1", None)
    for syncs in (10, 20, 30, 40, 40, 40, 40, 1):
        watch.record(SyncTotals(0.3 * syncs, syncs))
    assert watch.slow_sync_ms == 300


def test_write_shows_in_the_totals_of_a_real_member(etcd):
    endpoint = etcd.endpoints[etcd.leader()]
    watch = DiskWatch(endpoint, None)
    before = watch.fetch_totals()
    for _ in range(2):  # the first may be answered before this member's own fsync
        post(endpoint, "kv/put", key="YQ==", value="YQ==")
    after = watch.fetch_totals()
    assert after.syncs > before.syncs
    assert after.seconds > before.seconds
