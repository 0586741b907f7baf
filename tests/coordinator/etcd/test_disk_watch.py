"""The measurement of an etcd member's disk."""

import asyncio
import http.client
import threading
from contextlib import closing
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from coordinator.etcd.disk_watch import INTERVAL_S, DiskWatch, SyncTotals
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
    watch.close()
    assert after.syncs > before.syncs
    assert after.seconds > before.seconds


class TwoScrapes(BaseHTTPRequestHandler):
    """Reports a connection's number of requests as the fsyncs, and hangs up after the second."""

    protocol_version = "HTTP/1.1"
    scrapes = 0

    def do_GET(self):
        self.scrapes += 1
        name = "etcd_disk_wal_fsync_duration_seconds"
        body = f"{name}_sum 1\n{name}_count {self.scrapes}\n".encode()
        self.send_response_only(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)
        self.close_connection = self.scrapes == 2


def test_connection_is_reused_until_it_fails():
    with HTTPServer(("127.0.0.1", 0), TwoScrapes) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        with closing(DiskWatch(f"127.0.0.1:{server.server_port}", None)) as watch:
            assert [watch.fetch_totals().syncs for _ in range(2)] == [1, 2]
            with pytest.raises((OSError, http.client.HTTPException)):
                watch.fetch_totals()
            assert watch.fetch_totals().syncs == 1
        server.shutdown()


async def test_watches_that_start_together_read_at_different_moments(monkeypatch):
    first_delays_s = set()

    async def cancel_at_first_sleep(delay_s):
        first_delays_s.add(delay_s)
        raise asyncio.CancelledError

    monkeypatch.setattr(asyncio, "sleep", cancel_at_first_sleep)
    for _ in range(3):
        with pytest.raises(asyncio.CancelledError):
            await DiskWatch("127.0.0.1:1", None).run()
    assert len(first_delays_s) == 3
    assert max(first_delays_s) <= INTERVAL_S
