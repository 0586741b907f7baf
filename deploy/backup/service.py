"""The backup service: schedules log uploads, snapshots and retention."""

import math
import secrets
import threading
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple

from coordinator.runtime.clocks import wall_ms
from deploy.backup import BackupError, retention
from deploy.backup.archiver import SKEW_MAX_MS, Archiver
from deploy.backup.keys import Encryptor
from deploy.backup.layout import Head, Snapshot, Timeline
from deploy.backup.metrics import BackupMetrics
from deploy.backup.repository import Repository
from deploy.backup.shipping import Log, LogShipper
from deploy.backup.snapshot_check import SnapshotCheck
from deploy.backup.source import ClusterSource, NodeDamaged, NodeError
from deploy.state import STATE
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
    """Backs up the cluster at `endpoints`. Snapshots run in a thread, beside the log uploads.

    Each snapshot is verified in `scratch`, by default the state directory. An `archiver` runs in
    another thread, but only while the target accepts this cluster's log.
    """

    def __init__(
        self,
        cluster: str,
        endpoints: Mapping[str, Endpoint],
        repository: Repository,
        keys: Encryptor,
        schedule: Schedule,
        log: Log,
        scratch: Path | None = None,
        archiver: Archiver | None = None,
    ) -> None:
        self.metrics = BackupMetrics()
        self._archiver = archiver
        self._is_shipping = False
        if archiver:
            self.metrics.registry.register(archiver.metrics.registry)
        self._endpoints = endpoints
        self._repository = repository
        self._keys = keys
        self._schedule = schedule
        self._log = log
        self._shipper = LogShipper(cluster, repository, keys, log)
        self._scratch = scratch or STATE / "runs"
        self._stop = threading.Event()
        self._sources: set[ClusterSource] = set()
        self._snapshot: Snapshot | None = None
        """The newest snapshot that was verified, or that this service had no room to verify."""
        self._reported: tuple[Timeline, int] | None = None
        """The timeline and time of the last report to the nodes."""
        self._intact: dict[Snapshot, bool] = {}
        self._backoff_s = self._retry_at = self._prune_at = 0.0
        self._next_snapshot_at = 0.0
        self.has_leader = True
        """Whether the last log upload reached a leader. Without one, the nodes may be behind."""

    def run_once(self) -> Head:
        """Uploads a new snapshot and the log, and prunes. Raises `BackupError`."""
        try:
            with self._connect() as source:
                timeline, head = self._ship(source)
                self._upload_snapshot(source, timeline, head)
                if (shipped := self._ship(source))[0] == timeline:
                    head = shipped[1]
                    source.report_complete(min(head.at_ms, wall_ms()), interval_ms=0)
        except BackupError:
            with self._reporting():
                self._prune()  # the target may be full
            raise
        self._prune()
        return head

    def run(self, stop: threading.Event | None = None) -> None:
        """Runs until `stop` is set or `cancel` is called. Failures are logged and retried."""
        stop = self._stop = stop or self._stop
        job: Future[None] | None = None
        with ThreadPoolExecutor(2, "backup") as background:
            try:
                archiving = self._archiver and background.submit(
                    self._archiver.run, lambda: self._is_shipping
                )
                while not stop.is_set():
                    next_at = time.monotonic() + self._schedule.interval_s
                    shipped = self._ship_log()
                    self._is_shipping = shipped is not None
                    if archiving and archiving.done():
                        archiving.result()
                    if job is None or job.done():
                        if job is not None:
                            job.result()  # an unexpected error must stop the service
                        job = background.submit(self._maintain, shipped)
                    stop.wait(next_at - time.monotonic())
            finally:
                self.cancel()
            self._report_stop()

    def cancel(self) -> None:
        """Stops the backup service from another thread. A storage call in progress completes."""
        self._stop.set()
        if self._archiver:
            self._archiver.cancel()
        for source in self._sources.copy():
            source.close()

    @contextmanager
    def _connect(self) -> Iterator[ClusterSource]:
        """Yields a connection to the cluster that `cancel` can interrupt."""
        with closing(ClusterSource(self._endpoints, self._report_damage)) as source:
            self._sources.add(source)
            try:
                if self._stop.is_set():
                    raise BackupError("the service is stopping")
                yield source
            finally:
                self._sources.discard(source)

    def _ship(self, source: ClusterSource) -> tuple[Timeline, Head]:
        """Uploads the committed log, and logs when the leader becomes unreachable."""
        shipped = self._shipper.ship(source)
        if self.has_leader and source.leader is None:
            self._log(
                "no-leader",
                f"reached no leader: {', '.join(source.nodes)} may lack later payments, so the "
                "backup's time does not pass their last entry",
            )
        self.has_leader = source.leader is not None
        return shipped

    def _ship_log(self) -> tuple[Timeline, Head] | None:
        """Uploads the committed log and updates the metrics; None after a failure."""
        with self._reporting(), self._connect() as source:
            timeline, head = self._ship(source)
            if (snapshot := self._snapshot) and snapshot.timeline == timeline:
                complete_ms = min(head.at_ms, wall_ms())
                self.metrics.last_upload.set(complete_ms / 1000)
                source.report_complete(complete_ms, math.ceil(self._schedule.interval_s * 1000))
                self._reported = timeline, complete_ms
            return timeline, head
        return None

    def _report_stop(self) -> None:
        """Tell the nodes to expect no more uploads, so that a requested stop raises no alarm."""
        if self._reported is None:
            return
        timeline, complete_ms = self._reported
        with suppress(BackupError), closing(ClusterSource(self._endpoints)) as source:
            source.discover()
            if source.lineage == (timeline.cluster_id, timeline.discarded):
                source.report_complete(complete_ms, interval_ms=0)

    def _maintain(self, shipped: tuple[Timeline, Head] | None) -> None:
        """Uploads a new snapshot and deletes expired backups, each only if it is due."""
        with self._reporting():
            if shipped and time.monotonic() >= self._retry_at and self._is_snapshot_due(*shipped):
                self._snapshot_with_backoff(*shipped)
        # Also after a failed upload: the target may be full.
        if time.monotonic() >= self._prune_at:
            with self._reporting():
                self._prune()

    def _is_snapshot_due(self, timeline: Timeline, head: Head) -> bool:
        """Whether the backup lacks a recent intact snapshot, and no peer is uploading one."""
        repository, known = self._repository, self._snapshot
        due_ms = wall_ms() - self._schedule.snapshot_every_s * 1000
        # A later time than this was wrong, and must not put off the next snapshot.
        latest_ms = max(head.at_ms, wall_ms()) + _PEER_UPLOAD_MS
        is_recent = known and known.timeline == timeline and due_ms < known.at_ms <= latest_ms
        # A clock that is far ahead finds even a new snapshot old, and would fill the target.
        if self._shipper.clock_ahead_ms > SKEW_MAX_MS and time.monotonic() < self._next_snapshot_at:
            is_recent = known and known.timeline == timeline
        if known and is_recent and repository.has_all_parts(known):
            return False
        stored = [each for each in repository.snapshots(timeline)[::-1] if each.at_ms <= latest_ms]
        newest = next(filter(repository.is_verified, stored), None)
        if newest is None:
            if not any(map(repository.has_all_parts, stored)):
                self._snapshot = None
            return True
        self._record_snapshot(newest)
        uploads = repository.snapshots(timeline, incomplete=True)
        started_ms = max((each.at_ms for each in uploads if each.at_ms <= latest_ms), default=0)
        return newest.at_ms <= due_ms and started_ms <= max(due_ms, wall_ms() - _PEER_UPLOAD_MS)

    def _snapshot_with_backoff(self, timeline: Timeline, head: Head) -> None:
        """Uploads a snapshot, and delays the next attempt if that fails.

        Every attempt makes a node copy its whole ledger, so failed ones are spaced out.
        """
        try:
            with self._connect() as source:
                source.discover()
                if source.lineage == (timeline.cluster_id, timeline.discarded):
                    self._upload_snapshot(source, timeline, head)
        except BackupError:
            self._backoff_s = min(2 * self._backoff_s or self._schedule.interval_s, _MAX_BACKOFF_S)
            self._retry_at = time.monotonic() + self._backoff_s
            raise
        self._backoff_s = self._prune_at = 0.0

    def _upload_snapshot(self, source: ClusterSource, timeline: Timeline, head: Head) -> None:
        """Uploads a snapshot from the first node that sends an intact one."""
        problems = []
        for node in source.nodes:
            try:
                self._upload_snapshot_from(node, source, timeline, head)
            except NodeDamaged as problem:
                self._report_damage(problem)
                problems.append(str(problem))
            except NodeError as problem:
                if not self._stop.is_set():
                    self._log("skipped", str(problem))
                problems.append(str(problem))
            else:
                return
        raise BackupError(f"no node sent a snapshot: {'; '.join(problems)}")

    def _upload_snapshot_from(
        self, node: str, source: ClusterSource, timeline: Timeline, head: Head
    ) -> None:
        """Streams a new snapshot from `node` to the backup target, and verifies it."""
        header, parts = source.read_snapshot(node, head.index)
        logged = source.find_entry(head, header.index)
        taken_ms = max(min(header.status.wall_ms, wall_ms()), head.at_ms)
        snapshot = Snapshot(timeline, header.index, taken_ms, secrets.token_hex(4))

        def verify() -> tuple[int, bool]:
            """Checks the copied snapshot for corruption; returns (its time, was it checked)."""
            try:
                meta = check.verify(header.index, logged, self._stop)
            except ValueError as problem:
                raise source.damaged(node, "snapshot", problem) from problem
            # The snapshot includes the head. The node's clock proves nothing: it may be isolated.
            return max(head.at_ms, meta.prune_stamp_ms if meta else 0), meta is not None

        with closing(SnapshotCheck(self._scratch, header.snapshot_bytes)) as check:
            self._repository.put_snapshot(snapshot, check.copying(parts), self._keys, verify)
        self._next_snapshot_at = time.monotonic() + self._schedule.snapshot_every_s
        if check.problem:
            self._snapshot = snapshot  # or the target would fill up with further attempts
            raise BackupError(
                f"stored {snapshot.path} without verifying it: {check.problem}; see --scratch"
            )
        self._record_snapshot(snapshot)
        self._log("snapshot", f"{header.snapshot_bytes:,} bytes from {node}: {snapshot.path}")

    def _record_snapshot(self, snapshot: Snapshot) -> None:
        """Remembers the newest snapshot, and updates its metric."""
        self._snapshot = snapshot
        complete_ms = self._repository.complete_ms(snapshot)
        self.metrics.last_snapshot.set(min(complete_ms, wall_ms()) / 1000)

    def _prune(self) -> None:
        """Deletes the snapshots and log segments that the retention period no longer needs."""
        keep_s = self._schedule.keep_s
        if math.isinf(keep_s) or not self._shipper.owns_target or self._stop.is_set():
            return
        self._prune_at = time.monotonic() + _PRUNE_RETRY_INTERVALS * self._schedule.interval_s
        keep_ms = int(keep_s * 1000)
        # A deletion cannot be undone, so both clocks must agree that a backup is old enough.
        now_ms = min(wall_ms(), self._shipper.ledger_ms)
        self._report_clock_difference()
        for each in retention.prune(self._repository, now_ms, keep_ms, self._is_intact):
            self._log("expired", each.path)
        self._intact.clear()
        self._prune_at = time.monotonic() + _PRUNE_EVERY_S

    def _report_clock_difference(self) -> None:
        """Log a large difference between this machine's clock and the ledger's, as an error."""
        ahead_ms = self._shipper.clock_ahead_ms
        if abs(ahead_ms) > SKEW_MAX_MS:
            self.metrics.errors.inc()
            self._log(
                "clock",
                f"this machine's clock is {round(abs(ahead_ms) / 60_000):,} minutes "
                f"{'ahead of' if ahead_ms > 0 else 'behind'} the ledger's time, so backups expire "
                "by the earlier of the two",
            )

    def _is_intact(self, snapshot: Snapshot) -> bool:
        """Whether a stored snapshot still matches its checksums.

        Cached until retention succeeds, so that its retries download nothing.
        """
        if snapshot not in self._intact:
            found = retention.read_back(self._repository, self._report_damage, snapshot)
            self._intact[snapshot] = found
        return self._intact[snapshot]

    def _report_damage(self, problem: BackupError) -> None:
        """Logs damaged data, and counts it in the error metric."""
        self.metrics.errors.inc()
        self._log("damaged", str(problem))

    @contextmanager
    def _reporting(self) -> Iterator[None]:
        """Logs and counts a failure in the `with` block, unless shutdown caused it."""
        try:
            yield
        except BackupError as problem:
            if not self._stop.is_set():
                self.metrics.errors.inc()
                self._log("error", str(problem))
