"""The backup service: schedules log uploads, snapshots and retention."""

from __future__ import annotations

import math
import secrets
import threading
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, contextmanager
from typing import Final, NamedTuple

from coordinator.clocks import wall_ms
from deploy.backup import BackupError, retention
from deploy.backup.keys import Encryptor
from deploy.backup.layout import Head, Snapshot, Timeline
from deploy.backup.metrics import BackupMetrics
from deploy.backup.repository import Repository
from deploy.backup.shipping import Log, LogShipper
from deploy.backup.source import ClusterSource, NodeError
from deploy.topology import Endpoint

_PRUNE_EVERY_S: Final = 3600.0
_PRUNE_RETRY_INTERVALS: Final = 6
"""Failed retention is retried after this many log uploads: often enough for KessaiBackupErrors."""
_MAX_BACKOFF_S: Final = 900.0
_PEER_UPLOAD_MS: Final = 3600 * 1000
"""How long a periodic snapshot is left to another service that has started one."""


class Schedule(NamedTuple):
    """How often the log and a snapshot are uploaded, and how far back a restore can go."""

    interval_s: float
    snapshot_every_s: float
    keep_s: float


class BackupService:
    """Backs up the cluster at `endpoints`. Snapshots run in a thread, beside the log uploads."""

    def __init__(
        self,
        cluster: str,
        endpoints: Mapping[str, Endpoint],
        repository: Repository,
        keys: Encryptor,
        schedule: Schedule,
        log: Log,
    ) -> None:
        self.metrics = BackupMetrics()
        self._endpoints = endpoints
        self._repository = repository
        self._keys = keys
        self._schedule = schedule
        self._log = log
        self._shipper = LogShipper(cluster, repository, keys, log)
        self._snapshot: Snapshot | None = None
        self._backoff_s = self._retry_at = self._prune_at = 0.0

    def run_once(self) -> Head:
        """Uploads a new snapshot and the log, and applies retention. Raises `BackupError`."""
        try:
            with closing(ClusterSource(self._endpoints)) as source:
                timeline, head = self._shipper.ship(source)
                self._upload_snapshot(source, timeline, head)
                if (shipped := self._shipper.ship(source))[0] == timeline:
                    head = shipped[1]
        except BackupError:
            with self._reporting():
                self._prune()  # the target may be full
            raise
        self._prune()
        return head

    def run(self, stop: threading.Event) -> None:
        """Runs until `stop` or an interrupt. Failures are logged, counted and retried."""
        job: Future[None] | None = None
        job_source = ClusterSource({})
        with ThreadPoolExecutor(1, "backup") as background:
            try:
                while not stop.is_set():
                    next_at = time.monotonic() + self._schedule.interval_s
                    shipped = self._ship_log()
                    if job is None or job.done():
                        if job is not None:
                            job.result()  # an unexpected error must stop the service
                        job_source = ClusterSource(self._endpoints)
                        job = background.submit(self._maintain, job_source, shipped, stop)
                    stop.wait(next_at - time.monotonic())
            finally:
                stop.set()
                job_source.close()

    def _ship_log(self) -> tuple[Timeline, Head] | None:
        with self._reporting(), closing(ClusterSource(self._endpoints)) as source:
            timeline, head = self._shipper.ship(source)
            if (snapshot := self._snapshot) and snapshot.timeline == timeline:
                self.metrics.last_upload.set(min(head.at_ms, wall_ms()) / 1000)
            return timeline, head
        return None

    def _maintain(
        self, source: ClusterSource, shipped: tuple[Timeline, Head] | None, stop: threading.Event
    ) -> None:
        with self._reporting(stop), closing(source):
            if shipped and time.monotonic() >= self._retry_at and self._is_snapshot_due(shipped[0]):
                self._snapshot_with_backoff(source, *shipped)
        # Also after a failed upload: the target may be full.
        if time.monotonic() >= self._prune_at and not stop.is_set():
            with self._reporting(stop):
                self._prune()

    def _is_snapshot_due(self, timeline: Timeline) -> bool:
        due_ms = wall_ms() - self._schedule.snapshot_every_s * 1000
        known, is_whole = self._snapshot, self._repository.has_all_parts
        if known and known.timeline == timeline and known.at_ms > due_ms and is_whole(known):
            return False
        newest = next(filter(is_whole, reversed(self._repository.snapshots(timeline))), None)
        if newest is None:
            self._snapshot = None
            return True
        self._note(newest)
        uploads = self._repository.snapshots(timeline, incomplete=True)
        started_ms = max((each.at_ms for each in uploads), default=0)
        return newest.at_ms <= due_ms and started_ms <= max(due_ms, wall_ms() - _PEER_UPLOAD_MS)

    def _snapshot_with_backoff(self, source: ClusterSource, timeline: Timeline, head: Head) -> None:
        """Every attempt makes a node copy its whole ledger, so failed ones are spaced out."""
        try:
            source.discover()
            if source.lineage == (timeline.cluster_id, timeline.discarded):
                self._upload_snapshot(source, timeline, head)
        except BackupError:
            self._backoff_s = min(2 * self._backoff_s or self._schedule.interval_s, _MAX_BACKOFF_S)
            self._retry_at = time.monotonic() + self._backoff_s
            raise
        self._backoff_s = self._prune_at = 0.0

    def _upload_snapshot(self, source: ClusterSource, timeline: Timeline, head: Head) -> None:
        problems = []
        for node in source.nodes:
            try:
                header, parts = source.read_snapshot(node, head.index)
                at_ms = max(min(header.status.wall_ms, wall_ms()), head.at_ms)
                snapshot = Snapshot(timeline, header.index, at_ms, secrets.token_hex(4))
                self._repository.put_snapshot(snapshot, parts, self._keys)
            except NodeError as problem:
                problems.append(str(problem))
                continue
            self._note(snapshot)
            self._log("snapshot", f"{header.snapshot_bytes:,} bytes from {node}: {snapshot.path}")
            return
        raise BackupError(f"no node sent a snapshot: {'; '.join(problems)}")

    def _note(self, snapshot: Snapshot) -> None:
        self._snapshot = snapshot
        self.metrics.last_snapshot.set(snapshot.at_ms / 1000)

    def _prune(self) -> None:
        if math.isinf(self._schedule.keep_s) or not self._shipper.owns_target:
            return
        self._prune_at = time.monotonic() + _PRUNE_RETRY_INTERVALS * self._schedule.interval_s
        for each in retention.prune(self._repository, wall_ms(), int(self._schedule.keep_s * 1000)):
            self._log("expired", each.path)
        self._prune_at = time.monotonic() + _PRUNE_EVERY_S

    @contextmanager
    def _reporting(self, stop: threading.Event | None = None) -> Iterator[None]:
        """Logs and counts a failure, unless `stop` caused it."""
        try:
            yield
        except BackupError as problem:
            if stop is None or not stop.is_set():
                self.metrics.errors.inc()
                self._log("error", str(problem))
