"""Measures the disk of one etcd member, from the fsync times in its Prometheus metrics.

No request can do that: a read touches no disk, and a write does not wait for a slow follower.
"""

import asyncio
import http.client
import random
import re
from collections import deque
from contextlib import closing, suppress
from typing import Final, NamedTuple

from coordinator.tls.connections import Credentials
from coordinator.tls.names import CertificateError

SLOW_SYNC_MS: Final = 100
"""etcd's heartbeat interval. A leader whose fsync takes longer also sends heartbeats late."""

INTERVAL_S: Final = 3.0
_INTERVALS: Final = 3
_TIMEOUT_S: Final = 2.0
_SUM: Final = re.compile(rb"^etcd_disk_wal_fsync_duration_seconds_sum (\S+)$", re.MULTILINE)
_COUNT: Final = re.compile(rb"^etcd_disk_wal_fsync_duration_seconds_count (\S+)$", re.MULTILINE)


class SyncTotals(NamedTuple):
    """The duration and the number of all fsyncs of a member's log since its process started."""

    seconds: float
    syncs: float


class DiskWatch:
    """Decides whether the member at `endpoint` has a slow disk.

    `slow_sync_ms` is its fsync time while it does, and otherwise 0. The verdict changes only when
    three intervals in a row agree, so that one stall does not move etcd's leader.
    """

    def __init__(self, endpoint: str, tls: Credentials | None) -> None:
        self.slow_sync_ms = 0
        self._endpoint = endpoint
        self._tls = tls
        self._idle_connection: http.client.HTTPConnection | None = None
        self._totals: SyncTotals | None = None
        self._means_ms: deque[float] = deque(maxlen=_INTERVALS)

    async def run(self) -> None:
        """Keep measuring until cancelled."""
        # Coordinators start together, and must not make all members render their metrics at once.
        await asyncio.sleep(random.uniform(0, INTERVAL_S))
        with closing(self):
            while True:
                # `status` reports a member that does not respond.
                with suppress(OSError, http.client.HTTPException, CertificateError, ValueError):
                    self.record(await asyncio.to_thread(self.fetch_totals))
                await asyncio.sleep(INTERVAL_S)

    def close(self) -> None:
        """Close the connection, unless a request is using it."""
        connection, self._idle_connection = self._idle_connection, None
        if connection is not None:
            connection.close()

    def _connect(self) -> http.client.HTTPConnection:
        """Create a connection with the current certificates."""
        if self._tls is None:
            return http.client.HTTPConnection(self._endpoint, timeout=_TIMEOUT_S)
        return http.client.HTTPSConnection(
            self._endpoint, timeout=_TIMEOUT_S, context=self._tls.client_context()
        )

    def fetch_totals(self) -> SyncTotals:
        """Read the member's metrics. Raises `ValueError` if they lack the fsync times.

        The connection is kept until it fails, because a TLS handshake costs more than the request.
        """
        connection = self._idle_connection or self._connect()
        self._idle_connection = None
        try:
            connection.request("GET", "/metrics")
            metrics = connection.getresponse().read()
        except BaseException:
            connection.close()
            raise
        self._idle_connection = connection
        seconds, syncs = _SUM.search(metrics), _COUNT.search(metrics)
        if seconds is None or syncs is None:
            raise ValueError(f"etcd at {self._endpoint} reports no fsync times")
        return SyncTotals(float(seconds[1]), float(syncs[1]))

    def record(self, totals: SyncTotals) -> None:
        """End an interval, and update the verdict."""
        before, self._totals = self._totals, totals
        if before is None or totals.syncs <= before.syncs:  # it was idle, or has restarted
            return
        mean_s = (totals.seconds - before.seconds) / (totals.syncs - before.syncs)
        self._means_ms.append(1000 * mean_s)
        if max(self._means_ms) < SLOW_SYNC_MS:
            self.slow_sync_ms = 0
        elif len(self._means_ms) == _INTERVALS and min(self._means_ms) >= SLOW_SYNC_MS:
            self.slow_sync_ms = round(min(self._means_ms))
